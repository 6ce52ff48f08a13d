"""Sends requests to presigned URLs. Uses urllib3, which no other module imports.

A URL is a secret. The messages of urllib3 and of a store may repeat it, so only their error codes are passed on.
"""

from __future__ import annotations

import email.utils
import os
import re
import secrets
import time
import urllib.request
from contextlib import closing, suppress
from typing import Final
from urllib.parse import unquote, urlsplit

import urllib3

from keelfs.base.log import quiet_library
from keelfs.objects.block import BLOCK_BYTES_MAX, object_bytes_max
from keelfs.objects.object_store import ObjectStoreError
from keelfs.objects.s3 import S3Store, answered_error
from keelfs.objects.signing import put_headers

_CODE: Final = re.compile(rb"<Code>(\w{1,64})</Code>")
_TIMEOUT: Final = urllib3.Timeout(connect=5.0, read=30.0)
#: One quick retry, because a store may have closed an idle connection. The caller makes the others.
_RETRY: Final = urllib3.Retry(1, respect_retry_after_header=False)
_CONNECTIONS: Final = 64
_PARTIAL, _EXISTS, _BEYOND_END = 206, 412, 416

quiet_library("urllib3", keep_errors=True)  # it logs URLs


class UrlClient:
    """Thread-safe. Calls block, and raise ObjectStoreError. `key` names the object in errors."""

    def __init__(self) -> None:
        self._pools: dict[str, urllib3.PoolManager] = {}

    def get(self, url: str, key: str, offset: int = 0, length: int | None = None) -> bytes:
        """See ObjectStore.get."""
        if offset < 0:
            status, data = self._send("GET", url, key, {"range": f"bytes={offset}"}, None, _BEYOND_END)
            return b"" if status == _BEYOND_END else data[offset:][:length]
        end = None if length is None else offset + length
        headers = {"range": f"bytes={offset}-{'' if end is None else end - 1}"} if offset or end else {}
        status, data = self._send("GET", url, key, headers, None, _BEYOND_END)
        if status == _BEYOND_END:
            return b""
        return data if status == _PARTIAL else data[offset:end]

    def put(self, url: str, key: str, body: bytes, unsigned: dict[str, str] | None = None) -> bool:
        """Create the object. False: it exists already."""
        return self._send("PUT", url, key, put_headers(len(body)) | (unsigned or {}), body, _EXISTS)[0] != _EXISTS

    def date_s(self, url: str) -> float | None:
        """The time at the server of this URL, in whole seconds since the epoch. None if it does not answer with one."""
        parts = urlsplit(url)
        top = f"{parts.scheme}://{parts.netloc}/"
        try:
            answer = self._pool(top).urlopen("HEAD", top, redirect=False, retries=_RETRY, timeout=_TIMEOUT)
            return email.utils.parsedate_to_datetime(answer.headers.get("date", "")).timestamp()
        except (urllib3.exceptions.HTTPError, OSError, ValueError, OverflowError):
            return None

    def close(self) -> None:
        for pool in list(self._pools.values()):
            pool.clear()

    def _send(
        self, method: str, url: str, key: str, headers: dict[str, str], body: bytes | None, expected: int
    ) -> tuple[int, bytes]:
        doing = f"{'read' if body is None else 'write'} {key}"
        try:
            answer = self._pool(url).urlopen(
                method, url, redirect=False, body=body, headers=headers, retries=_RETRY, timeout=_TIMEOUT, preload_content=False
            )
            try:
                most = object_bytes_max(BLOCK_BYTES_MAX)
                is_bounded = answer.length_remaining is not None and answer.length_remaining <= most
                data = answer.read(None if is_bounded else most, decode_content=False)
            finally:
                answer.close()  # the connection is back in its pool if the answer was complete
                answer.release_conn()
        except (urllib3.exceptions.HTTPError, OSError) as error:
            why = type(error.__cause__ or error).__name__
            raise ObjectStoreError(f"cannot {doing} at {urlsplit(url).netloc}: {why}", transient=True) from None
        if answer.status < 300 or answer.status == expected:
            return answer.status, data
        code = _CODE.search(data)
        raise answered_error(code[1].decode() if code else str(answer.status), answer.status, "", doing, key)

    def _pool(self, url: str) -> urllib3.PoolManager:
        """Follows the same environment variables as boto3, for proxies and certificates."""
        scheme, _, host, _ = url.split("/", 3)
        if host not in self._pools:
            proxy = None if urllib.request.proxy_bypass(host) else urllib.request.getproxies().get(scheme[:-1])
            trusted = os.environ.get("AWS_CA_BUNDLE") or os.environ.get("REQUESTS_CA_BUNDLE")
            if proxy is None:
                self._pools[host] = urllib3.PoolManager(maxsize=_CONNECTIONS, ca_certs=trusted)
            else:
                user = urllib3.util.parse_url(proxy).auth
                login = urllib3.make_headers(proxy_basic_auth=unquote(user) if user else None)
                self._pools[host] = urllib3.ProxyManager(proxy, proxy_headers=login, maxsize=_CONNECTIONS, ca_certs=trusted)
        return self._pools[host]


def require_limits(store: S3Store) -> None:
    """Check that a URL for an upload can neither replace nor copy an object in this store. Raises ObjectStoreError."""
    signer, first, second = store.signer(), f"probe-{secrets.token_hex(8)}", f"probe-{secrets.token_hex(8)}"
    url, other = (signer.url("PUT", key, put_headers(1), time.time()) for key in (first, second))
    with closing(UrlClient()) as client:
        client.put(url, first, b"1")
        try:
            flaw = "replace an object, because it ignores If-None-Match" if client.put(url, first, b"2") else ""
            try:
                if client.put(other, second, b"2", {"x-amz-copy-source": store.path(first)}) and store.get(second) == b"1":
                    flaw = "copy any object, because it accepts an unsigned x-amz-copy-source"
            except ObjectStoreError as error:
                if error.transient:
                    raise
        finally:
            with suppress(ObjectStoreError):  # a mirror's keys need not delete at the source
                store.delete([first, second])
    if flaw:
        message = f"{store.url} lets a presigned upload {flaw}. Upgrade the store, or use --data-access direct"
        raise ObjectStoreError(message, transient=False)
