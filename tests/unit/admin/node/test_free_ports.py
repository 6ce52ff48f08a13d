"""Ports that are chosen before their servers start."""

from keelfs.admin.node.free_ports import free_ports


def test_a_port_is_not_given_twice_before_its_server_has_started() -> None:
    ports = [port + step for _ in range(300) for port in free_ports(1, 2) for step in (0, 1)]
    assert len(set(ports)) == len(ports)
