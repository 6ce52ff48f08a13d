"""Follows a listing through the answers to ReadDir."""

from __future__ import annotations

from keelfs.core.listing_position import ListingPosition
from keelfs.protos import meta_pb2 as pb


class ListingCursor:
    """One listing, which ends however many entries are added meanwhile. Without a `position`, it is at its start.

    Until `is_done`, request the page after `after`, and pass the answer to `take`.
    """

    def __init__(self, position: ListingPosition | None = None) -> None:
        self.position = position
        self.is_done = False

    @property
    def after(self) -> int:
        return 0 if self.position is None else self.position.after

    def take(self, page: pb.Response) -> list[pb.DirEntry]:
        """Move past a page, and return those of its entries that belong to the listing."""
        after, last = self.position or ListingPosition.start(page.next_cookie)
        entries = [entry for entry in page.entries if entry.cookie <= last]
        reached = page.next_after or (page.entries[-1].cookie if page.entries else 0)  # the server may have left entries out
        self.position = ListingPosition(min(page.next_after, last) or (entries[-1].cookie if entries else after), last)
        self.is_done = page.eof or not reached or reached >= last
        return entries
