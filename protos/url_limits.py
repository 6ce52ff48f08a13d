"""Limits of presigned URLs and of the requests for them, which servers and mounts must agree on."""

from typing import Final

#: How long a URL is valid. A revoked client can use its URLs for that long.
URL_LIFE_S: Final = 300
BLOCKS_MAX: Final = 16  # in one answer
READ_BYTES_MAX: Final = 256 << 10  # of one ReadBlock
REQUESTS_MAX: Final = 64  # of one session at a time


def is_checkable(slice_id: int) -> bool:
    """Whether the leader checks copies in a slice with this number (CheckCopy). Ordinary writes skip these numbers.

    The leader cannot read a mirror's own store. So no mirror signs an upload of such a slice to that store; it copies it."""
    return slice_id % 1024 == 0
