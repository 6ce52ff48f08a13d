"""The multipart uploads of one access key.

Each part is an open, unnamed file. So the parts are lost when the gateway's session ends.
"""

from __future__ import annotations

import asyncio
import secrets
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

from keelfs.gateway.s3.errors import S3Error

if TYPE_CHECKING:
    from keelfs.gateway.tree import GatewayFile

UPLOADS_MAX: Final = 1000
PARTS_MAX: Final = 100_000  # in all uploads of an access key together
IDLE_S: Final = 24 * 3600.0


class UploadPart(NamedTuple):
    file: GatewayFile
    etag: str
    checksums: dict[str, str]


@dataclass(slots=True)
class MultipartUpload:
    id: str
    bucket: bytes
    key: bytes
    headers: dict[str, str]
    begun_s: float
    used_s: float
    parts: dict[int, UploadPart] = field(default_factory=dict)
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)  # held while `parts` changes or is read from


class Uploads:
    def __init__(self) -> None:
        self._uploads: dict[str, MultipartUpload] = {}
        self._parts = 0

    def begin(self, bucket: bytes, key: bytes, headers: dict[str, str], now_s: float, monotonic_s: float) -> MultipartUpload:
        if len(self._uploads) >= UPLOADS_MAX:
            raise S3Error("SlowDown", f"this access key has {UPLOADS_MAX} unfinished uploads; complete or abort some")
        upload = MultipartUpload(f"{int(now_s * 1e6):016x}{secrets.token_hex(12)}", bucket, key, headers, now_s, monotonic_s)
        self._uploads[upload.id] = upload
        return upload

    def get(self, upload_id: str, bucket: bytes, key: bytes, monotonic_s: float) -> MultipartUpload:
        upload = self._uploads.get(upload_id)
        if upload is None or (upload.bucket, upload.key) != (bucket, key):
            raise S3Error("NoSuchUpload", "the upload has ended, or began at another gateway or before a restart; upload again")
        upload.used_s = monotonic_s
        return upload

    def of_bucket(self, bucket: bytes) -> list[MultipartUpload]:
        return sorted(
            (upload for upload in self._uploads.values() if upload.bucket == bucket), key=lambda upload: (upload.key, upload.id)
        )

    def add(self, upload: MultipartUpload, number: int, part: UploadPart) -> None:
        """Add or replace a part. The upload owns the part's file if this returns."""
        if number in upload.parts:
            upload.parts[number].file.close()
        elif self._parts >= PARTS_MAX:
            raise S3Error("SlowDown", f"the uploads of this access key have {PARTS_MAX} parts; complete or abort some")
        else:
            self._parts += 1
        upload.parts[number] = part

    def end(self, upload: MultipartUpload) -> None:
        self._uploads.pop(upload.id, None)
        self._parts -= len(upload.parts)
        while upload.parts:
            upload.parts.popitem()[1].file.close()

    def expire(self, monotonic_s: float) -> None:
        idle = [
            upload for upload in self._uploads.values() if monotonic_s - upload.used_s > IDLE_S and not upload.lock.locked()
        ]
        for upload in idle:
            self.end(upload)
