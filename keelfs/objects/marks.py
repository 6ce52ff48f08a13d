"""Records in the store how far a volume's history has come, so that an old copy or a clone of a server's disk deletes nothing.

Such a server has the IDs of the original, so the ownership record (ownership.py) names both. But their positions differ
(core/cluster/history.py). A *mark* is an empty object beside that record, whose name has a position of the volume:

    <prefix>/shared/<checksum of the owner's IDs><position>_0

Rules
 - Whoever deletes objects calls `check` first, and stops if the leader's history lacks a mark.
 - `check` writes the current position, and lists the marks after that. So if two histories check at once, at least one sees the
   other, in any store. A write that arrives late only adds a position that its history has.
 - A history that finds a foreign mark writes its own too. Nobody knows which one is the original, so both stop.
 - A history removes only its own marks, and never the newest, which a history that lacks an older one lacks too. Only `confirm`
   removes foreign marks.
 - The marks of other owners are ignored. A restored, recovered or promoted cluster has a new ID, so it starts without marks.
 - A full store may refuse the mark. Deletions then go on, because nothing else would make room.

To release 0.4.0, a mark is a note that shares no slice (sharing.py).
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple, TypeVar

from keelfs.base.tasks import in_daemon_thread
from keelfs.objects import ownership, sharing
from keelfs.objects.object_store import ObjectDenied, ObjectStore, ObjectStoreError, ObjectStoreFull
from keelfs.objects.ownership import OwnerId

_T = TypeVar("_T")

#: The most positions that the leader judges at a time. A volume normally has two marks.
JUDGED_MAX: Final = 256


class Verdict(NamedTuple):
    """The leader's answer to a list of encoded positions.

    `position` is the volume's current one, or empty if it has none. `unknown` has those that its history lacks.
    """

    position: bytes
    unknown: Sequence[bytes]


Judge = Callable[[Sequence[bytes]], Awaitable[Verdict]]


class _Listing(NamedTuple):
    positions: list[bytes]  # in ascending order
    has_record: bool


def forked_text(volume: str) -> str:
    return (
        f"volume {volume!r} deletes no data: its store has recorded changes that this cluster lacks. This server or another "
        "one has run on an old copy or a clone of a disk"
    )


def forked_advice(volume: str) -> str:
    return f"stop all but the right one for good, and confirm that one with `keelfs volume claim keel://SERVER/{volume}`"


def forked_error(volume: str) -> str:
    return f"{forked_text(volume)}. First {forked_advice(volume)}"


@dataclass(frozen=True, slots=True)
class Marks:
    """The marks of one volume. `opened` provides the store, in a thread. All methods raise ObjectStoreError."""

    opened: Callable[[], AbstractContextManager[ObjectStore]]
    prefix: str
    owner_id: OwnerId

    async def check(self, judge: Judge) -> bool:
        """Record the volume's position, and return whether its history has all marks."""
        listing = await self._call(self._list)
        if not listing.positions and not listing.has_record:
            return True
        verdict = await self._judge(listing, judge)
        if verdict.position and verdict.position not in listing.positions:
            await self._call(partial(self._write, verdict.position))
            verdict = await self._judge(await self._call(self._list), judge)
        return not verdict.unknown

    async def confirm(self, judge: Judge) -> bool:
        """Remove the marks of other histories, and return whether there were any. Call `check` next."""
        positions = (await self._call(self._list)).positions
        unknown: list[bytes] = []
        for start in range(0, len(positions), JUDGED_MAX):
            unknown += (await judge(positions[start : start + JUDGED_MAX])).unknown
        await self._remove(unknown)
        return bool(unknown)

    async def _judge(self, listing: _Listing, judge: Judge) -> Verdict:
        """Ask the leader about the listed marks, and remove those of its history that a newer one makes needless."""
        judged = listing.positions[:JUDGED_MAX]
        verdict = await judge(judged)
        own = [position for position in judged if position not in verdict.unknown]
        # Two stay, so that a listing that runs while one mark replaces another still finds one.
        await self._remove(own[:-2])
        if len(judged) < len(listing.positions) and not verdict.unknown:
            raise ObjectStoreError(f"{self.prefix}/{sharing.FOLDER}/ has too many marks; try again", transient=True)
        return verdict

    def _list(self, store: ObjectStore) -> _Listing:
        keys = [info.key for info in store.list(f"{self.prefix}/{sharing.FOLDER}/")]
        stem = self._stem()
        own_keys = [key for key in keys if sharing.is_mark(key) and key.startswith(stem)]
        positions = sorted(bytes.fromhex(key.removeprefix(stem).removesuffix("_0")) for key in own_keys)
        return _Listing(positions, ownership.record_key(self.prefix) in keys)

    def _write(self, position: bytes, store: ObjectStore) -> None:
        """Write a mark if the ownership record names this volume. It may have been destroyed, or have lost its store."""
        owner = ownership.read(store, self.prefix)
        if owner is not None and owner.has_id(self.owner_id):
            with contextlib.suppress(ObjectStoreFull):
                store.put(self._key(position), [b""])

    async def _remove(self, positions: Sequence[bytes]) -> None:
        if positions:
            await self._call(lambda store: store.delete([self._key(position) for position in positions]))

    def _stem(self) -> str:
        checksum = hashlib.sha256("/".join(self.owner_id).encode()).hexdigest()[:16]
        return f"{self.prefix}/{sharing.FOLDER}/{checksum}"

    def _key(self, position: bytes) -> str:
        return f"{self._stem()}{position.hex()}_0"

    async def _call(self, call: Callable[[ObjectStore], _T]) -> _T:
        """Call the store in a daemon thread: a store that hangs must not keep the process from stopping."""

        def run() -> _T:
            with self.opened() as store:
                return call(store)

        return await in_daemon_thread(run)


def exist(store: ObjectStore, prefix: str) -> bool:
    """Whether any owner has a mark below a prefix. Raises ObjectStoreError."""
    return bool(_keys(store, prefix))


def clear(store: ObjectStore, prefix: str) -> None:
    """Remove all marks below a prefix whose objects change their owner. Raises ObjectStoreError."""
    if keys := _keys(store, prefix):
        with contextlib.suppress(ObjectDenied):  # the next owner ignores them, so it need not be allowed to delete
            store.delete(keys)


def _keys(store: ObjectStore, prefix: str) -> list[str]:
    return [info.key for info in store.list(f"{prefix}/{sharing.FOLDER}/") if sharing.is_mark(info.key)]
