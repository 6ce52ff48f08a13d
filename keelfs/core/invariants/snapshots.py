"""Checks snapshots: I49 for their catalog, and I50 for the histories of inodes (snapshots/history.py).

The catalog is recomputed from the snapshots' records and the saved versions of keys. A snapshot's keys are deleted one by one,
so a deleted snapshot may still have a saved version of an inode whose history is already gone.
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
    recount = SnapshotRecount(state)
    for key, value in recount.wrong_catalog().items():
        text = f"the record {key.hex()} of snapshots is {state.get(key)!r}, a recount gives {value!r}"
        yield Violation(49, text, volume=keys.short_at(key, 1))
    for ino in sorted(recount.broken):
        yield Violation(50, f"snapshots have lost the history of inode {ino}, or a saved version of it", ino=ino)
    for key, value in recount.wrong_changes.items():
        yield Violation(50, f"the list of changes after a snapshot {'lacks' if value else 'has the stray key'} {key.hex()}")


class SnapshotRecount:
    """A recount of all snapshot keys, in one pass. A snapshot is identified by (volume, number).

    `broken` holds the inodes whose history or saved versions are missing or damaged. `wrong_changes` maps each wrong
    keys.CHANGED key to its correct value, or to None if it should not exist.
    """

    def __init__(self, state: State) -> None:
        self._state = state
        stored = [(key, catalog.decode(value)) for key, value in state.pairs(keys.SNAPSHOT)]
        self.records = {(snapshot.volume, snapshot.number): snapshot for key, snapshot in stored if _matches_key(key, snapshot)}
        self.living = {name for name, snapshot in self.records.items() if not self._is_deleted(snapshot)}
        prefixes = (keys.VERSION, keys.HISTORY)
        self.broken = {keys.number_at(key) for key in state.damage if key[:1] in prefixes and len(key) >= len(keys.history(0))}
        self.wrong_changes: dict[bytes, bytes | None] = {}
        self._space = dict.fromkeys(self.records, budgets.NOTHING)
        self._read_versions()
        self._read_histories()
        self._read_changes()

    def _is_deleted(self, snapshot: Snapshot) -> bool:
        """Whether a snapshot is marked as deleted, or is in no index.

        Without the second condition, a lost deletion mark would resurrect a partly removed snapshot.
        """
        ages = [keys.snapshot_age(snapshot.volume, *index, snapshot.number) for index in catalog.indexes(snapshot)]
        return catalog.is_deleted(self._state.txn, snapshot) or all(self._state.txn.get(key) is None for key in ages)

    def history_of(self, ino: int) -> history.History | None:
        value = self._state.get(keys.history(ino))
        return None if value is None else history.decode(value)

    def _read_versions(self) -> None:
        for version_key, value in self._state.pairs(keys.VERSION):
            (key, number), saved = keys.of_version(version_key), history.decode_saved(value)
            name, ino = (saved.volume, number), keys.number_at(key)
            if name not in self.records:
                self.broken.add(ino)
                continue
            self._space[name] = budgets.plus(self._space[name], history.weight(key, saved.value))
            self._expect(keys.changed(number, key), saved.volume)
            if name in self.living and ((inode_history := self.history_of(ino)) is None or inode_history.newest < number):
                self.broken.add(ino)

    def _read_histories(self) -> None:
        for key, value in self._state.pairs(keys.HISTORY):
            inode_history, ino = history.decode(value), keys.number_at(key)
            saved = self._state.txn.scan(keys.versions(keys.inode(ino)))
            is_saved = any(version >= keys.version(keys.inode(ino), inode_history.newest) for version, _ in saved)
            if not is_saved or (inode_history.volume, inode_history.newest) not in self.records:
                self.broken.add(ino)
            elif inode_history.is_vague:
                self._expect(keys.changed(keys.vague(inode_history.volume), keys.inode(ino)), inode_history.volume)

    def _read_changes(self) -> None:
        for change_key, value in self._state.pairs(keys.CHANGED):
            number, key, volume = keys.number_at(change_key), change_key[9:], codec.decode_count(value)
            if number == keys.vague(volume):
                is_needed = (inode_history := self.history_of(keys.number_at(key))) is not None and inode_history.is_vague
            else:
                is_needed = (volume, number) in self.records
                if is_needed and key[:1] != keys.INODE and self._state.get(keys.version(key, number)) is None:
                    self.broken.add(keys.number_at(key))
                    is_needed = False
            if not is_needed:
                self.wrong_changes.setdefault(change_key, None)

    def _expect(self, key: bytes, volume: int) -> None:
        if self._state.get(key) != (value := codec.encode_count(volume)):
            self.wrong_changes[key] = value

    def wrong_catalog(self) -> dict[bytes, bytes | None]:
        """Map each wrong key of the catalog to its correct value, or to None if it should not exist.

        This assumes that the snapshots in `living` are exactly the ones that are not deleted.
        """
        state = self._state
        expected: dict[bytes, bytes] = {}
        members: defaultdict[tuple[int, int], list[tuple[int, int]]] = defaultdict(list)
        for name, snapshot in self.records.items():
            key = keys.snapshot(snapshot.volume, snapshot.slot)
            expected[key] = state.get(key) or b""
            if self._space[name] != budgets.NOTHING:
                expected[keys.snapshot_space(*name)] = catalog.encode_space(self._space[name])
            if name not in self.living:
                expected[keys.deleted_snapshot(*name)] = state.get(keys.deleted_snapshot(*name)) or codec.MARK
                continue
            expected[keys.snapshot_name(snapshot.volume, snapshot.directory, snapshot.name)] = codec.encode_counter(
                snapshot.number
            )
            for directory, scope in catalog.indexes(snapshot):
                expected[keys.snapshot_age(snapshot.volume, directory, scope, snapshot.number)] = codec.MARK
                members[snapshot.volume, directory].append((scope, snapshot.number))
        for key, _ in state.pairs(keys.SNAPSHOT_HEAD):
            if keys.number_at(key, 5) == ANYWHERE:
                members.setdefault((keys.short_at(key, 1), ANYWHERE), [])
        for head_id, snapshots in members.items():
            value = state.get(keys.snapshot_head(*head_id))
            newest = tuple(
                [max([number for member_scope, number in snapshots if member_scope == scope], default=0) for scope in Scope]
            )
            last = max(newest)
            old = catalog.decode_head(value) if value else Head(newest, 0, catalog.slot_of(last), last >> catalog.SLOT_BITS)
            hidden = sum([self.records[head_id[0], number].scope is not Scope.USER for _, number in snapshots])
            new = old._replace(newest=newest, total=len(snapshots), hidden=hidden)
            expected[keys.snapshot_head(*head_id)] = catalog.encode_head(new)
        corrections: dict[bytes, bytes | None] = {}
        for key, value in chain.from_iterable(map(state.pairs, _CATALOG)):
            if (expected_value := expected.pop(key, None)) != value:
                corrections[key] = expected_value
        return {**corrections, **expected}


def _matches_key(key: bytes, snapshot: Snapshot) -> bool:
    """Whether a snapshot's record belongs under this key, and its numbers are in range for building other keys."""
    fits = all(
        0 < number < keys.U64_MAX
        for number in (snapshot.number, snapshot.directory, snapshot.creator or 1, snapshot.uid or 1, *snapshot.payers)
    )
    return fits and snapshot.volume == keys.short_at(key, 1) and key == keys.snapshot(snapshot.volume, snapshot.slot)
