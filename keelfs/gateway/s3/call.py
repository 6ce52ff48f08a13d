"""An authenticated request, with everything that its handler needs."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from keelfs.gateway.s3.bucket import Bucket
from keelfs.gateway.s3.errors import S3Error
from keelfs.gateway.s3.request import elements, nested

if TYPE_CHECKING:
    from contextlib import ExitStack

    from keelfs.gateway.keys import AccessKey
    from keelfs.gateway.s3.body import Body
    from keelfs.gateway.s3.request import S3Request
    from keelfs.gateway.s3.uploads import Uploads
    from keelfs.gateway.tree import Tree


@dataclass(frozen=True, slots=True)
class S3Call:
    request: S3Request
    body: Body
    access: AccessKey
    tree: Tree
    uploads: Uploads
    bucket_name: bytes
    key: bytes
    now_s: float
    monotonic_s: float  # used for expiry
    stack: ExitStack  # closed when the answer has been sent

    async def bucket(self, name: bytes | None = None) -> Bucket:
        """The request's bucket, or another one. Raises S3Error if it does not exist."""
        name = self.bucket_name if name is None else name
        if self.access.bucket and name != self.access.bucket.encode():
            raise S3Error("NoSuchBucket", f"this access key has only the bucket {self.access.bucket}")
        bucket = Bucket(self.tree, name, () if self.access.bucket else (name,))
        await bucket.directory()
        return bucket

    def owner(self, element: str = "Owner") -> str:
        return nested(element, elements(ID=self.access.name, DisplayName=self.access.name))
