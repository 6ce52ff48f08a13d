"""Which spellings of an address mean the same."""

from __future__ import annotations

import pytest

from keelfs.base.addresses import canonical_address, is_loopback, is_wildcard
from keelfs.client.session.node_note import addresses_for_commands
from keelfs.client.session.placement import Placement
from keelfs.client.volume_url import VolumeUrl, parse_address
from keelfs.raft import membership
from keelfs.raft.errors import Refused
from keelfs.tls.certificates import missing_hosts
from tests.kit.name_service import NameService

SPELLINGS = [
    ("n1.lab.test", "N1.Lab.TEST"),
    ("n1.lab.test", "n1.lab.test."),
    ("[fd00::a]", "[FD00:0:0:0:0:0:0:000A]"),
    ("10.0.0.1", "[::ffff:10.0.0.1]"),
    ("10.0.0.1", "[::ffff:a00:1]"),
    ("127.0.0.1", "127.1"),
]


@pytest.mark.parametrize(("one", "other"), SPELLINGS)
def test_spellings_of_a_host_are_equal_wherever_addresses_are_compared(one: str, other: str) -> None:
    assert canonical_address(f"{other}:07420") == f"{one}:7420"
    assert VolumeUrl.parse(f"keel://{one},{other}:7420/v").addresses == (parse_address(other),)
    assert parse_address(one) != parse_address(f"{other}:7421")
    assert str(parse_address(other)) == f"{other}:7420", "the spelling stays, because a final dot matters to a lookup"
    assert missing_hosts([other], [one.strip("[]")]) == []
    cluster = membership.initial(membership.Member("a", "1", f"{one}:7422", "h:1", "h:2"))
    with pytest.raises(Refused, match="belongs to another member"):
        membership.add(cluster, membership.Member("b", "2", f"{other}:7422", "h:3", "h:4"))


def test_loopback_and_wildcard_hosts_are_recognized_in_any_spelling() -> None:
    assert all(map(is_loopback, ["LOCALHOST", "localhost.", "127.1", "0:0:0:0:0:0:0:1", "::ffff:127.0.0.1"]))
    assert not any(map(is_loopback, ["localhost.lab.test", "127.lab.test", "127.0.0.1.lab.test", "::ffff:10.0.0.1"]))
    assert all(map(is_wildcard, ["0", "0.0", "0.0.0.0", "::", "::0", "0:0:0:0:0:0:0:0", "::ffff:0.0.0.0"]))
    assert not membership.is_address("[::0]:7422")


def test_a_name_and_its_address_are_the_same_node(name_service: NameService) -> None:
    name_service.records = {"n1.lab.test": ["10.0.0.1"], "n2.lab.test": ["10.0.0.2"]}
    url = VolumeUrl.parse("keel://n1.lab.test/v")
    others = ["10.0.0.1/v", "10.0.0.1/w", "10.0.0.1:7430/v", "n2.lab.test/v", "gone.lab.test/v"]
    assert [url.has_volume_of(VolumeUrl.parse(f"keel://{other}")) for other in others] == [True, False, False, False, False]
    nodes = (parse_address("10.0.0.1"), parse_address("10.0.0.3"))
    assert addresses_for_commands(url.addresses, nodes, url.addresses[0], 0)[:2] == ("10.0.0.1:7420", "10.0.0.3:7420")
    assert Placement("n1.lab.test", nodes=nodes)._preferred() == nodes[0]
