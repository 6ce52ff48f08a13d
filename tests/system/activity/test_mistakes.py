"""Common mistakes with top, profile, doctor and the dashboard each get an accurate message that suggests a next step."""

from __future__ import annotations

import socket

import pytest

from keelfs.admin.doctor import facts
from keelfs.admin.doctor.rules import mount
from keelfs.admin.doctor.scope import scope_of
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.rpc.admin_client import client_for
from keelfs.tls.certificates import make_client
from tests.kit.real.cluster import authority_in, keelfs


@pytest.mark.full
def test_a_missing_role_is_reported_as_denied_and_not_as_an_outage(cluster, tmp_path):
    certs = authority_in(tmp_path / "team")
    cert = make_client(certs, "mistaken")
    cluster.keelfs("grant", "add", "mistaken", cluster.url)
    team = ("--tls-ca", certs / "ca.crt", "--tls-cert", cert, "--tls-key", cert.with_suffix(".key"))
    for words in (("top",), ("status", "--check"), ("status",)):
        process = keelfs(*words, cluster.address, *team, check=False)
        assert process.returncode == ExitCode.DENIED, process.stderr
        assert process.stderr.startswith("keelfs: this needs the role admin or operator")


def test_a_mistyped_mountpoint_gets_no_advice_to_turn_tls_off(monkeypatch):
    def fail_to_resolve(*_):
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", fail_to_resolve)
    with pytest.raises(ClientError, match=r"cannot find the host 'mnnt'.*mountpoint"):
        client_for(("mnnt:7421",), 1).status()


@pytest.mark.parametrize("server", ["127.0.0.1", "127.0.0.1:7000", "127.0.0.1,127.0.0.2"])
def test_doctor_accepts_server_addresses_like_other_commands(server):
    assert scope_of(server, "") == scope_of(f"keel://{server}", "")


def test_doctor_does_not_advise_running_doctor():
    [verdict] = mount.connected(facts.MountState("1", "1", connected=False))
    assert "keelfs doctor" not in verdict.advice


def test_profile_and_log_suggest_top_when_given_a_url():
    for name in ("profile", "log"):
        process = keelfs("client", name, "keel://127.0.0.1/main", check=False)
        assert (process.returncode, "keelfs top" in process.stderr) == (2, True), process.stderr


def test_an_empty_profile_shows_the_unit_of_its_threshold(cluster):
    assert " s or more matches" in keelfs("client", "profile", cluster.mountpoint, "--slower-than", 1000).stdout


@pytest.mark.full
def test_a_tokens_expiry_is_printed_in_whole_seconds(cluster, tmp_path):
    stderr = cluster.keelfs("token", "create", cluster.url, "--out", tmp_path / "token").stderr
    assert ("expires on" in stderr, ".000000000" in stderr) == (True, False), stderr
