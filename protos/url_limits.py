"""Limits of presigned URLs and of the requests for them, which servers and mounts must agree on."""

from typing import Final

#: How long a URL is valid. A revoked client can use its URLs for that long.
URL_LIFE_S: Final = 300
BLOCKS_MAX: Final = 16  # per reply
READ_BYTES_MAX: Final = 256 << 10  # per ReadBlock
REQUESTS_MAX: Final = 64  # concurrent requests per session


def is_checkable(slice_id: int) -> bool:
    """Whether the leader checks copies in a slice with this number (CheckCopy). Ordinary writes skip these numbers.

    The leader cannot read a mirror's own store. So a mirror never signs an upload of such a slice to its own store, and copies
    the slice from the source instead.
    """
    return slice_id % 1024 == 0
