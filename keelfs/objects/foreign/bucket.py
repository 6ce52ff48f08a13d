"""Lists and reads the plain objects of a bucket. A read that names an ETag returns bytes of that object, or fails."""

from __future__ import annotations

import re
from collections.abc import Iterator
from decimal import Decimal
from typing import Any, Final, NamedTuple

from botocore.exceptions import ClientError

from keelfs.objects.object_store import ObjectStoreError
from keelfs.objects.s3 import Bucket, connect, s3_errors

#: The metadata in which rclone keeps the modification time of a file: seconds, with a fraction.
MTIME: Final = "mtime"
_SECONDS: Final = re.compile(r"-?\d{1,12}(\.\d{1,9})?", re.ASCII)
_GIGA: Final = 10**9
_CHANGED: Final = (412, 416)  # HTTP: another ETag; a shorter object


class ObjectChanged(ObjectStoreError):
    """The object is not the expected one any more."""

    def __init__(self, name: str) -> None:
        super().__init__(f"{name} has been replaced", transient=False)


class Foreign(NamedTuple):
    """An object. A listing does not tell its version, its expiry, or the time in its metadata."""

    key: str  # in the bucket
    size: int
    mtime_ns: int  # from its metadata, else the second of its upload
    etag: str  # without quotes; empty if the store gives none, or only a weak one
    storage_class: str
    version: str = ""
    expires: bool = False  # a lifecycle rule will delete it
    uploaded_s: int = 0  # Last-Modified; 0 if the store does not tell it


class ForeignBucket:
    """Thread-safe. All methods raise ObjectStoreError. Keys include the URL's prefix."""

    def __init__(self, place: Bucket, *, profile: str = "", attempts: int = 2) -> None:
        """`profile`: of ~/.aws; it replaces the credentials of this process."""
        self.place = place
        self.client = connect(place, profile=profile, attempts=attempts)[1]

    def name(self, key: str) -> str:
        return f"s3://{self.place.bucket}/{key}"

    def pages(self) -> Iterator[list[Foreign]]:
        """The objects below the prefix in the order of their keys, up to 1000 at a time."""
        with s3_errors(f"list {self.name(self.place.prefix)}"):
            for page in self.client.get_paginator("list_objects_v2").paginate(
                Bucket=self.place.bucket, Prefix=self.place.prefix
            ):
                yield [_described(item["Key"], item["Size"], item) for item in page.get("Contents", ())]

    def head(self, key: str) -> Foreign:
        """Raises ObjectMissing."""
        with s3_errors(f"look at {self.name(key)}", self.name(key)):
            answer = self.client.head_object(Bucket=self.place.bucket, Key=key)
        return _described(key, answer["ContentLength"], answer)

    def read(self, key: str, etag: str, version: str, start: int, length: int) -> tuple[bytes, Foreign]:
        """Exactly `length` (> 0) bytes, and the object. An empty `etag` or `version` matches any. Raises ObjectMissing,
        ObjectChanged."""
        name, span = self.name(key), f"{start}-{start + length - 1}"
        wanted: dict[str, Any] = {"IfMatch": f'"{etag}"'} if etag else {}
        wanted |= {"VersionId": version} if version else {}
        with s3_errors(f"read {name}", name):
            try:
                answer = self.client.get_object(Bucket=self.place.bucket, Key=key, Range=f"bytes={span}", **wanted)
            except ClientError as error:
                if error.response.get("ResponseMetadata", {}).get("HTTPStatusCode") in _CHANGED:
                    raise ObjectChanged(name) from error
                raise
            with answer["Body"] as body:
                whole = answer["ContentLength"]
                sent = re.fullmatch(r"bytes (\d+-\d+)/(\d{1,20})", answer.get("ContentRange", f"bytes 0-{whole - 1}/{whole}"))
                found = _described(key, int(sent[2]) if sent else 0, answer)
                if etag and found.etag != etag:  # some servers ignore If-Match, and "*" matches everything
                    raise ObjectChanged(name)
                if sent is None or sent[1] != span or whole != length:
                    raise ObjectStoreError(f"cannot read {name}: the store did not send bytes {span}", transient=False)
                data: bytes = body.read()
        if len(data) != length:
            raise ObjectStoreError(f"cannot read {name}: {len(data)} of {length} bytes were received", transient=True)
        return data, found

    def close(self) -> None:
        self.client.close()


def mtime_text(mtime_ns: int) -> str:
    """The value of MTIME."""
    return f"{Decimal(mtime_ns) / _GIGA:f}"


def _described(key: str, size: int, answer: Any) -> Foreign:
    stated = next((value for name, value in answer.get("Metadata", {}).items() if name.lower() == MTIME), "")
    # A listing may have milliseconds, but the headers of an object do not.
    uploaded_s = int(answer["LastModified"].timestamp()) if "LastModified" in answer else 0
    etag, version = answer.get("ETag", ""), answer.get("VersionId", "null")
    return Foreign(
        key,
        size,
        int(Decimal(stated) * _GIGA) if _SECONDS.fullmatch(stated) else uploaded_s * _GIGA,
        "" if etag.startswith("W/") else etag.strip('"'),
        answer.get("StorageClass", "STANDARD"),
        "" if version == "null" else version,
        "Expiration" in answer,
        uploaded_s,
    )
