"""Writing, reading and validating node.json."""

from __future__ import annotations

import json
import os
import re
from pathlib import Path
from typing import Any

import pytest

from keelfs.admin.node import node_settings
from keelfs.admin.node.node_settings import NodeSettings, complete
from keelfs.base.errors import ClientError
from keelfs.cli.commands.server import build_config
from keelfs.metaserver.config import ServerConfig
from keelfs.tls.contexts import TlsFiles

SETTINGS = complete(name="n1", listen="10.0.0.1:7420", insecure=True)
ADDRESSES = ("listen", "admin", "peer", "advertise_client", "advertise_admin", "advertise_peer")
FLAGS = dict.fromkeys(("name", *ADDRESSES, "tls_ca", "tls_cert", "tls_key"), "")


def test_missing_addresses_are_derived_from_the_listen_address() -> None:
    assert (SETTINGS.listen, SETTINGS.admin, SETTINGS.peer) == ("10.0.0.1:7420", "10.0.0.1:7421", "10.0.0.1:7422")
    assert (SETTINGS.client_address, SETTINGS.admin_address, SETTINGS.peer_address) == (
        SETTINGS.listen,
        SETTINGS.admin,
        SETTINGS.peer,
    )
    assert complete(name="n1", listen="[::1]").peer == "[::1]:7422"


def test_advertised_addresses_replace_the_listen_addresses_in_the_membership() -> None:
    settings = complete(name="n1", listen="0.0.0.0:1000", advertise=("a:1", "b:2", "c:3"))
    assert (settings.client_address, settings.admin_address, settings.peer_address) == ("a:1", "b:2", "c:3")
    member = settings.member("x")
    assert (member.client, member.admin, member.peer) == ("a:1", "b:2", "c:3")


@pytest.mark.parametrize(
    ("message", "overrides"),
    {
        "is not a node name": {"name": "N1"},
        "means all addresses": {"listen": "0.0.0.0:7420"},
        "--advertise-peer": {"peer": "[::]:7422"},
        "a port each": {"peer": "10.0.0.1:7420"},
        "port must be a number": {"admin": "10.0.0.1:0"},
        "there is no port 65536": {"listen": "10.0.0.1:65535"},
        "is not an address": {"advertise": ("", "http://x", "")},
    }.items(),
)
def test_invalid_names_and_addresses_are_usage_errors(message: str, overrides: dict[str, Any]) -> None:
    with pytest.raises(ClientError, match=re.escape(message)) as raised:
        complete(**{"name": "n1", "listen": "10.0.0.1:7420", **overrides})
    assert raised.value.exit_code == 2


def test_settings_round_trip_through_node_json(tmp_path: Path) -> None:
    settings = complete(name="n1", listen="h:1", advertise=("a:1", "", ""), tls=TlsFiles("ca", "/c", "/k"))
    node_settings.write(tmp_path / "d", settings)
    assert node_settings.read(tmp_path / "d") == settings
    assert settings.tls == TlsFiles(f"{os.getcwd()}/ca", "/c", "/k")
    assert [path.name for path in (tmp_path / "d").iterdir()] == ["node.json"]


def test_reading_missing_settings_returns_none(tmp_path: Path) -> None:
    assert node_settings.read(tmp_path) is None
    assert node_settings.read(tmp_path / "missing") is None


def valid_document() -> dict[str, Any]:
    return {"format": 1, "name": "n1", "listen": "h:1", "admin": "h:2", "peer": "h:3"}


@pytest.mark.parametrize(
    ("message", "data"),
    {
        "not JSON": b"{",
        "not JSON (": b"\xff\xfe",
        "not a JSON object": b"[1]",
        "format is 2": json.dumps(valid_document() | {"format": 2}).encode(),
        "format is None": b"{}",
        "'admim' is not a setting": json.dumps(valid_document() | {"admim": "h:1"}).encode(),
        "'name' must be text": json.dumps(valid_document() | {"name": 5}).encode(),
        "'insecure' must be true or false": json.dumps(valid_document() | {"insecure": "no"}).encode(),
        "'peer' is missing": json.dumps({k: v for k, v in valid_document().items() if k != "peer"}).encode(),
        "'listen': 'h:99999'": json.dumps(valid_document() | {"listen": "h:99999"}).encode(),
        "TLS needs the CA's certificate": json.dumps(valid_document() | {"tls_ca": "/ca"}).encode(),
        "is not a node name": json.dumps(valid_document() | {"name": "../n"}).encode(),
    }.items(),
)
def test_each_mistake_in_node_json_is_explained(tmp_path: Path, message: str, data: bytes) -> None:
    (tmp_path / "node.json").write_bytes(data)
    with pytest.raises(ClientError, match=re.escape(message)) as raised:
        node_settings.read(tmp_path)
    assert raised.value.exit_code == 2


# --- how `keelfs server` combines node.json with its flags


def config(directory: Path, insecure: bool | None = None, **flags: str) -> ServerConfig:
    return build_config(directory, {**FLAGS, **flags}, insecure)


def test_a_server_without_flags_uses_node_json(tmp_path: Path) -> None:
    node_settings.write(tmp_path, SETTINGS)
    server_config = config(tmp_path)
    assert (server_config.name, server_config.insecure) == ("n1", True)
    addresses = server_config.listen, server_config.admin, server_config.peer_listen
    assert addresses == ("10.0.0.1:7420", "10.0.0.1:7421", "10.0.0.1:7422")


def test_command_line_flags_override_the_node_settings_file(tmp_path: Path) -> None:
    node_settings.write(tmp_path, SETTINGS)
    server_config = config(
        tmp_path, listen="127.0.0.1:99", peer="127.0.0.1:5", insecure=False, tls_ca="a", tls_cert="b", tls_key="c"
    )
    assert (server_config.listen, server_config.admin, server_config.peer_listen) == (
        "127.0.0.1:99",
        "127.0.0.1:100",
        "127.0.0.1:5",
    )
    assert not server_config.insecure
    assert server_config.tls == TlsFiles("a", "b", "c")


def test_a_single_node_uses_the_sites_settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "keelfs.cli.commands.server.settings", lambda: NodeSettings(name="", listen="127.0.0.1:5000", admin="", peer="")
    )
    server_config = config(tmp_path)
    assert (server_config.name, server_config.listen, server_config.admin, server_config.peer_listen) == (
        "",
        "127.0.0.1:5000",
        "127.0.0.1:5001",
        None,
    )


def test_incomplete_tls_flags_are_refused(tmp_path: Path) -> None:
    with pytest.raises(ClientError, match="belong together"):
        config(tmp_path, tls_ca="ca")


def test_a_server_refuses_to_start_on_an_unfinished_restore(tmp_path: Path) -> None:
    (tmp_path / "restore.unfinished").touch()
    with pytest.raises(ClientError, match="an unfinished restore"):
        config(tmp_path)
