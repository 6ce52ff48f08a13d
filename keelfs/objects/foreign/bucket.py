"""Lists and reads the plain objects of a bucket. A read that names an ETag returns bytes of that object, or fails."""

from __future__ import annotations

import re
from collections.abc import Iterator
from decimal import Decimal
from typing import Final, NamedTuple

from keelfs.base.buffers import LARGE_BYTES, Buffer
from keelfs.objects.cloud import listing
from keelfs.objects.cloud.account import BucketRequest
from keelfs.objects.cloud.bucket import BucketUrl
from keelfs.objects.cloud.connection import BucketConnection
from keelfs.objects.cloud.http import HttpResponse, date_of, range_header
from keelfs.objects.cloud.native import Native
from keelfs.objects.object_store import ObjectStoreError

#: The metadata in which rclone keeps the modification time of a file: seconds, with a fraction.
_MTIME: Final = "mtime"
_SECONDS: Final = re.compile(r"-?\d{1,12}(\.\d{1,9})?", re.ASCII)
_RANGE: Final = re.compile(r"bytes (\d+-\d+)/(\d{1,20})", re.ASCII)
_GIGA: Final = 10**9
_CHANGED: Final = (412, 416)  # HTTP: another ETag; a shorter object


class ObjectChanged(ObjectStoreError):
    """The object is not the expected one any more."""

    def __init__(self, name: str) -> None:
        super().__init__(f"{name} has been replaced", transient=False)


class Foreign(NamedTuple):
    """An object. A listing does not tell its version, its expiry, or the time in its metadata. A long read omits its class."""

    key: str  # in the bucket
    size: int
    mtime_ns: int  # from its metadata, else the second of its upload
    etag: str  # without quotes; empty if the store gives none, or only a weak one
    storage_class: str
    version: str = ""
    expires: bool = False  # a lifecycle rule will delete it; only a short read tells that
    uploaded_s: int = 0  # Last-Modified; 0 if the store does not tell it


class ForeignBucket:
    """A bucket of other programs' objects. Thread-safe. All methods raise ObjectStoreError. Keys include the URL's prefix."""

    def __init__(self, place: BucketUrl, *, profile: str = "") -> None:
        """`profile`: of ~/.aws; it replaces the credentials of this process."""
        self.place = place
        self.connection = BucketConnection(place, profile=profile)
        self._native = Native(self.connection)
        self._mtime_header = f"{place.cloud.headers}meta-{_MTIME}"

    def name(self, key: str) -> str:
        return self.place.name(key)

    def pages(self) -> Iterator[list[Foreign]]:
        """The objects below the prefix in the order of their keys, up to 1000 at a time."""
        for page in listing.pages(self.connection, self.place.prefix, f"list {self.name(self.place.prefix)}"):
            # A listing may have milliseconds, but the headers of an object do not.
            yield [
                _described(one.key, one.size, int(one.modified_s), one.etag)._replace(storage_class=one.storage_class)
                for one in page
            ]

    def head(self, key: str) -> Foreign:
        """Describe an object. Raises ObjectMissing."""
        answer = self.connection.ask(BucketRequest("HEAD", key), f"look at {self.name(key)}", self.name(key))
        length = answer.headers.get("content-length", "")
        return self._of_answer(key, int(length) if length.isdecimal() else -1, answer)

    def read(self, key: str, etag: str, version: str, start: int, length: int) -> tuple[Buffer, Foreign]:
        """Read exactly `length` (> 0) bytes, and describe the object. An empty `etag` or `version` matches any. Raises
        ObjectMissing, ObjectChanged."""
        conditions = ({"if_match": f'"{etag}"'} if etag else {}) | ({"version": version} if version else {})
        got = self._native.get(key, self.name(key), start, length, **conditions) if length >= LARGE_BYTES else None
        if got is not None and len(got.data) == length:
            meta, mtime = got.meta, got.attributes.get(_MTIME, "")
            found = _described(key, meta["size"], int(meta["last_modified"].timestamp()), meta["e_tag"], mtime, meta["version"])
            if etag in ("", found.etag):
                return got.data, found
        return self.connection.retried(lambda: self._read(key, etag, version, start, length))

    def upload_headers(self, mtime_ns: int) -> dict[str, str]:
        """The headers for a new object with this modification time."""
        return {**dict(self.place.upload_headers), self._mtime_header: f"{Decimal(mtime_ns) / _GIGA:f}"}

    def close(self) -> None:
        self._native.close()
        self.connection.close()

    def _read(self, key: str, etag: str, version: str, start: int, length: int) -> tuple[Buffer, Foreign]:
        name, span = self.name(key), f"{start}-{start + length - 1}"
        headers = range_header(start, length) | ({"if-match": f'"{etag}"'} if etag else {})
        request = BucketRequest("GET", key, {self.place.cloud.version[1]: version} if version else {}, headers)
        answer = self.connection.send(request, f"read {name}", name, _CHANGED, most=length)
        whole = len(answer.body)
        sent = _RANGE.fullmatch(answer.headers.get("content-range", f"bytes 0-{whole - 1}/{whole}"))
        found = self._of_answer(key, int(sent[2]) if sent else 0, answer)
        if answer.status in _CHANGED or etag not in (
            "",
            found.etag,
        ):  # some servers ignore If-Match, and "*" matches everything
            raise ObjectChanged(name)
        if sent is None or sent[1] != span or whole != length:
            raise ObjectStoreError(f"cannot read {name}: the store did not send bytes {span}", transient=False)
        return answer.body, found

    def _of_answer(self, key: str, size: int, answer: HttpResponse) -> Foreign:
        header, cloud = answer.headers.get, self.place.cloud
        uploaded_s, mtime = date_of(header("last-modified", "")), header(self._mtime_header, "")
        found = _described(key, size, uploaded_s, header("etag"), mtime, header(cloud.version[0]))
        return found._replace(
            storage_class=header(cloud.upload_options["storage_class"], ""), expires=cloud.expiry in answer.headers
        )


def _described(key: str, size: int, uploaded_s: int, etag: str | None, mtime: str = "", version: str | None = None) -> Foreign:
    return Foreign(
        key,
        size,
        int(Decimal(mtime) * _GIGA) if _SECONDS.fullmatch(mtime) else uploaded_s * _GIGA,
        "" if not etag or etag.startswith("W/") else etag.strip('"'),
        "",
        "" if not version or version == "null" else version,
        uploaded_s=uploaded_s,
    )
