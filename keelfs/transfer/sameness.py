"""Decides whether a file and an object have the same contents. Times play no part in that, and equal sizes prove nothing.

Each copy carries a *receipt*, which ties one data version of a file to the ETag of an object. An import stores it in an
extended attribute, and an export in the object's metadata. A receipt is a hash, so it tells nothing about the other side, and
it does not fit a file to which somebody has copied it. Without a receipt that fits, the contents are compared.

Metadata is sent before the data, so an export must foresee the ETag. Where ETags are not made of MD5s it cannot, and every run
compares the contents. Setting the metadata afterwards would change the ETag again, and an export may not write to the volume.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Sequence
from typing import Final

from keelfs.base.buffers import Buffer, as_bytes
from keelfs.base.errors import FsError
from keelfs.base.workers import Workers
from keelfs.client.attr import Attr
from keelfs.core.snapshots.numbering import split
from keelfs.objects.foreign.bucket import ForeignBucket, ForeignObject
from keelfs.objects.object_store import ObjectStoreError
from keelfs.transfer import uploads
from keelfs.transfer.report import Skipped, error_text
from keelfs.transfer.tree import Contents, TransferTree

ATTRIBUTE: Final = b"user.keelfs.import"
_MD5_ETAG: Final = re.compile(r"[0-9a-f]{32}(?:-([1-9][0-9]{0,4}))?")


def md5_of(data: Sequence[Buffer]) -> bytes:
    digest = hashlib.md5(usedforsecurity=False)
    for piece in data:
        digest.update(piece)
    return digest.digest()


def etag_of_parts(digests: Sequence[bytes]) -> str:
    """The ETag that S3 gives to a multipart upload whose parts have these MD5s."""
    return f"{md5_of(digests).hex()}-{len(digests)}"


class Sameness:
    """`volume` identifies the cluster and the volume. It includes the cluster, because a restored one reuses versions."""

    def __init__(self, bucket: ForeignBucket, tree: TransferTree, volume: str, threads: Workers) -> None:
        self._bucket = bucket
        self._tree = tree
        self._volume = volume
        self._threads = threads

    def _hash(self, attr: Attr, *facts: object) -> str:
        """Hash facts with a file's data version. A snapshot gives the same result as the file that it has saved."""
        version = self._volume, split(attr.ino)[1], attr.fields.btime_ns, attr.data_version
        return hashlib.sha256(ascii((*version, *facts)).encode()).hexdigest()[:32]

    def import_receipt(self, attr: Attr, foreign: ForeignObject) -> bytes:
        """The receipt for a file that has an object's contents. It is empty if no ETag identifies them."""
        return self._hash(attr, self._bucket.name(foreign.key), foreign.etag).encode() if foreign.etag else b""

    def export_receipt(self, attr: Attr, mtime_ns: int, etag: str) -> str:
        """The receipt for an object that gets a file's contents and the time `mtime_ns`. `etag` is empty if it is unknown.

        Programs that edit an object, such as a mount of the bucket, may keep all its metadata. Only the ETag is sure to change.
        """
        return f"{self._hash(attr, mtime_ns)}.{etag}"

    async def was_imported(self, attr: Attr, foreign: ForeignObject) -> bool:
        """Whether the file's receipt shows that it equals the object, which may come from a listing."""
        receipt = self.import_receipt(attr, foreign)
        return bool(receipt) and await self._tree.attribute(attr, ATTRIBUTE) == receipt

    def was_exported(self, attr: Attr, foreign: ForeignObject) -> bool:
        """Whether the object's receipt shows that it equals the file. A listing has no receipts."""
        return bool(foreign.etag) and foreign.receipt == self.export_receipt(attr, foreign.mtime_ns, foreign.etag)

    def is_outdated(self, attr: Attr, foreign: ForeignObject) -> bool:
        """Whether the object has a receipt for another file, data version or time."""
        return bool(foreign.receipt) and not foreign.receipt.startswith(self.export_receipt(attr, foreign.mtime_ns, ""))

    async def compare(self, attr: Attr, foreign: ForeignObject, *, may_replace: bool) -> bool:
        """Whether the contents of `attr`'s data version equal the object's.

        If a side cannot be read, this raises Skipped. With `may_replace` it returns False instead, because a copy repairs that.
        """
        try:
            with await self._tree.open(attr.ino) as file:
                contents = Contents(self._tree, file, attr)
                return await self._has_etag(contents, foreign) or await self._has_bytes(contents, foreign)
        except (FsError, ObjectStoreError) as error:
            if may_replace:
                return False
            reason = error_text(error) if isinstance(error, FsError) else str(error)
            raise Skipped(f"the file and the object cannot be compared: {reason}; --overwrite replaces the copy") from error

    async def _has_etag(self, contents: Contents, foreign: ForeignObject) -> bool:
        """Whether an export of the file would get the object's ETag. That spares the download, but False proves nothing."""
        if foreign.has_opaque_etag or (match := _MD5_ETAG.fullmatch(foreign.etag)) is None:
            return False
        part_bytes = uploads.part_bytes(foreign.size) if match[1] else foreign.size or 1
        if match[1] and int(match[1]) != uploads.part_count(foreign.size):
            return False
        digests = []
        for start in range(0, foreign.size or 1, part_bytes):
            digest, stop = hashlib.md5(usedforsecurity=False), min(start + part_bytes, foreign.size)
            for offset in range(start, stop, uploads.PART_BYTES):
                for piece in await contents.read(offset, min(uploads.PART_BYTES, stop - offset)):
                    await self._threads.run(digest.update, piece)
            digests.append(digest.digest())
        return foreign.etag == (etag_of_parts(digests) if match[1] else digests[0].hex())

    async def _has_bytes(self, contents: Contents, foreign: ForeignObject) -> bool:
        for offset in range(0, foreign.size, uploads.PART_BYTES):
            length = min(uploads.PART_BYTES, foreign.size - offset)
            data, fetched = await self._threads.run(self._bucket.read, foreign.key, foreign.etag, "", offset, length)
            if fetched.size != foreign.size or as_bytes([data]) != as_bytes(await contents.read(offset, length)):
                return False
        return True
