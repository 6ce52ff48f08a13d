"""The categories in which servers, commands and the dashboard report usage."""

from __future__ import annotations

from enum import StrEnum
from typing import Final

#: The labels of the ranges of time since a file's last use, keyed by each range's lower bound in days.
AGES_DAYS: Final = {
    0: "under 7 days",
    7: "7 to 30 days",
    30: "30 to 90 days",
    90: "90 days to 1 year",
    365: "over 1 year",
}


class BucketPart(StrEnum):
    """Why a byte is stored. If several reasons apply, the first one counts."""

    LIVE = "live"
    TRASH = "trash"
    SNAPSHOTS = "snapshots"
    BACKUPS = "backups"
    DELETING = "deleting"
    DEAD = "dead"
    TRAILERS = "trailers"
    INLINE = "inline"
    BORROWED = "borrowed"


#: The bytes of these parts are not stored in the volume's own objects.
OUTSIDE_BUCKET: Final = (BucketPart.INLINE, BucketPart.BORROWED)
