"""What a server refuses before it opens anything."""

from __future__ import annotations

from pathlib import Path

import pytest

from keelfs.base.exit_codes import ServerExitCode
from keelfs.metaserver.__main__ import parse, tls_files
from keelfs.metaserver.config import ServerConfig, ServerError
from keelfs.metaserver.replica.replication import replication_for
from keelfs.raft.log.disk import RealDisk
from keelfs.raft.offline.founding import join_cluster
from keelfs.tls.contexts import TlsFiles

TLS = TlsFiles("ca.crt", "n1.crt", "n1.key")
DATA = Path("/nowhere")


def refusal(**fields):
    with pytest.raises(ServerError) as refused:
        ServerConfig(DATA, **fields).validate()
    assert refused.value.exit_code == ServerExitCode.CONFIG
    return str(refused.value)


@pytest.mark.parametrize("option", ["listen", "admin", "peer_listen"])
def test_plaintext_on_a_non_loopback_address_needs_insecure(option):
    fields = {option: "10.0.0.1:7000"}
    message = refusal(**fields)
    assert f"--{option.removesuffix('_listen')} 10.0.0.1:7000" in message
    assert "--insecure" in message
    ServerConfig(DATA, **fields, insecure=True).validate()
    ServerConfig(DATA, **fields, tls=TLS).validate()


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"advertise_client": "host:0"}, "--advertise-client host:0"),
        ({"advertise_peer": "host"}, "--advertise-peer host"),
        ({"peer_listen": "nonsense"}, "--peer nonsense"),
        ({"listen": "127.0.0.1"}, "host:port"),
        ({"listen": "127.0.0.1:99999"}, "host:port"),
        ({"listen": ":7420"}, "host:port"),
        ({"listen": "0.0.0.0:7420"}, "--insecure"),
        ({"admin": "meta.example.org:7421"}, "--insecure"),
        ({"wait_max_s": 0}, "wait_max_s"),
        ({"session_ttl_s": 0}, "session_ttl_s"),
        ({"reserve_bytes": -1}, "reserve_bytes"),
    ],
)
def test_the_error_for_an_invalid_config_names_the_problem(fields, message):
    assert message in refusal(**fields)


@pytest.mark.parametrize("listen", ["127.0.0.1:0", "[::1]:7420", "localhost:1", "127.9.9.9:7420"])
def test_plaintext_is_allowed_on_loopback(listen):
    ServerConfig(DATA, listen=listen).validate()


def test_the_three_tls_options_must_be_given_together():
    assert tls_files(None, None, None) is None
    assert tls_files("a", "b", "c") == TlsFiles("a", "b", "c")
    with pytest.raises(ServerError, match="missing: --tls-cert, --tls-key"):
        tls_files("a", None, None)


def test_the_options_of_a_cluster_node_are_parsed():
    argv = "--data /d --name n1 --peer 127.0.0.1:1 --tls-ca a --tls-cert b --tls-key c --advertise-peer h:2 --ready-fd 7"
    expected = ServerConfig(Path("/d"), name="n1", peer_listen="127.0.0.1:1", advertise_peer="h:2", tls=TlsFiles("a", "b", "c"))
    assert parse(argv.split()) == (expected, 7)


def test_the_cluster_options_must_match_the_data_directory(tmp_path):
    with pytest.raises(ServerError, match="keelfs cluster init"):
        replication_for(ServerConfig(tmp_path, peer_listen="127.0.0.1:0", name="n1"), None)
    join_cluster(RealDisk(), str(tmp_path), "1" * 32)
    for fields in ({}, {"name": "n1"}, {"peer_listen": "127.0.0.1:0"}):
        with pytest.raises(ServerError, match="--name and --peer") as refused:
            replication_for(ServerConfig(tmp_path, **fields), None)
        assert refused.value.exit_code == ServerExitCode.CONFIG
