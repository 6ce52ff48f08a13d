"""Writes plain objects. boto3's transfer manager uploads large ones in parts, and aborts the upload after an error."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from boto3.s3.transfer import TransferConfig

from keelfs.objects.foreign.bucket import MTIME, ForeignBucket, mtime_text
from keelfs.objects.object_store import ObjectDenied, ObjectMissing
from keelfs.objects.s3 import s3_errors

PART_BYTES: Final = 8 << 20
_PARTS_MAX: Final = 10_000  # of one upload
_PARTS_AT_ONCE: Final = 8


class _Stream:
    """A file that cannot seek, so the transfer manager reads it once and in order."""

    def __init__(self, read: Callable[[int], bytes]) -> None:
        self.read = read

    def close(self) -> None:
        pass


def put(bucket: ForeignBucket, key: str, data: bytes, mtime_ns: int) -> None:
    """Raises ObjectStoreError."""
    with s3_errors(f"write {bucket.name(key)}"):
        bucket.client.put_object(Bucket=bucket.place.bucket, Key=key, Body=data, Metadata={MTIME: mtime_text(mtime_ns)})


def put_in_parts(bucket: ForeignBucket, key: str, read: Callable[[int], bytes], size: int, mtime_ns: int) -> None:
    """Upload what `read` returns until it is empty. Raises ObjectStoreError, and the errors of `read`."""
    _abort_earlier(bucket, key)
    part_bytes = max(PART_BYTES, -(-size // _PARTS_MAX))
    config = TransferConfig(PART_BYTES, _PARTS_AT_ONCE, part_bytes, preferred_transfer_client="classic")
    stream: Any = _Stream(read)
    with s3_errors(f"write {bucket.name(key)}"):
        bucket.client.upload_fileobj(
            stream, bucket.place.bucket, key, {"Metadata": {MTIME: mtime_text(mtime_ns)}}, Config=config
        )


def _abort_earlier(bucket: ForeignBucket, key: str) -> None:
    """Remove the parts that a killed export has left. MinIO lists the uploads of one key, but not those of a prefix."""
    client, name = bucket.client, bucket.place.bucket
    try:
        with s3_errors(f"abort earlier uploads of {bucket.name(key)}", key):
            for upload in client.list_multipart_uploads(Bucket=name, Prefix=key).get("Uploads", ()):
                if upload["Key"] == key:
                    client.abort_multipart_upload(Bucket=name, Key=key, UploadId=upload["UploadId"])
    except (ObjectDenied, ObjectMissing):
        pass  # credentials that may only write are enough for an export
