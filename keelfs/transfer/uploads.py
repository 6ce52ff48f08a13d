"""Writes plain objects, large ones in parts. All calls block, make their own retries, and raise ObjectStoreError."""

from __future__ import annotations

import base64
import contextlib
import secrets
from collections.abc import Callable, Mapping, Sequence
from typing import Final, Protocol
from xml.etree.ElementTree import Element
from xml.sax.saxutils import escape

from keelfs.base.buffers import Buffer
from keelfs.objects.cloud.account import BucketRequest
from keelfs.objects.cloud.listing import document
from keelfs.objects.cloud.receipts import require_stored
from keelfs.objects.foreign.bucket import ForeignBucket
from keelfs.objects.object_store import ObjectDenied, ObjectMissing, ObjectStoreError

PART_BYTES: Final = 8 << 20
PARTS_MAX: Final = 10_000  # of one upload
_CREATED: Final = 201


class Upload(Protocol):
    """An object that appears when `finish` succeeds."""

    def add(self, number: int, data: Sequence[Buffer]) -> str:
        """Upload a part, and return the value that `finish` needs for it. Parts are numbered from 1. Thread-safe."""

    def finish(self, receipts: Sequence[str]) -> None: ...

    def abort(self) -> None: ...


class _Multipart:
    """A multipart upload to S3 or Google Cloud Storage."""

    def __init__(self, bucket: ForeignBucket, key: str, headers: dict[str, str]) -> None:
        self._connection = bucket.connection
        self._key = key
        self._action = f"write {bucket.name(key)}"
        self._abort_earlier()
        begin = BucketRequest("POST", key, {"uploads": ""}, headers)
        self._id = self._ask(begin, "InitiateMultipartUploadResult").findtext("UploadId", "")

    def add(self, number: int, data: Sequence[Buffer]) -> str:
        request = BucketRequest("PUT", self._key, {"partNumber": str(number), "uploadId": self._id}, body=data)
        return self._connection.send_with_retries(request, self._action).headers.get("etag", "")

    def finish(self, receipts: Sequence[str]) -> None:
        parts = (
            f"<Part><PartNumber>{number}</PartNumber><ETag>{escape(etag)}</ETag></Part>"
            for number, etag in enumerate(receipts, 1)
        )
        body = f"<CompleteMultipartUpload>{''.join(parts)}</CompleteMultipartUpload>".encode()
        request = BucketRequest("POST", self._key, {"uploadId": self._id}, {"content-type": "application/xml"}, [body])
        self._ask(request, "CompleteMultipartUploadResult")

    def abort(self) -> None:
        self._abort(self._id)

    def _abort(self, upload: str) -> None:
        with contextlib.suppress(ObjectMissing):
            self._connection.send_with_retries(
                BucketRequest("DELETE", self._key, {"uploadId": upload}), self._action, self._key
            )

    def _abort_earlier(self) -> None:
        """Abort this key's unfinished uploads, which a killed export has left behind.

        This is done for each key, because MinIO cannot list uploads by prefix.
        """
        with contextlib.suppress(ObjectDenied, ObjectMissing):  # an export must work with write-only credentials
            request = BucketRequest("GET", query={"uploads": "", "prefix": self._key})
            for upload in self._ask(request, "ListMultipartUploadsResult", self._key).iterfind("Upload"):
                if upload.findtext("Key") == self._key:
                    self._abort(upload.findtext("UploadId", ""))

    def _ask(self, request: BucketRequest, root: str, missing: str | None = None) -> Element:
        return self._connection.retried(
            lambda: document(self._connection.send(request, self._action, missing), root, self._action)
        )


class _Blocks:
    """A block upload to Azure. Azure discards uncommitted blocks at the next write of the object, or after a week."""

    def __init__(self, bucket: ForeignBucket, key: str, headers: dict[str, str]) -> None:
        self._connection = bucket.connection
        self._key = key
        self._action = f"write {bucket.name(key)}"
        self._headers = headers
        self._id = secrets.token_hex(8)  # two exports of one key must not mix their blocks

    def add(self, number: int, data: Sequence[Buffer]) -> str:
        receipt = base64.b64encode(f"{self._id}{number:05}".encode()).decode()
        scope = {name: value for name, value in self._headers.items() if name == "x-ms-encryption-scope"}
        self._connection.send_with_retries(
            BucketRequest("PUT", self._key, {"comp": "block", "blockid": receipt}, scope, data), self._action
        )
        return receipt

    def finish(self, receipts: Sequence[str]) -> None:
        blocks = "".join(f"<Latest>{block_id}</Latest>" for block_id in receipts)
        body = f'<?xml version="1.0" encoding="utf-8"?><BlockList>{blocks}</BlockList>'
        request = BucketRequest("PUT", self._key, {"comp": "blocklist"}, self._headers, [body.encode()])
        if (status := self._connection.send_with_retries(request, self._action).status) != _CREATED:
            reason = f"the answer ({status}) is not that of Azure; check the endpoint, and any proxy before it"
            raise ObjectStoreError(f"cannot {self._action}: {reason}", transient=True)

    def abort(self) -> None:
        pass


_UPLOADS: Final[Mapping[str, Callable[[ForeignBucket, str, dict[str, str]], Upload]]] = {
    "s3": _Multipart,
    "gs": _Multipart,
    "az": _Blocks,
}


def part_bytes(size: int) -> int:
    """The size of the parts of an object of `size` bytes."""
    return max(PART_BYTES, -(-size // PARTS_MAX))


def part_count(size: int) -> int:
    return -(-size // part_bytes(size))


def gets_md5_etag(bucket: ForeignBucket) -> bool:
    """Whether the ETag of a multipart upload may be made of MD5s. The bucket's default encryption can still prevent that."""
    encryption = dict(bucket.place.upload_headers).get("x-amz-server-side-encryption", "")
    return bucket.place.scheme == "s3" and not encryption.startswith("aws:kms")


def put(bucket: ForeignBucket, key: str, data: Sequence[Buffer], mtime_ns: int, receipt: str = "") -> None:
    action = f"write {bucket.name(key)}"
    response = bucket.connection.send_with_retries(
        BucketRequest("PUT", key, headers=bucket.upload_headers(mtime_ns, receipt), body=data), action
    )
    with contextlib.suppress(ObjectDenied):  # an export must work with write-only credentials
        require_stored(data, response.headers, lambda: bucket.head(key).size, action)


def delete(bucket: ForeignBucket, key: str) -> None:
    with contextlib.suppress(ObjectMissing):
        bucket.connection.send_with_retries(BucketRequest("DELETE", key), f"delete {bucket.name(key)}", bucket.name(key))


def begin(bucket: ForeignBucket, key: str, mtime_ns: int, receipt: str = "") -> Upload:
    return _UPLOADS[bucket.place.scheme](bucket, key, bucket.upload_headers(mtime_ns, receipt))
