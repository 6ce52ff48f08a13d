"""Certificate expiry is reported months ahead, and a running server renews certificates if it has their CA's key."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from keelfs.admin.node import certificate_use
from keelfs.protos import admin_pb2
from keelfs.tls import ca_rotation
from keelfs.tls.certificate_expiry import is_near
from keelfs.tls.certificates import CertificateError, describe, extend_if_due, make_all, renew
from keelfs.tls.contexts import Contexts, TlsFiles
from keelfs.tls.renewal import renewing
from tests.kit.waiting import until

DAY_S = 86400


def aged(directory: Path, days: int) -> Path:
    """Create certificates that are valid for 300 days and were issued `days` days ago.

    Returns the path of the node's certificate.
    """
    make_all(directory, ["n1"], ["10.0.0.1"], ["admin", "guest"], days=300, clock=lambda: time.time() - days * DAY_S)
    return directory / "n1.crt"


def days_left(path: Path) -> int:
    return round((describe(path).not_after.timestamp() - time.time()) / DAY_S)


@pytest.mark.asyncio
async def test_a_server_renews_its_own_and_the_admin_certificate_and_keeps_its_key(tmp_path: Path) -> None:
    node, now_s = aged(tmp_path, 210), [time.time() - 20 * DAY_S]
    key, contexts = (tmp_path / "n1.key").read_bytes(), Contexts(TlsFiles.of(tmp_path, "n1"))
    with renewing(node, every_s=0.01, clock=lambda: now_s[0]):
        assert days_left(node) == 90
        now_s[0] = time.time()
        await until(lambda: days_left(node) == days_left(tmp_path / "admin.crt") == 300)
    assert (days_left(tmp_path / "guest.crt"), describe(node).hosts) == (90, ("10.0.0.1",))
    assert (tmp_path / "n1.key").read_bytes() == key
    assert contexts.status().own.expires_s == describe(node).not_after.timestamp()


def test_a_server_that_was_off_for_years_renews_before_it_starts(tmp_path: Path) -> None:
    with renewing(aged(tmp_path, 1000)):
        Contexts(TlsFiles.of(tmp_path, "n1"))


def test_renewal_needs_the_key_of_the_issuing_ca_and_stops_when_the_ca_expires(tmp_path: Path) -> None:
    node = aged(tmp_path / "keyless", 290)
    node.with_name("ca.key").unlink()
    assert not extend_if_due(node)

    node = aged(tmp_path / "replaced", 290)
    before = node.read_bytes()
    ca_rotation.add_ca(node.parent)
    ca_rotation.reissue(node.parent)
    node.write_bytes(before)
    assert not extend_if_due(node)

    node = aged(tmp_path / "ending", 3650)
    assert extend_if_due(node)
    assert not extend_if_due(node, clock=lambda: time.time() + 1.9 * DAY_S)


def test_a_renewal_adds_hosts_to_a_node_and_refuses_them_for_a_client(tmp_path: Path) -> None:
    assert describe(renew(aged(tmp_path, 0), hosts=["10.0.0.1", "10.1.0.1"])).hosts == ("10.0.0.1", "10.1.0.1")
    with pytest.raises(CertificateError, match="only those of nodes"):
        renew(tmp_path / "admin.crt", hosts=["10.1.0.1"])


@pytest.mark.parametrize(("days", "warnings", "problems"), [(91, 0, 0), (89, 1, 0), (6, 0, 1)])
def test_an_expiring_node_certificate_is_first_a_warning_and_then_urgent(days: int, warnings: int, problems: int) -> None:
    end_s = days * DAY_S
    node = admin_pb2.StatusReply(name="n1", certificate_expires_s=end_s, certificate_expiring=is_near(end_s, 0))
    assert (len(certificate_use.warnings([node])), len(certificate_use.urgent_problems([node]))) == (warnings, problems)
