"""MinIO, Azurite and gcp-storage-emulator, all with TLS. They are installed into the cache that all checkouts share."""

from __future__ import annotations

import base64
import fcntl
import hashlib
import json
import shutil
import sys
import uuid
from collections.abc import Callable
from contextlib import ExitStack, closing
from datetime import datetime
from functools import cached_property
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, Final
from urllib.parse import parse_qsl, quote, urlsplit

import pytest

from keelfs.objects.stores import make_store
from tests.kit.real import debian
from tests.kit.real.programs import CACHE, npm, path_with_node
from tests.kit.stores.fake_store import Call, FakeStore, certificates, google_key
from tests.kit.stores.object_servers import CREDENTIALS, KEY, SECRET, Processes, free_port
from tests.kit.stores.strict_front import DOMAINS, NEW_REGION, StrictFront

MARKS: Final = (pytest.mark.clouds, pytest.mark.full)
EMULATED: Final = [pytest.param(name, marks=MARKS) for name in ("minio", "azurite", "gcs")]

_CONDA: Final = ("minio-server=2025.01.20.14.49.07",)
_NPM: Final = ("azurite@3.38.0",)
_PYPI: Final = ("gcp-storage-emulator==2026.7.19", "google-cloud-storage>=3,<4")
PREFIX: Final = CACHE / f"clouds-{hashlib.sha256(repr((_CONDA, _NPM, _PYPI, sys.version_info[:2])).encode()).hexdigest()[:8]}"
#: Starts a Python that has the packages of _PYPI.
PYTHON: Final = ("env", f"PYTHONPATH={PREFIX}/python", sys.executable)
_EMPTY_UPLOAD: Final = b"--b\r\n\r\n{}\r\n--b\r\nContent-Type: application/octet-stream\r\n\r\n\r\n--b--"
_AZURE_KEY: Final = base64.b64encode(b"the key of the account").decode()


def install() -> None:
    CACHE.mkdir(parents=True, exist_ok=True)
    with PREFIX.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if (PREFIX / "complete").exists():
            return
        shutil.rmtree(PREFIX, ignore_errors=True)
        debian.run("micromamba", "create", "-y", "-q", "-p", PREFIX, "--override-channels", "-c", "conda-forge", *_CONDA)
        npm("install", "--prefix", PREFIX / "npm", *_NPM)
        debian.run(sys.executable, "-m", "pip", "install", "-q", "--no-compile", "--target", PREFIX / "python", *_PYPI)
        (PREFIX / "complete").touch()


class Emulators(ExitStack):
    """The emulators of the three clouds. Each starts on first use. MinIO is behind the strict front `s3`."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        install()
        self._servers = self.enter_context(Processes(folder))
        self._folder = folder
        authority, self._certificate = certificates(folder)
        self._front = _XmlFront(self._certificate, lambda: self._gcs)
        self.enter_context(self._front.running())
        self.s3 = self.enter_context(StrictFront(self._certificate, lambda: self.minio, NEW_REGION).running())
        (folder / "google.json").write_text(google_key(self._front.endpoint))
        self.env = {
            **CREDENTIALS,
            **dict.fromkeys(("AWS_CA_BUNDLE", "REQUESTS_CA_BUNDLE"), str(authority)),
            "AZURE_STORAGE_ACCOUNT_KEY": _AZURE_KEY,
            "GOOGLE_APPLICATION_CREDENTIALS": str(folder / "google.json"),
            "no_proxy": "127.0.0.1",
        }

    def new_bucket(self, name: str, monkeypatch: pytest.MonkeyPatch) -> str:
        """Create a bucket in the emulator `name`, and return the URL of a prefix in it.

        The bucket's credentials are put into the environment.
        """
        for variable, value in self.env.items():
            monkeypatch.setenv(variable, value)
        location = f"b{uuid.uuid4().hex[:12]}/some/prefix"
        url = {
            "minio": lambda: f"s3://{location}?endpoint={self.s3.endpoint}" if self.minio else "",
            "azurite": lambda: f"az://{location}?account=keelfs&endpoint=https://127.0.0.1:{self._azurite}/keelfs",
            "gcs": lambda: f"gs://{location}?endpoint={self._front.endpoint}" if self._gcs else "",
        }[name]()
        assert make_store(f"{url}&region={NEW_REGION}" if name == "minio" else url)  # the tests must find the region
        assert not make_store(url)
        return url

    def start_minio(self) -> int:
        keys, port = (f"MINIO_ROOT_USER={KEY}", f"MINIO_ROOT_PASSWORD={SECRET}", "MINIO_BROWSER=off"), free_port()
        settings = ("MINIO_UPDATE=off", "MINIO_CI_CD=on", f"MINIO_DOMAIN={DOMAINS}")
        words = ("server", f"{self._folder}/minio-{port}", f"--address=127.0.0.1:{port}")
        return self._start(port, "env", *keys, *settings, f"{PREFIX}/bin/minio", *words)

    @cached_property
    def minio(self) -> int:
        """The port of the MinIO behind `s3`."""
        return self.start_minio()

    @cached_property
    def _azurite(self) -> int:
        port, program = free_port(), f"{PREFIX}/npm/node_modules/.bin/azurite-blob"
        options = ("--inMemoryPersistence", "--disableTelemetry", "--skipApiVersionCheck", "--silent", "--blobPort", str(port))
        tls = ("--cert", str(self._certificate), "--key", str(self._certificate))
        return self._start(
            port, "env", f"PATH={path_with_node()}", f"AZURITE_ACCOUNTS=keelfs:{_AZURE_KEY}", program, *options, *tls
        )

    @cached_property
    def _gcs(self) -> int:
        port = free_port()
        return self._start(port, *PYTHON, "-m", "gcp_storage_emulator", "start", "-qM", "-H", "127.0.0.1", f"--port={port}")

    def _start(self, port: int, *command: str) -> int:
        self._servers.spawn(*command)
        self._servers.wait_for_port(port)
        return port


class _XmlFront(FakeStore):
    """A proxy that completes the XML API of the GCS emulator, which supports only GET and PUT of an object.

    It implements HEAD, DELETE, listings, buckets, ETags, metadata and conditions on top of the JSON API. It checks no
    signatures, and has no multipart uploads.
    """

    def __init__(self, certificate: Path, port: Callable[[], int]) -> None:
        super().__init__(certificate)
        self._port = port

    def answer(self, call: Call) -> None:
        url = urlsplit(call.path)
        name = url.path.split("/")[1]
        if call.key:
            self._object(call, f"/{name}/{quote(call.key)}", f"/storage/v1/b/{name}/o/{quote(call.key, safe='')}")
        elif call.command == "PUT":
            call.reply(self._json("POST", f"/storage/v1/b?project={call.headers['x-goog-project-id']}", {"name": name})[0])
        elif call.command == "HEAD":
            call.reply(self._json("GET", f"/storage/v1/b/{name}")[0])
        else:
            prefix = quote(dict(parse_qsl(url.query)).get("prefix", ""))
            items = "".join(
                f"<Contents><Key>{quote(info['name'])}</Key><Size>{info['size']}</Size><ETag>{_etag(info)}</ETag>"
                f"<LastModified>{info['timeCreated']}</LastModified></Contents>"
                for info in sorted(
                    self._json("GET", f"/storage/v1/b/{name}/o?prefix={prefix}")[1].get("items", ()),
                    key=lambda info: info["name"],
                )
            )
            call.reply(200, f"<ListBucketResult><EncodingType>url</EncodingType>{items}</ListBucketResult>".encode())

    def _object(self, call: Call, path: str, resource: str) -> None:
        status, info = self._json("GET", resource)
        if call.headers["x-goog-copy-source"]:
            return call.refuse(501, "NotImplemented")  # the emulator has no storage classes
        if call.command == "PUT":
            if status == 200 and call.headers["x-goog-if-generation-match"] == "0":
                return call.refuse(412, "PreconditionFailed")
            if call.body:
                self._ask("PUT", path, call.body, {"Content-Type": "application/octet-stream"})
            else:  # the emulator's XML API fails on an empty body
                upload = f"/upload{resource.partition('/o/')[0]}/o?uploadType=multipart&name={quote(call.key)}"
                self._ask("POST", upload, _EMPTY_UPLOAD, {"Content-Type": "multipart/related; boundary=b"})
            if mtime := call.headers["x-goog-meta-mtime"]:
                self._json("PATCH", resource, {"metadata": {"mtime": mtime}})
            return call.reply(200, headers={"ETag": '"any"'})
        if status != 200:
            return call.refuse(404, "NoSuchKey")
        if call.command == "DELETE":
            return call.reply(self._json("DELETE", resource)[0])
        if call.headers.get("If-Match", _etag(info)) != _etag(info):
            return call.refuse(412, "PreconditionFailed")
        span = call.headers.get("Range", "")
        if span and int(span[6:].partition("-")[0] or 0) >= int(info["size"]):
            return call.refuse(416, "InvalidRange")
        status, data, headers = self._ask("GET", path, b"", {"Range": span} if span else {})
        modified = call.date_time_string(datetime.fromisoformat(info["timeCreated"]).timestamp())
        forwarded_headers = {name: headers[name] for name in ("Content-Range", "x-goog-meta-mtime")}
        return call.reply(
            status,
            data,
            forwarded_headers | {"ETag": _etag(info), "Last-Modified": modified, "x-goog-generation": info["generation"]},
        )

    def _json(self, method: str, path: str, value: object = None) -> tuple[int, Any]:
        status, data, _ = self._ask(
            method, path, json.dumps(value).encode() if value else b"", {"Content-Type": "application/json"}
        )
        return status, json.loads(data or "{}")

    def _ask(self, method: str, path: str, body: bytes, headers: dict[str, str]) -> tuple[int, bytes, Any]:
        with closing(HTTPConnection("127.0.0.1", self._port())) as connection:
            connection.request(method, path, body, headers)
            answer = connection.getresponse()
            return answer.status, answer.read(), answer.headers


def _etag(info: Any) -> str:
    return f'"{base64.b64decode(info["md5Hash"]).hex()}"'
