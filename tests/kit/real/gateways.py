"""A cluster with gateways, and their clients."""

from __future__ import annotations

import base64
import contextlib
import functools
import http.client
import json
import os
import shutil
import socket
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import boto3
import pytest
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials
from botocore.exceptions import ClientError

from keelfs.admin.node.free_ports import free_port_pair
from keelfs.config import own_certificates
from tests.kit.real.cluster import Cluster, Process

SECRET: Final = "a-secret-of-the-tests"
PART: Final = 5 << 20
_SESSION: Final = functools.cache(boto3.Session)


class Keys:
    """A file of access keys."""

    def __init__(self, cluster: Cluster, name: str = "keys.toml") -> None:
        self.cluster = cluster
        self.path = cluster.home / name
        self.tables: dict[str, dict[str, str]] = {}

    def add(self, name: str, **settings: object) -> None:
        own = {"secret": SECRET, "user": None if os.geteuid() else "0:0"}
        self.tables[name] = {key: str(value) for key, value in (own | settings).items() if value is not None}
        self.write()

    def write(self) -> None:
        lines = (
            line
            for name, table in self.tables.items()
            for line in (f"[{name}]", *(f"{key} = {json.dumps(value)}" for key, value in table.items()))
        )
        new = self.path.with_suffix(".new")
        new.touch(0o600)
        new.write_text("\n".join(lines))
        new.rename(self.path)

    def grant(self, name: str, directory: str, *options: object, **settings: object) -> None:
        """Add a key that has its own certificate and grant."""
        self.cluster.keelfs("cluster", "certs", "client", name, "--dir", self.certs)
        self.cluster.keelfs("grant", "add", name, f"{self.cluster.url}/{directory}", *options)
        self.add(name, directory=directory, tls_cert=self.certs / f"{name}.crt", tls_key=self.certs / f"{name}.key", **settings)

    @functools.cached_property
    def certs(self) -> Path:
        """A separate directory for issuing certificates, with a copy of the CA.

        The CA's own directory is not used, because all servers that this user runs share it.
        """
        files = own_certificates.remembered(self.cluster.address.split(","))
        assert files is not None
        (copy := self.path.with_suffix(".certs")).mkdir()
        for name in ("ca.crt", "ca.key"):
            shutil.copy(files.ca.with_name(name), copy)
        return copy


class Gateway:
    """A `keelfs gateway` process. If `certs` is given, it serves HTTPS with gateway.crt from that directory."""

    def __init__(self, keys: Keys, protocol: str = "s3", *options: object, certs: Path | None = None, url: str = "") -> None:
        cluster = keys.cluster
        self.port = free_port_pair()
        self.ca = certs and str(certs / "ca.crt")
        self.url = f"{'https' if certs else 'http'}://127.0.0.1:{self.port}"
        https = ("--https-cert", certs / "gateway.crt", "--https-key", certs / "gateway.key") if certs else ()
        words = ["gateway", protocol, url or cluster.url, "--keys", keys.path, "--listen", f"127.0.0.1:{self.port}", *https]
        env = {**cluster.env, "KEELFS_CACHE_DIR": str(cluster.home / "gateway.cache")}
        self.process = Process([*words, *options], cluster.home / f"gateway-{self.port}.log", env=env)
        self._clients: list[Any] = []

    def __enter__(self) -> Gateway:
        self.process.start()
        return self

    def __exit__(self, *_: object) -> None:
        for client in self._clients:
            client.close()
        was_running = self.process.runs
        code, log = self.process.stop(), self.process.log.read_text()
        assert code == 0 or not was_running, log
        assert "Traceback" not in log, log
        assert SECRET not in log

    def client(self, key: str = "team", secret: str = SECRET, **settings: Any) -> Any:
        """Return a boto3 client with its default checksums but without retries, which would hide failures."""
        config = Config(**{"retries": {"total_max_attempts": 1}, "signature_version": "s3v4", **settings})
        client = _SESSION().client(
            "s3",
            "us-east-1",
            endpoint_url=self.url,
            aws_access_key_id=key,
            aws_secret_access_key=secret,
            verify=self.ca,
            config=config,
        )
        self._clients.append(client)
        return client

    def signed(
        self, method: str, path: str, body: bytes = b"", headers: Mapping[str, str] = {}, key: str = "team"
    ) -> dict[str, str]:
        """Return the headers of a request, signed with SigV4."""
        request = AWSRequest(method, self.url + path, dict(headers), body)
        S3SigV4Auth(Credentials(key, SECRET), "s3", "us-east-1").add_auth(request)
        return {"Host": f"127.0.0.1:{self.port}", "Content-Length": str(len(body)), **request.headers}

    def send(self, method: str, path: str, headers: Mapping[str, str], body: Any = b"") -> tuple[int, bytes]:
        """Send a request with exactly this path, which a library would normalize. Returns the status and the body."""
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=240)) as connection:
            connection.request(method, path, body, dict(headers))
            answer = connection.getresponse()
            return answer.status, answer.read()

    def raw(self, method: str, path: str, body: bytes = b"", headers: Mapping[str, str] = {}) -> tuple[int, bytes]:
        """Sign and send a request without boto3. Returns the status and the body."""
        return self.send(method, path, self.signed(method, path, body, headers), body)

    def begin(self, method: str, path: str, headers: Mapping[str, str], partial_body: bytes = b"") -> socket.socket:
        """Send the headers, wait until the gateway asks for the body, and send `partial_body`. Returns the open socket."""
        connection = socket.create_connection(("127.0.0.1", self.port), timeout=60)
        lines = [f"{method} {path} HTTP/1.1", "Expect: 100-continue", *map(": ".join, headers.items()), "\r\n"]
        connection.sendall("\r\n".join(lines).encode())
        assert connection.recv(1000).startswith(b"HTTP/1.1 100 ")
        connection.sendall(partial_body)
        return connection


@contextlib.contextmanager
def refused(code: str) -> Iterator[None]:
    with pytest.raises(ClientError) as caught:
        yield
    assert caught.value.response["Error"]["Code"] == code, caught.value


def keys_of(client: Any, bucket: str, **parameters: Any) -> list[str]:
    """List a bucket's keys and common prefixes."""
    pages = client.get_paginator("list_objects_v2").paginate(Bucket=bucket, **parameters)
    return [
        entry.get("Key") or entry["Prefix"]
        for page in pages
        for entry in page.get("Contents", []) + page.get("CommonPrefixes", [])
    ]


def everything_in(folder: Path) -> list[str]:
    """List all paths below `folder`, including hidden ones."""
    return sorted(os.path.relpath(f"{top}/{name}", folder) for top, dirs, files in os.walk(folder) for name in dirs + files)


def upload_parts(client: Any, bucket: str, key: str, *parts: bytes, **options: Any) -> dict[str, Any]:
    """Start a multipart upload and upload the parts. Returns the arguments for complete_multipart_upload."""
    upload = {"Bucket": bucket, "Key": key}
    upload["UploadId"] = client.create_multipart_upload(**upload, **options)["UploadId"]
    uploaded_parts = [
        {"PartNumber": number, "ETag": client.upload_part(**upload, PartNumber=number, Body=part)["ETag"]}
        for number, part in enumerate(parts, 1)
    ]
    return {**upload, "MultipartUpload": {"Parts": uploaded_parts}}


def login(name: str = "team", secret: str = SECRET) -> dict[str, str]:
    """The headers for WebDAV."""
    return {"Authorization": "Basic " + base64.b64encode(f"{name}:{secret}".encode()).decode(), "Host": "gateway"}
