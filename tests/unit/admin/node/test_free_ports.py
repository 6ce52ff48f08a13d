"""Ports that are chosen before their servers start."""

import socket

import pytest

from keelfs.admin.node.free_ports import free_ports
from keelfs.base.errors import ClientError


def test_a_recently_allocated_port_is_not_handed_out_again() -> None:
    ports = [port + step for _ in range(300) for port in free_ports(1, 2) for step in (0, 1)]
    assert len(set(ports)) == len(ports)


def test_another_process_does_not_get_a_port_whose_server_has_yet_to_start(monkeypatch: pytest.MonkeyPatch) -> None:
    [port] = free_ports(1, 2)
    monkeypatch.setattr("keelfs.admin.node.free_ports._recent_ports", [])
    monkeypatch.setattr("keelfs.admin.node.free_ports.PORTS", range(port, port + 3))
    with pytest.raises(ClientError, match="too few free ports"):
        free_ports(1, 1)
    socket.create_server(("127.0.0.1", port)).close()
