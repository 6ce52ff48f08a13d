"""`keelfs grant`, and other commands under a role, against a real server with TLS."""

from __future__ import annotations

import json
import os

import pytest
import typer

from keelfs.admin.node.free_ports import free_ports
from keelfs.cli.commands.grant import parse_expiry
from keelfs.config import own_certificates
from keelfs.tls.certificates import make_ca, make_client, make_node
from tests.kit.real.cluster import Cluster, authority_in, keelfs


def test_an_expiry_is_a_duration_or_a_date_in_the_future():
    assert parse_expiry("2d", 100) == 100 + 2 * 86400
    assert parse_expiry("1970-01-03", 100) == 2 * 86400
    for wrong in ("1970-01-01", "0", "2030-13-01", "soon"):
        with pytest.raises(typer.BadParameter):
            parse_expiry(wrong, 100)


def test_grants_are_added_enforced_replaced_and_revoked_by_commands(tmp_path):
    def refused(code, text, *words):
        process = keelfs(*words, check=False)
        assert (process.returncode, text in process.stderr) == (code, True), process.stderr

    def keelfs_json(*words):
        return json.loads(keelfs(*words, "--json").stdout)

    with Cluster(tmp_path) as cluster:
        cluster.start()
        server, team_url, certs = cluster.address, f"{cluster.url}/team", authority_in(tmp_path / "olga")
        make_client(certs, "olga")
        olga = ("--tls-ca", certs / "ca.crt", "--tls-cert", certs / "olga.crt", "--tls-key", certs / "olga.key")
        refused(12, "olga has no grant", "status", server, *olga)
        refused(2, "whole cluster", "grant", "add", "olga", team_url, "--role", "admin")
        refused(1, "last administrator", "grant", "revoke", "admin", server)
        added = keelfs("grant", "add", "olga", team_url, "--as", "7:8", "--from", "127.0.0.0/8", "--expires", "1d")
        assert "as 7:8; from 127.0.0.0/8; until" in added.stdout
        assert "there is no directory" in added.stderr
        refused(2, "would lose `--as 7:8 --from 127.0.0.0/8`", "grant", "add", "olga", team_url, "--expires", "2d")
        assert keelfs_json("grant", "add", "olga", team_url, "--replace")["replaced"]
        keelfs("grant", "add", "olga", server, "--role", "operator")
        assert [grant["role"] for grant in keelfs_json("grant", "show", "olga", server, *olga)["grants"]] == [
            "mount",
            "operator",
        ]
        assert keelfs_json("status", server, *olga)["server"]["refusals"] == {"olga": 1}
        keelfs("status", "--check", server, *olga)
        refused(12, "olga", "backup", "list", server, *olga)  # that needs the recovery key
        refused(10, "typo", "backup", "run", cluster.url_of("typo"))
        assert keelfs_json("backup", "run", server, *olga) == keelfs_json("backup", "list", cluster.url)[:-1] != []
        assert [grant["path"] for grant in keelfs_json("grant", "revoke", "olga", team_url)] == ["team"]
        assert [grant["role"] for grant in keelfs_json("grant", "revoke", "olga", server)] == ["operator"]
        assert [grant["name"] for grant in keelfs_json("grant", "list", server)] == ["admin"]


@pytest.mark.full
def test_a_node_whose_certificate_is_not_trusted_is_refused_before_anything_changes(tmp_path):
    with Cluster(tmp_path) as cluster:
        cluster.start()
        cluster_certs, foreign = own_certificates.authority(), tmp_path / "foreign"
        make_ca(foreign)
        make_node(foreign, "far", ["127.0.0.1"])
        with (foreign / "ca.crt").open("a") as trusted:  # the node trusts the cluster, but not the reverse
            trusted.write((cluster_certs / "ca.crt").read_text())
        files = {"CA": "ca.crt", "CERT": "admin.crt", "KEY": "admin.key"}
        as_admin = os.environ | {f"KEELFS_TLS_{name}": str(cluster_certs / file) for name, file in files.items()}
        node = ("--data", tmp_path / "far", "--name", "far", "--listen", f"127.0.0.1:{free_ports(1, 3)[0]}")
        for words in (("mirror", "create", "--source"), ("cluster", "add")):
            for access in (("--certs", foreign), ("--insecure",)):
                process = keelfs(*words, cluster.address, *node, *access, env=as_admin, check=False)
                assert (process.returncode, "keelfs cluster certs node far" in process.stderr) == (12, True), process.stderr
        assert os.listdir(tmp_path / "far") == ["setup.unfinished"]
        assert "node:far" not in keelfs("grant", "list", cluster.address).stdout


@pytest.mark.full
def test_mirror_nodes_are_granted_access_or_the_grant_command_is_printed(tmp_path):
    with Cluster(tmp_path) as cluster:
        cluster.start()
        added, far = (f"127.0.0.1:{port}" for port in free_ports(2, 3))
        with cluster.mirror("near") as near:
            near.server.start()
            keelfs("cluster", "add", near.address, "--data", tmp_path / "m2", "--name", "m2", "--listen", added)
        names = {grant["name"] for grant in json.loads(keelfs("grant", "list", cluster.address, "--json").stdout)}
        assert names == {"admin", "node:server", "node:n1", "node:m2"}

        certs = authority_in(tmp_path / "far-certs")
        make_node(certs, "far", ["127.0.0.1"])
        create = ("mirror", "create", "--source", cluster.address, "--data", tmp_path / "far", "--name", "far")
        create += ("--listen", far, "--certs", certs)
        elsewhere = os.environ | {"HOME": str(certs)}
        assert "keelfs grant add node:far" in keelfs(*create, env=elsewhere, check=False).stderr
        keelfs("grant", "add", "node:far", cluster.address, "--role", "mirror", "--mode", "read-only")
        assert "warning" not in keelfs(*create, env=elsewhere).stderr
