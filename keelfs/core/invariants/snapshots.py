"""Snapshots: I49 for the catalog, which follows from the records and the saved versions, and I50 for the histories.

The removal of a snapshot takes its keys one by one. So a version under a deleted snapshot may have outlived its history.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from itertools import chain
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.invariants.state import State, Violation
from keelfs.core.snapshots import catalog, history
from keelfs.core.snapshots.catalog import ANYWHERE, Head, Scope, Snapshot
from keelfs.core.space import budgets

_CATALOG: Final = (
    *(keys.SNAPSHOT, keys.SNAPSHOT_NAME, keys.SNAPSHOT_AGE),
    *(keys.SNAPSHOT_HEAD, keys.SNAPSHOT_SPACE, keys.DELETED_SNAPSHOT),
)


def check(state: State) -> Iterator[Violation]:
    found = SnapshotRecount(state)
    for key, value in found.wrong_catalog().items():
        text = f"the record {key.hex()} of snapshots is {state.get(key)!r}, a recount gives {value!r}"
        yield Violation(49, text, volume=keys.short_at(key, 1))
    for ino in sorted(found.broken):
        yield Violation(50, f"snapshots have lost the history of inode {ino}, or a saved version of it", ino=ino)
    for key, value in found.wrong_changes.items():
        yield Violation(50, f"the list of changes after a snapshot {'lacks' if value else 'has the stray key'} {key.hex()}")


class SnapshotRecount:
    """Reads all keys of snapshots once. Snapshots are named by volume and number.

    `broken`: inodes of which snapshots have lost something. `wrong_changes`: what wrong keys.CHANGED must hold."""

    def __init__(self, state: State) -> None:
        self._state = state
        stored = [(key, catalog.decode(value)) for key, value in state.pairs(keys.SNAPSHOT)]
        self.records = {(one.volume, one.number): one for key, one in stored if _is_at(key, one)}
        self.living = {name for name, one in self.records.items() if not self._is_deleted(one)}
        kept = (keys.VERSION, keys.HISTORY)
        self.broken = {keys.number_at(key) for key in state.damage if key[:1] in kept and len(key) >= len(keys.history(0))}
        self.wrong_changes: dict[bytes, bytes | None] = {}
        self._space = dict.fromkeys(self.records, budgets.NOTHING)
        self._read_versions()
        self._read_histories()
        self._read_changes()

    def _is_deleted(self, one: Snapshot) -> bool:
        """Whether a snapshot is marked as deleted, or in no index: a lost mark must not bring back a partly removed one."""
        ages = [keys.snapshot_age(one.volume, *index, one.number) for index in catalog.indexes(one)]
        return catalog.is_deleted(self._state.txn, one) or all(self._state.txn.get(key) is None for key in ages)

    def history_of(self, ino: int) -> history.History | None:
        value = self._state.get(keys.history(ino))
        return None if value is None else history.decode(value)

    def _read_versions(self) -> None:
        for stored, value in self._state.pairs(keys.VERSION):
            (key, number), saved = keys.of_version(stored), history.decode_saved(value)
            name, ino = (saved.volume, number), keys.number_at(key)
            if name not in self.records:
                self.broken.add(ino)
                continue
            self._space[name] = budgets.plus(self._space[name], history.weight(key, saved.value))
            self._expect(keys.changed(number, key), saved.volume)
            if name in self.living and ((found := self.history_of(ino)) is None or found.newest < number):
                self.broken.add(ino)

    def _read_histories(self) -> None:
        for key, value in self._state.pairs(keys.HISTORY):
            found, ino = history.decode(value), keys.number_at(key)
            saved = self._state.txn.scan(keys.versions(keys.inode(ino)))
            is_saved = any(version >= keys.version(keys.inode(ino), found.newest) for version, _ in saved)
            if not is_saved or (found.volume, found.newest) not in self.records:
                self.broken.add(ino)
            elif found.is_vague:
                self._expect(keys.changed(keys.vague(found.volume), keys.inode(ino)), found.volume)

    def _read_changes(self) -> None:
        for noted, value in self._state.pairs(keys.CHANGED):
            number, key, volume = keys.number_at(noted), noted[9:], codec.decode_count(value)
            if number == keys.vague(volume):
                is_needed = (found := self.history_of(keys.number_at(key))) is not None and found.is_vague
            else:
                is_needed = (volume, number) in self.records
                if is_needed and key[:1] != keys.INODE and self._state.get(keys.version(key, number)) is None:
                    self.broken.add(keys.number_at(key))
                    is_needed = False
            if not is_needed:
                self.wrong_changes.setdefault(noted, None)

    def _expect(self, key: bytes, volume: int) -> None:
        if self._state.get(key) != (value := codec.encode_count(volume)):
            self.wrong_changes[key] = value

    def wrong_catalog(self) -> dict[bytes, bytes | None]:
        """What wrong keys of the catalog must hold if exactly `living` are not deleted. None for nothing."""
        state, right = self._state, dict[bytes, bytes]()
        members: defaultdict[tuple[int, int], list[tuple[int, int]]] = defaultdict(list)
        for name, one in self.records.items():
            key = keys.snapshot(one.volume, one.slot)
            right[key] = state.get(key) or b""
            if self._space[name] != budgets.NOTHING:
                right[keys.snapshot_space(*name)] = catalog.encode_space(self._space[name])
            if name not in self.living:
                right[keys.deleted_snapshot(*name)] = state.get(keys.deleted_snapshot(*name)) or codec.MARK
                continue
            right[keys.snapshot_name(one.volume, one.directory, one.name)] = codec.encode_counter(one.number)
            for directory, scope in catalog.indexes(one):
                right[keys.snapshot_age(one.volume, directory, scope, one.number)] = codec.MARK
                members[one.volume, directory].append((scope, one.number))
        for key, _ in state.pairs(keys.SNAPSHOT_HEAD):
            if keys.number_at(key, 5) == ANYWHERE:
                members.setdefault((keys.short_at(key, 1), ANYWHERE), [])
        for place, found in members.items():
            value = state.get(keys.snapshot_head(*place))
            newest = tuple([max([number for one, number in found if one == scope], default=0) for scope in Scope])
            last = max(newest)
            old = catalog.decode_head(value) if value else Head(newest, 0, catalog.slot_of(last), last >> catalog.SLOT_BITS)
            hidden = sum([self.records[place[0], number].scope is not Scope.USER for _, number in found])
            new = old._replace(newest=newest, total=len(found), hidden=hidden)
            right[keys.snapshot_head(*place)] = catalog.encode_head(new)
        wrong: dict[bytes, bytes | None] = {}
        for key, value in chain.from_iterable(map(state.pairs, _CATALOG)):
            if (wanted := right.pop(key, None)) != value:
                wrong[key] = wanted
        return {**wrong, **right}


def _is_at(key: bytes, one: Snapshot) -> bool:
    """Whether a record belongs under this key, and other keys can be made of it."""
    fits = all(0 < number < keys.U64_MAX for number in (one.number, one.directory, one.creator or 1, one.uid or 1, *one.payers))
    return fits and one.volume == keys.short_at(key, 1) and key == keys.snapshot(one.volume, one.slot)
