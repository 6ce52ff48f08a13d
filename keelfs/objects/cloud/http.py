"""Sends one HTTP request. Uses urllib3, which no other module imports.

A URL may be a secret, so errors name only its host. A request fails when it makes no progress for `STALL_S`, however long it
takes as a whole. Bodies are sent from their buffers and received into one, so nothing is copied under the interpreter lock.
"""

from __future__ import annotations

import contextlib
import email.utils
import http.client
import importlib.resources
import os
import re
import ssl
import time
import urllib.request
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple
from urllib.parse import unquote, urlsplit

import urllib3

from keelfs.base import no_proxy
from keelfs.base.buffers import Buffer, allocate
from keelfs.base.log import quiet_library
from keelfs.objects.object_store import ObjectStoreError

CONNECT_S: Final = 5.0
STALL_S: Final = 20.0
#: Far more than any of our objects or a page of a listing; a server may send anything.
ANSWER_BYTES_MAX: Final = 1 << 30
BEYOND_END: Final = 416
_NOT_TLS: Final = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE")  # the second since OpenSSL 3.2
_NO_TUNNEL: Final = "Tunnel connection failed: "  # http.client has only this text, which the status follows
_ERROR_BYTES_MAX: Final = 64 << 10
_SEND_BYTES: Final = 256 << 10  # the time-out of a socket is for a whole call
_CONNECTIONS: Final = 256
#: The names . and .. in a path. urllib3 would resolve them, and so reach another object or even another bucket.
_DOTS: Final = re.compile(r"(?<=/)\.\.?(?=[/?]|$)")

quiet_library("urllib3", keep_errors=True)  # it logs URLs


class Unreachable(ObjectStoreError):
    """There is no connection to the server: its name is unknown, nothing listens, it is not trusted, or a proxy answers."""


class HttpResponse(NamedTuple):
    status: int
    headers: Mapping[str, str]  # in any case
    body: Buffer
    ahead_s: float | None  # the server's clock against ours, if it tells its time


class Http:
    """A thread-safe HTTP client. It follows the environment variables for proxies and certificates."""

    def __init__(self) -> None:
        self._pools: dict[str, urllib3.PoolManager] = {}

    def send(
        self,
        method: str,
        url: str,
        doing: str,
        headers: Mapping[str, str],
        body: Sequence[Buffer] = (),
        most: int = ANSWER_BYTES_MAX,
    ) -> HttpResponse:
        """An answer of any status, with at most `most` bytes. `headers` must have the length of a body. `doing` completes
        "cannot ...". Raises ObjectStoreError."""
        pieces = [memoryview(part)[at : at + _SEND_BYTES] for part in body for at in range(0, len(part), _SEND_BYTES)]
        # urllib3 sends under the time-out for connecting.
        timeout = urllib3.Timeout(connect=STALL_S if pieces else CONNECT_S, read=STALL_S)
        options: Any = {"body": pieces or None, "headers": headers, "timeout": timeout, "preload_content": False}
        url = _DOTS.sub(lambda dots: "%2E" * len(dots[0]), url)
        try:
            answer = self._pool(url).urlopen(method, url, redirect=False, retries=False, **options)
            try:
                date_s = date_of(answer.headers.get("date", ""))
                ahead_s = date_s - time.time() if date_s else None
                data = _received(answer, most, doing) if answer.status < 300 else _error_text(answer)
                return HttpResponse(answer.status, answer.headers, data, ahead_s)
            finally:
                answer.close()  # the connection is back in its pool if the answer was complete
                answer.release_conn()
        except (urllib3.exceptions.HTTPError, http.client.HTTPException, OSError) as error:
            if isinstance(error.__context__, ssl.SSLCertVerificationError):  # the file of authorities may have changed
                with contextlib.suppress(ObjectStoreError):  # it may be half written
                    self._pool(url, anew=True)
            raise _failure(error, f"cannot {doing} at {_route(url)}") from None

    def close(self) -> None:
        for pool in list(self._pools.values()):
            pool.clear()

    def _pool(self, url: str, *, anew: bool = False) -> urllib3.PoolManager:
        origin = "/".join(url.split("/", 3)[:3])
        if anew or origin not in self._pools:
            proxy = proxy_for(url)
            options: Any = {"maxsize": _CONNECTIONS, "ssl_context": _tls() if url.startswith("https:") else None}
            if proxy is None:
                self._pools[origin] = urllib3.PoolManager(**options)
            elif not proxy.lower().startswith(("http://", "https://")):
                why = "a proxy's URL starts with http:// or https://; check HTTPS_PROXY and HTTP_PROXY"
                raise ObjectStoreError(f"cannot reach {_route(url)}: {why}", transient=False)
            else:
                user = urllib3.util.parse_url(proxy).auth
                login = urllib3.make_headers(proxy_basic_auth=unquote(user) if user else None)
                trust = _tls() if proxy.startswith("https:") else None
                self._pools[origin] = urllib3.ProxyManager(proxy, proxy_headers=login, proxy_ssl_context=trust, **options)
        return self._pools[origin]


def proxy_for(url: str) -> str | None:
    """The proxy for a URL according to HTTPS_PROXY, HTTP_PROXY and NO_PROXY, if any."""
    parts = urlsplit(url)
    proxy = None if no_proxy.bypasses_proxy(parts.netloc) else urllib.request.getproxies().get(parts.scheme)
    return proxy if proxy is None or "://" in proxy else f"http://{proxy}"


def authorities() -> str | None:
    """A PEM file of authorities to trust besides the system's. Where Python finds none of the system's, it is botocore's."""
    given = os.environ.get("AWS_CA_BUNDLE") or _configured_bundle() or os.environ.get("REQUESTS_CA_BUNDLE")
    if given or ssl.get_default_verify_paths().cafile:
        return given or None
    return str(importlib.resources.files("botocore") / "cacert.pem")


def aws_config() -> str:
    """The path of the file, which may be missing."""
    return os.path.expanduser(os.environ.get("AWS_CONFIG_FILE", "~/.aws/config"))


def date_of(text: str) -> int:
    """A date in a header, in seconds since the epoch. 0 if it is malformed."""
    try:
        return int(email.utils.parsedate_to_datetime(text).timestamp())
    except (ValueError, OverflowError):
        return 0


def range_header(offset: int, length: int | None) -> dict[str, str]:
    """The Range header for the arguments of ObjectStore.get."""
    if offset < 0:
        return {"range": f"bytes={offset}"}
    return {"range": f"bytes={offset}-{offset + length - 1 if length else ''}"} if offset or length else {}


def range_of(answer: HttpResponse, offset: int, length: int | None, doing: str) -> Buffer:
    """The bytes that `range_header` has asked for, even if the server has sent the whole object. Raises ObjectStoreError."""
    sent = answer.headers.get("content-range")
    if answer.status == BEYOND_END:
        return b""
    if sent is None and answer.status == 200:
        return memoryview(answer.body)[offset:][:length]
    if sent is not None and offset >= 0 and not sent.startswith(f"bytes {offset}-"):
        raise ObjectStoreError(f"cannot {doing}: the store has sent another range than was asked for", transient=True)
    return memoryview(answer.body)[:length]


def _configured_bundle() -> str | None:
    if not os.path.exists(aws_config()):
        return None
    from botocore.exceptions import BotoCoreError
    from botocore.session import Session

    try:
        bundle: str | None = Session().get_config_variable("ca_bundle")
    except BotoCoreError:  # the search for credentials reports it, if it needs the file
        return None
    return bundle


def _tls() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_default_certs()
    if (bundle := authorities()) is not None:
        try:
            context.load_verify_locations(bundle)
        except OSError as error:
            why = f"cannot read the certificates in {bundle}: {error.strerror}; check AWS_CA_BUNDLE"
            raise ObjectStoreError(why, transient=False) from None
    return context


def _received(answer: Any, most: int, doing: str) -> Buffer:
    announced: int | None = answer.length_remaining
    if not announced:
        data: bytes = answer.read(most + 1, decode_content=False)
        if len(data) <= most:
            return data
    elif announced <= most:
        buffer = allocate(announced)
        if answer._fp.readinto(buffer) != announced:  # noqa: SLF001 - urllib3's own readinto makes two copies
            raise http.client.IncompleteRead(b"")
        answer.release_conn()
        return buffer
    raise ObjectStoreError(f"cannot {doing}: the store did not send bytes as asked, but more than {most}", transient=False)


def _error_text(answer: Any) -> bytes:
    """Read an error's body, and raise if it is cut off: without its code, a temporary fault would look permanent."""
    text: bytes = answer.read(_ERROR_BYTES_MAX, decode_content=False)
    if answer.length_remaining and len(text) < _ERROR_BYTES_MAX:
        raise http.client.IncompleteRead(b"")
    return text


def _route(url: str) -> str:
    """The server, and any proxy without its password, for messages."""
    proxy = (proxy_for(url) or "").partition("://")[2].rpartition("@")[2].rstrip("/")
    return urlsplit(url).netloc + (proxy and f" through the proxy {proxy}")


def _failure(error: BaseException, what: str) -> ObjectStoreError:
    """Convert a failed request's error. Pass on only texts of the system and OpenSSL: others may repeat the URL."""
    kinds = urllib3.exceptions
    kind = Unreachable if isinstance(error, kinds.ConnectTimeoutError | kinds.ProxyError) else ObjectStoreError
    while (cause := error.__cause__ or error.__context__) is not None and isinstance(error, kinds.HTTPError):
        error = cause
    if isinstance(error, ssl.SSLCertVerificationError):
        advice = "if a private authority has signed it, name its certificate in AWS_CA_BUNDLE"
        return Unreachable(f"{what}: its certificate is not trusted ({error.verify_message}); {advice}", transient=True)
    if getattr(error, "reason", None) in _NOT_TLS:
        return Unreachable(f"{what}: its answer is not TLS; if it serves only HTTP, write http://", transient=True)
    if str(error).startswith(_NO_TUNNEL):
        status = str(error).removeprefix(_NO_TUNNEL)[:3]
        return Unreachable(f"{what}: the proxy refuses with {status}; check HTTPS_PROXY and NO_PROXY", transient=True)
    if isinstance(error, TimeoutError):
        return kind(f"{what}: it does not answer", transient=True)
    if isinstance(error, http.client.IncompleteRead | http.client.RemoteDisconnected):
        return kind(f"{what}: the connection ended before the answer was complete", transient=True)
    return kind(f"{what}: {getattr(error, 'strerror', None) or type(error).__name__}", transient=True)
