"""`keelfs cluster certs`: certificates are made in one command, shown, and never overwritten."""

from __future__ import annotations

import json
import os
import time
from pathlib import Path

import pytest

from keelfs.tls.contexts import TlsFiles, client_context, own_principal
from tests.kit.real.cluster import keelfs

CERTIFICATE = {
    "path": str,
    "kind": str,
    "name": str,
    "hosts": list,
    "serial": str,
    "issuer": str,
    "not_before_ns": int,
    "not_after_ns": int,
    "valid": bool,
}


def test_certs_make_creates_a_ca_and_usable_node_and_client_certificates(tmp_path: Path) -> None:
    directory = tmp_path / "pki"
    process = keelfs(
        "cluster",
        "certs",
        "make",
        directory,
        "--nodes",
        "n1,n2",
        "--host",
        "10.0.0.1,10.0.0.2",
        "--clients",
        "admin, ops",
        check=False,
    )
    assert process.returncode == 0, process.stderr
    assert process.stdout == ""
    assert sorted(os.listdir(directory)) == sorted(
        f"{n}.{e}" for n in ("ca", "n1", "n2", "admin", "ops") for e in ("crt", "key")
    )
    for name, kind in (("n1", "node"), ("n2", "node"), ("admin", "client"), ("ops", "client")):
        files = TlsFiles.of(directory, name)
        client_context(files)
        assert str(own_principal(files)) == f"{kind} {name}"


@pytest.mark.full
def test_certs_init_node_and_client_each_create_a_valid_certificate(tmp_path: Path) -> None:
    for arguments in (
        ("init", tmp_path),
        ("node", "n1", "--dir", tmp_path, "--host", "10.0.0.1", "--host", "n1.example.org", "--days", 30),
        ("client", "ops", "--dir", tmp_path),
    ):
        process = keelfs("cluster", "certs", *arguments, check=False)
        assert process.returncode == 0, process.stderr
        assert "made " in process.stderr
    certificates = json.loads(keelfs("cluster", "certs", "show", tmp_path, "--json", check=False).stdout)
    for certificate in certificates:
        assert {key: type(value) for key, value in certificate.items()} == CERTIFICATE
    assert [(certificate["kind"], certificate["hosts"], certificate["valid"]) for certificate in certificates] == [
        ("ca", [], True),
        ("node", ["n1.example.org", "10.0.0.1"], True),
        ("client", [], True),
    ]
    node = next(certificate for certificate in certificates if certificate["kind"] == "node")
    assert abs(node["not_after_ns"] / 1e9 - time.time() - 30 * 86400) < 600


def test_certs_show_prints_a_readable_table(tmp_path: Path) -> None:
    assert keelfs("cluster", "certs", "make", tmp_path, "--nodes", "n1", check=False).returncode == 0
    process = keelfs("cluster", "certs", "show", tmp_path, check=False)
    assert process.returncode == 0
    assert process.stderr == ""
    rows = {line.split()[0]: line for line in process.stdout.splitlines() if line.strip()}
    assert {"file", "ca.crt", "n1.crt", "admin.crt"} <= set(rows)
    assert "node" in rows["n1.crt"]
    assert "days left" in rows["n1.crt"]


def test_a_refused_certs_command_explains_why_and_changes_no_file(tmp_path: Path) -> None:
    assert keelfs("cluster", "certs", "make", tmp_path, "--nodes", "n1", check=False).returncode == 0
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    for code, expected, arguments in (
        (1, "is not overwritten", ("make", tmp_path)),
        (1, "is not overwritten", ("init", tmp_path)),
        (1, "is not overwritten", ("client", "n1", "--dir", tmp_path)),
        (1, "is not a name for a certificate", ("node", "ca", "--dir", tmp_path, "--host", "h")),
        (1, "is not a host name", ("node", "n2", "--dir", tmp_path, "--host", "h:7000")),
        (1, "needs at least one host", ("node", "n2", "--dir", tmp_path, "--host", ",")),
        (1, "there is no CA", ("node", "n2", "--dir", tmp_path / "none", "--host", "h")),
        (1, "not a certificate", ("show", tmp_path / "n1.key")),
        (1, "No such file", ("show", tmp_path / "none")),
        (1, "named twice", ("make", tmp_path / "none", "--nodes", "a,b,a")),
        (2, "Missing option '--host'", ("node", "n2", "--dir", tmp_path)),
        (2, "--days", ("client", "x", "--dir", tmp_path, "--days", 0)),
    ):
        process = keelfs("cluster", "certs", *arguments, check=False)
        assert (process.returncode, process.stdout) == (code, ""), process.stderr
        assert expected in " ".join(process.stderr.replace("│", " ").split())
        assert "Traceback" not in process.stderr
        assert "PRIVATE" not in process.stderr
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before
