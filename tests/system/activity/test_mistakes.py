"""The usual mistakes with top, profile, doctor and the dashboard each get a true message, and a next step."""

from __future__ import annotations

import socket

import pytest

from keelfs.admin.doctor import facts
from keelfs.admin.doctor.rules import mount
from keelfs.admin.doctor.scope import scope_of
from keelfs.admin_client import client_for
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.tls.certificates import make_client
from tests.kit.real.cluster import authority_in, keelfs


@pytest.mark.full
def test_a_missing_role_is_a_refusal_and_no_outage(cluster, tmp_path):
    certs = authority_in(tmp_path / "team")
    cert = make_client(certs, "mistaken")
    cluster.keelfs("grant", "add", "mistaken", cluster.url)
    team = ("--tls-ca", certs / "ca.crt", "--tls-cert", cert, "--tls-key", cert.with_suffix(".key"))
    for words in (("top",), ("status", "--check"), ("status",)):
        done = keelfs(*words, cluster.address, *team, check=False)
        assert done.returncode == ExitCode.DENIED, done.stderr
        assert done.stderr.startswith("keelfs: this needs the role admin or operator")


def test_a_mistyped_mountpoint_gets_no_advice_to_turn_tls_off(monkeypatch):
    def unknown(*_):
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", unknown)
    with pytest.raises(ClientError, match=r"cannot find the host 'mnnt'.*mountpoint"):
        client_for(("mnnt:7421",), 1).status()


@pytest.mark.parametrize("server", ["127.0.0.1", "127.0.0.1:7000", "127.0.0.1,127.0.0.2"])
def test_doctor_takes_servers_as_other_commands_do(server):
    assert scope_of(server, "") == scope_of(f"keel://{server}", "")


def test_doctor_does_not_advise_to_run_doctor():
    [verdict] = mount.connected(facts.MountState("1", "1", connected=False))
    assert "keelfs doctor" not in verdict.advice


def test_profile_and_log_send_a_url_to_top():
    for name in ("profile", "log"):
        done = keelfs("client", name, "keel://127.0.0.1/main", check=False)
        assert (done.returncode, "keelfs top" in done.stderr) == (2, True), done.stderr


def test_an_empty_profile_shows_the_unit_of_its_threshold(cluster):
    assert " s or more matches" in keelfs("client", "profile", cluster.mountpoint, "--slower-than", 1000).stdout


@pytest.mark.full
def test_a_token_expires_at_a_whole_second(cluster, tmp_path):
    told = cluster.keelfs("token", "create", cluster.url, "--out", tmp_path / "token").stderr
    assert ("expires on" in told, ".000000000" in told) == (True, False), told
