"""A local server that was given no certificates creates its own, and only the user who started it can connect."""

from __future__ import annotations

import contextlib
import json
import os
import stat
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import pytest

from keelfs.config import own_certificates
from keelfs.config.own_certificates import Note
from keelfs.config.settings import read_settings
from keelfs.tls import certificates

ADDRESS = "127.0.0.1:7420"


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name in [name for name in os.environ if name.startswith("KEELFS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    return tmp_path


def create_certificates() -> Note:
    own_certificates.of_node("server")
    return own_certificates.own_note()


def test_a_command_finds_the_credentials_of_a_server_by_its_address(home: Path) -> None:
    note = create_certificates()
    own_certificates.remember([ADDRESS], note)
    assert read_settings().tls_files([ADDRESS]) == note.files
    assert read_settings().tls_files(["127.0.0.1:1"]) is None
    assert read_settings().access([ADDRESS]).tls is not None
    own_certificates.forget([ADDRESS], but=note.tls_ca)
    assert read_settings().tls_files([ADDRESS]) == note.files
    own_certificates.forget([ADDRESS])
    assert read_settings().tls_files([ADDRESS]) is None


def test_the_environment_overrides_remembered_credentials(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    own_certificates.remember([ADDRESS], create_certificates())
    monkeypatch.setenv("KEELFS_TLS_CA", "/other/ca.crt")
    files = read_settings().tls_files([ADDRESS])
    assert files is not None
    assert files.ca == Path("/other/ca.crt")


def test_generated_keys_are_readable_only_by_their_owner(home: Path) -> None:
    create_certificates()
    keys = list(own_certificates.authority().glob("*.key"))
    assert len(keys) == 3
    assert {stat.S_IMODE(key.stat().st_mode) for key in keys} == {0o600}
    assert stat.S_IMODE(own_certificates.authority().stat().st_mode) == 0o700


def test_a_server_restart_keeps_its_certificates_unless_they_expire_soon(home: Path) -> None:
    certificate = Path(own_certificates.of_node("server").cert)
    before = certificate.read_bytes()
    own_certificates.of_node("server")
    assert certificate.read_bytes() == before
    certificates.renew(certificate, clock=lambda: time.time() - (certificates.LEAF_DAYS - 30) * 86400)
    expiring = certificate.read_bytes()
    own_certificates.of_node("server")
    assert certificate.read_bytes() != expiring


@pytest.mark.parametrize("text", ["", "{", "[]", '{"tls_ca": 1}', '{"other": "x"}'])
def test_a_damaged_credentials_note_is_ignored(home: Path, text: str) -> None:
    own_certificates.remember([ADDRESS], create_certificates())
    (home / ".config/keelfs/servers" / ADDRESS).write_text(text)
    assert own_certificates.remembered([ADDRESS]) is None


def test_remembered_credentials_are_removed_if_their_certificate_files_are_missing(home: Path) -> None:
    own_certificates.remember([ADDRESS], Note("/gone/ca.crt", "/gone/admin.crt", "/gone/admin.key"))
    assert own_certificates.remembered([ADDRESS]) is None
    own_certificates.remember(["127.0.0.1:1"], create_certificates())
    assert [path.name for path in (home / ".config/keelfs/servers").iterdir()] == ["127.0.0.1:1"]


def test_servers_that_start_together_create_one_ca(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    barrier = threading.Barrier(2)
    make_ca = certificates.make_ca

    def slow_make_ca(directory: Path) -> Path:
        with contextlib.suppress(threading.BrokenBarrierError):  # times out, because the other server waits for the lock
            barrier.wait(0.2)
        return make_ca(directory)

    monkeypatch.setattr(certificates, "make_ca", slow_make_ca)
    with ThreadPoolExecutor(2) as servers:
        first, second = servers.map(own_certificates.of_node, ("server", "server"))
    assert first == second


def test_a_server_starts_for_a_user_whose_home_cannot_be_read(home: Path) -> None:
    (home / ".config").write_text("in the way, as a home directory of another user is")
    own_certificates.forget([ADDRESS])
    assert own_certificates.remembered([ADDRESS]) is None


def test_remembering_credentials_reads_a_bounded_number_of_existing_records(home: Path) -> None:
    note = create_certificates()
    own_certificates.remember([f"127.0.0.1:{port}" for port in range(1000, 1500)], note)
    with mock.patch("json.loads", wraps=json.loads) as parsed:
        own_certificates.remember([ADDRESS], note)
    assert 0 < parsed.call_count <= 64
    assert own_certificates.remembered(["127.0.0.1:1000"]) == note.files
