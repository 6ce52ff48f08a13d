"""A running `keelfs cluster dashboard`, and visitors without a browser."""

from __future__ import annotations

import contextlib
import html
import http.client
import re
import ssl
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlencode, urlsplit

from keelfs.client.session.tls import ClientTlsFiles
from keelfs.dashboard.logins import sign_login
from keelfs.tls.certificates import make_missing
from tests.kit.real.cluster import Process
from tests.kit.waiting import DEADLINE_S, wait_for


def files_of(certs: Path, name: str) -> ClientTlsFiles:
    """Return a client's TLS files, and create its certificate if it is missing."""
    make_missing(certs, name, (), ())
    return ClientTlsFiles(certs / "ca.crt", certs / f"{name}.crt", certs / f"{name}.key")


def options_of(certs: Path, name: str) -> list[object]:
    files = files_of(certs, name)
    return ["--tls-ca", files.ca, "--tls-cert", files.cert, "--tls-key", files.key]


def token_of(certs: Path, name: str, *, actions: bool = False, age_s: float = 0) -> str:
    return sign_login(files_of(certs, name), time.time() - age_s, actions=actions)


class Served(NamedTuple):
    origin: str
    link: str  # the login link that the dashboard has printed
    process: Process


@contextlib.contextmanager
def dashboard(log: Path, *arguments: object, listen: str = "127.0.0.1:0", kubeconfig: Path | None = None) -> Iterator[Served]:
    process = Process(["cluster", "dashboard", "--listen", listen, *arguments], log)
    for name in ("JOURNAL_STREAM", "KUBERNETES_SERVICE_HOST"):
        process.env.pop(name, None)
    process.env["KUBECONFIG"] = str(kubeconfig)
    log.write_text("")
    process.start()
    try:
        link = re.findall(r"^http\S+$", log.read_text(), re.MULTILINE)[-1]
        yield Served(link.partition("/login")[0], link, process)
    finally:
        code = process.stop()
    assert code == 0
    assert "Traceback" not in log.read_text(), log.read_text()


class Reply(NamedTuple):
    status: int
    headers: http.client.HTTPMessage
    body: str

    @property
    def text(self) -> str:
        return " ".join(html.unescape(re.sub(r"<[^>]*>", " ", self.body)).split())


class Visitor:
    """An HTTP client that keeps its cookie and does not follow redirects."""

    def __init__(self, origin: str, tls: ssl.SSLContext | None = None) -> None:
        self.origin, self._tls, self.cookie = origin, tls, ""

    def get(self, path: str, **headers: str) -> Reply:
        return self._request("GET", path, None, headers)

    def post(self, path: str, form: dict[str, Any], **headers: str) -> Reply:
        return self._request("POST", path, urlencode(form), {"Origin": self.origin, **headers})

    def act(self, path: str, form: dict[str, Any]) -> Reply:
        """Send the form of an action, and return the page of its result."""
        reply = self.post(path, form)
        assert reply.status == 303, reply.text
        location = reply.headers["Location"]
        return wait_for(lambda: "data-live" not in (page := self.get(location)).body and page, "the action", every_s=0.2)

    def log_in(self, token: str) -> Visitor:
        reply = self.post("/login", {"token": token})
        assert reply.status == 303, reply.text
        return self

    def form_key(self, path: str = "/volumes") -> str:
        return re.findall(r'name="key" value="([^"]+)"', self.get(path).body)[0]

    def _request(self, method: str, path: str, body: str | None, headers: dict[str, str]) -> Reply:
        host = urlsplit(self.origin).netloc
        if self._tls is None:
            connection = http.client.HTTPConnection(host, timeout=DEADLINE_S)
        else:
            connection = http.client.HTTPSConnection(host, timeout=DEADLINE_S, context=self._tls)
        with contextlib.closing(connection):
            connection.request(method, path, body, {"Cookie": self.cookie, **headers})
            response = connection.getresponse()
            self.cookie = response.headers.get("Set-Cookie", self.cookie).partition(";")[0]
            return Reply(response.status, response.headers, response.read().decode())
