"""Sends requests to presigned URLs.

These URLs are secret and a store's error message may quote them, so errors include only the store's error code.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import TYPE_CHECKING, Final
from urllib.parse import quote, urlsplit

from keelfs.base.buffers import Buffer
from keelfs.objects.block import BLOCK_BYTES_MAX, object_bytes_max
from keelfs.objects.cloud import faults
from keelfs.objects.cloud.account import Md5OnDemand, md5_header
from keelfs.objects.cloud.http import BEYOND_END, Http, HttpResponse, date_of, range_header, range_of
from keelfs.objects.cloud.receipts import require_stored
from keelfs.objects.object_store import ObjectStoreError

if TYPE_CHECKING:
    from keelfs.objects.cloud.store import CloudStore

_EXISTS: Final = 412


class UrlClient:
    """Uses presigned URLs. Thread-safe. Calls block, and raise ObjectStoreError. `key` names the object in errors."""

    def __init__(self) -> None:
        self._http = Http()
        self._md5 = Md5OnDemand()
        self._has_answered = False

    def get(self, url: str, key: str, offset: int = 0, length: int | None = None) -> Buffer:
        """Read an object or a range of it from a URL, as ObjectStore.get does."""
        response = self._send("GET", url, f"read {key}", key, range_header(offset, length), (), BEYOND_END)
        return range_of(response, offset, length, f"read {key}")

    def put(self, url: str, key: str, body: Sequence[Buffer], headers: Mapping[str, str], reading_url: str = "") -> bool:
        """Create an object. Return False if it already exists.

        `headers` come from `BucketUrl.put_headers`. If `reading_url` is given, also verify that the object has reached the
        store.
        """
        response = self._send("PUT", url, f"write {key}", key, {**headers, **md5_header(url, body)}, body, _EXISTS)
        if response.status != _EXISTS and reading_url:
            require_stored(body, response.headers.get("etag", ""), partial(self._size, reading_url, key), f"write {key}")
        return response.status != _EXISTS

    def _size(self, url: str, key: str) -> int:
        """Return an object's size. This reads one byte, because a URL signed for GET is not valid for HEAD."""
        response = self._send("GET", url, f"look at {key}", key, range_header(0, 1), (), BEYOND_END)
        total = response.headers.get("content-range", "").rpartition("/")[2]
        return int(total) if total.isdecimal() else len(response.body)

    def date_s(self, url: str) -> float | None:
        """Return the time of the URL's server in whole seconds since the epoch, or None if it is unavailable."""
        parts = urlsplit(url)
        try:
            return date_of(self._http.send("HEAD", f"{parts.scheme}://{parts.netloc}/", "", {}).headers.get("date", "")) or None
        except ObjectStoreError:
            return None

    def close(self) -> None:
        self._http.close()

    def _send(
        self, method: str, url: str, action: str, key: str, headers: Mapping[str, str], body: Sequence[Buffer], expected: int
    ) -> HttpResponse:
        def send(extra_headers: Mapping[str, str]) -> HttpResponse:
            return self._http.send(method, url, action, {**headers, **extra_headers}, body, object_bytes_max(BLOCK_BYTES_MAX))

        def attempt() -> HttpResponse:
            response = self._md5.upload(send, body) if method == "PUT" else send({})
            faults.require_store(response, method, action, is_for_object=True)
            self._has_answered = True
            if response.status >= 300 and response.status != expected:
                raise faults.refusal(response, action, key, is_secret=True)
            return response

        return faults.retried(attempt, lambda: self._has_answered)


def require_limits(store: CloudStore) -> None:
    """Check that a URL for an upload can neither replace nor copy an object in this store. Raises ObjectStoreError."""
    signer, bucket, headers = store.signer(), store.bucket, store.bucket.put_headers(1)
    first, second = f"probe-{secrets.token_hex(8)}", f"probe-{secrets.token_hex(8)}"
    first_url, second_url = (signer.url("PUT", key, headers, time.time()) for key in (first, second))
    copy_header = f"{bucket.cloud.headers}copy-source"
    with closing(UrlClient()) as client:
        client.put(first_url, first, [b"1"], headers)
        try:
            flaw = (
                "replace an object, because it ignores If-None-Match" if client.put(first_url, first, [b"2"], headers) else ""
            )
            try:
                source = {copy_header: quote(f"/{bucket.bucket}/{bucket.prefix}{first}")}
                if client.put(second_url, second, [b"2"], headers | source) and store.get(second) == b"1":
                    flaw = f"copy any object, because it accepts an unsigned {copy_header}"
            except ObjectStoreError as error:
                if error.transient:
                    raise
        finally:
            with suppress(ObjectStoreError):  # a mirror's keys may lack permission to delete at the source
                store.delete([first, second])
    if flaw:
        message = f"{store.url} lets a presigned upload {flaw}. Upgrade the store, or use --data-access direct"
        raise ObjectStoreError(message, transient=False)
