"""The second store of a volume, where mounts look for objects that the first one lacks: the store of a mirror's source, or the
earlier store of a promoted mirror's volumes.

It is read only when an object is missing or damaged in the first one, because it may be unavailable.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import TypeVar

from keelfs.admin.fsck import objects
from keelfs.admin.fsck.slice_table import SliceTable
from keelfs.objects.inventory import Inventory
from keelfs.objects.object_store import ObjectStore, ObjectStoreError
from keelfs.objects.stores import open_store
from keelfs.objects.tiered_store import holds

T = TypeVar("T")


class Elsewhere:
    """A volume's second store. `url`: empty if none. `trouble`: why it is unreadable. `found` counts objects only it has."""

    def __init__(self, url: str, table: SliceTable) -> None:
        self.url = url
        self._table = table
        self._opened: ObjectStore | None = None
        self._lock = threading.Lock()
        self._inventories: dict[str, Inventory] = {}
        self.trouble = ""
        self.found = 0

    def has(self, fault: objects.Fault) -> bool:
        """Whether the store's listing contains an object that is missing or damaged in the first store."""
        return self._count(self._ask(lambda store: self._holds(store, fault), False))

    def why_bad(self, first: ObjectStore, verify: objects.Verify, key: str, digest: bytes) -> str:
        """What is wrong with an object in the first store; "" if either store has it intact. Raises ObjectStoreError if the
        first store does not answer."""
        names = self._table.names
        why = objects.why_bad(first, names, key, verify, digest)
        if why in ("", objects.ARCHIVED, objects.OTHER_DIGEST):  # with another digest, mounts never ask the second store
            return why
        there = self._ask(lambda store: objects.why_bad(store, names, key, verify, digest), why)
        return there if self._count(not there) or there == objects.ARCHIVED else why

    def _count(self, has: bool) -> bool:
        with self._lock:  # objects are read by several threads
            self.found += has
        return has

    def _ask(self, question: Callable[[ObjectStore], T], otherwise: T) -> T:
        if not self.url or self.trouble:
            return otherwise
        try:
            with self._lock:
                if self._opened is None:
                    self._opened = open_store(self.url, create=False)
            return question(self._opened)
        except (ObjectStoreError, ValueError) as error:
            self.trouble = str(error)
            return otherwise

    def _holds(self, store: ObjectStore, fault: objects.Fault) -> bool:
        table = self._table
        origin, number = table.names.place(table.number[fault.row])
        if origin.prefix not in self._inventories:
            listing = store.list(f"{origin.prefix}/chunks/")
            self._inventories[origin.prefix] = Inventory(
                origin.prefix, table.block_bytes, listing, compressed=table.names.compressed
            )
        return self._inventories[origin.prefix].has(number, table.size[fault.row]) or holds(store, fault.key, fault.payload)

    def close(self) -> None:
        if self._opened is not None:
            self._opened.close()
