"""Sends requests to presigned URLs. A URL is a secret, and a store's message may repeat it, so only its code is passed on."""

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
        answer = self._send("GET", url, f"read {key}", key, range_header(offset, length), (), BEYOND_END)
        return range_of(answer, offset, length, f"read {key}")

    def put(self, url: str, key: str, body: Sequence[Buffer], headers: Mapping[str, str], reading_url: str = "") -> bool:
        """Create the object. False: it exists already. `headers`: `BucketUrl.put_headers`. With `reading_url`, it makes sure
        that the store has the object."""
        answer = self._send("PUT", url, f"write {key}", key, {**headers, **md5_header(url, body)}, body, _EXISTS)
        if answer.status != _EXISTS and reading_url:
            require_stored(body, answer.headers.get("etag", ""), partial(self._size, reading_url, key), f"write {key}")
        return answer.status != _EXISTS

    def _size(self, url: str, key: str) -> int:
        """An object's size, from a GET of one byte: a URL for GET is not valid for HEAD."""
        answer = self._send("GET", url, f"look at {key}", key, range_header(0, 1), (), BEYOND_END)
        total = answer.headers.get("content-range", "").rpartition("/")[2]
        return int(total) if total.isdecimal() else len(answer.body)

    def date_s(self, url: str) -> float | None:
        """The time at the server of this URL, in whole seconds since the epoch. None if it does not answer with one."""
        parts = urlsplit(url)
        try:
            return date_of(self._http.send("HEAD", f"{parts.scheme}://{parts.netloc}/", "", {}).headers.get("date", "")) or None
        except ObjectStoreError:
            return None

    def close(self) -> None:
        self._http.close()

    def _send(
        self, method: str, url: str, doing: str, key: str, headers: Mapping[str, str], body: Sequence[Buffer], expected: int
    ) -> HttpResponse:
        def send(further: Mapping[str, str]) -> HttpResponse:
            return self._http.send(method, url, doing, {**headers, **further}, body, object_bytes_max(BLOCK_BYTES_MAX))

        def attempt() -> HttpResponse:
            answer = self._md5.upload(send, body) if method == "PUT" else send({})
            faults.require_store(answer, method, doing, is_for_object=True)
            self._has_answered = True
            if answer.status >= 300 and answer.status != expected:
                raise faults.refusal(answer, doing, key, is_secret=True)
            return answer

        return faults.retried(attempt, lambda: self._has_answered)


def require_limits(store: CloudStore) -> None:
    """Check that a URL for an upload can neither replace nor copy an object in this store. Raises ObjectStoreError."""
    signer, bucket, headers = store.signer(), store.bucket, store.bucket.put_headers(1)
    first, second = f"probe-{secrets.token_hex(8)}", f"probe-{secrets.token_hex(8)}"
    url, other = (signer.url("PUT", key, headers, time.time()) for key in (first, second))
    copying = f"{bucket.cloud.headers}copy-source"
    with closing(UrlClient()) as client:
        client.put(url, first, [b"1"], headers)
        try:
            flaw = "replace an object, because it ignores If-None-Match" if client.put(url, first, [b"2"], headers) else ""
            try:
                source = {copying: quote(f"/{bucket.bucket}/{bucket.prefix}{first}")}
                if client.put(other, second, [b"2"], headers | source) and store.get(second) == b"1":
                    flaw = f"copy any object, because it accepts an unsigned {copying}"
            except ObjectStoreError as error:
                if error.transient:
                    raise
        finally:
            with suppress(ObjectStoreError):  # a mirror's keys need not delete at the source
                store.delete([first, second])
    if flaw:
        message = f"{store.url} lets a presigned upload {flaw}. Upgrade the store, or use --data-access direct"
        raise ObjectStoreError(message, transient=False)
