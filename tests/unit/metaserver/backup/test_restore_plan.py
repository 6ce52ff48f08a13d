"""Whichever object of an archive is lost or damaged, a restore gives the right state or says what is missing (invariant B1).

The one exception is the very end of a timeline's log, which leaves no trace if it is deleted."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from keelfs.admin.backup import source
from keelfs.admin.backup.rehearsal import rehearse
from keelfs.base.forked import silent
from keelfs.metaserver.backup import inventory, retention
from keelfs.metaserver.backup.archive import Archive, ArchiveDamaged, Base, Earlier
from keelfs.metaserver.backup.restore_plan import RecoveryTarget
from keelfs.objects.object_store import ObjectStore
from keelfs.protos import changelog_pb2
from tests.kit.budget import Budget
from tests.kit.stores.memory_store import MemoryStore
from tests.kit.waiting import DEADLINE_S
from tests.unit.metaserver.archived import KEY, Bucket, back_up, files_in, flush

State = tuple[str, int]  # a timeline and an index


class History:
    """Writes a random archive as a series of clusters would.

    `states` maps each time to the true state, and `times` maps each state to the time when it was first reached.
    """

    def __init__(self, seed: int) -> None:
        self.archive = Archive(MemoryStore(), "a" * 16, KEY)
        self.rng = random.Random(seed)
        self.now_ns = self.index = 1
        self.states: dict[int, State] = {}
        self.times: dict[State, int] = {}
        self.backups: list[Earlier] = []
        self.restore()

    def _tick(self) -> None:
        self.now_ns += 10**9
        self.states[self.now_ns] = state = self.timeline, self.index
        self.times.setdefault(state, self.now_ns)

    def begin_timeline(self) -> str:
        return self.archive.add_timeline(1, str(self.now_ns), changelog_pb2.ArchivedTimeline(created_ns=self.now_ns + 1))

    def restore(self) -> None:
        for _ in range(self.rng.choice([1, 1, 2])):  # the first of two never starts
            self.timeline = self.begin_timeline()
        self.index = self.rng.randint(1, self.index)
        self.add_base()
        self.archive.set_writer(1, self.timeline, "leader")

    def add_base(self) -> None:
        self._tick()
        description = changelog_pb2.ArchivedBase(created_ns=self.now_ns)
        self.base: Base = self.archive.add_base(1, self.timeline, self.index, description, [b"state"])

    def change(self) -> None:
        after = self.index
        for _ in range(self.rng.randint(1, 3)):
            self.index += 1
            self._tick()
        self._upload(after, self.index)

    def fail_over(self) -> None:
        """Simulate a failover in which a late upload of the old leader overlaps with its successor's uploads."""
        after = self.index
        self.change()
        self.change()
        self._upload(after, self.rng.randint(after + 1, self.index))

    def _upload(self, after: int, last: int) -> None:
        self.archive.add_segment(self.base, after, changelog_pb2.ArchivedSegment(batches=[{"last": last}]))

    def back_up(self) -> None:
        self.backups.append(Earlier("ab", "20260101T000000Z", self.now_ns, 1, self.timeline, self.index, 1))

    def prune(self) -> None:
        self.backups = [backup for backup in self.backups if self.rng.random() < 0.7]
        self.archive.remove_bases(1, retention.needed_bases(self.archive.bases(1), self.base, self.backups))

    def restored(self, target: RecoveryTarget) -> State | None:
        """Return the state that a restore to `target` would produce, or None if it would fail."""
        with suppress(ArchiveDamaged):
            plan, _ = inventory.dry_run(self.archive, inventory.read_listing(self.archive, target, self.backups), target)
            timeline, index = plan.base.timeline, plan.base.at
            for segment in plan.segments:
                assert (segment.timeline, segment.after <= index < segment.last) == (timeline, True)
                self.archive.require_intact(segment.stored.key)
                while index < segment.last:
                    if (target.backup and index == target.backup.at) or 0 < target.until_ns < self.times[timeline, index + 1]:
                        return timeline, index
                    index += 1
            return None if plan.missing else (timeline, index)
        return None

    def has_trace_of(self, state: State) -> bool:
        """Return whether the name of any object in the archive shows that the log has reached `state`."""
        ends = [(segment.timeline, segment.last) for segment in self.archive.segments(1)]
        ends += [(base.timeline, base.at) for base in self.archive.bases(1)]
        ends += [(backup.timeline, backup.at) for backup in self.backups]
        return any(timeline == state[0] and index >= state[1] for timeline, index in ends)


def each_fault(store: ObjectStore) -> Iterator[tuple[str, bool]]:
    """Damage and then delete each object of the backups in turn. Yields its key, and whether it is deleted."""
    for key in [info.key for info in store.list("_backups/")]:
        intact = bytes(store.get(key))
        store.put(key, [intact[:-1]])
        yield key, False
        store.delete([key])
        yield key, True
        store.put(key, [intact])


def test_no_single_fault_in_a_generated_archive_restores_a_wrong_state(budget: Budget) -> None:
    for seed in budget.seeds():
        history = History(seed)
        steps = [history.change, history.fail_over, history.add_base, history.back_up, history.prune, history.restore]
        for step in history.rng.choices(steps, k=10):
            step()
        if history.rng.random() < 0.3:
            history.begin_timeline()
        expected = {RecoveryTarget(1, backup): (backup.timeline, backup.at) for backup in history.backups}
        expected[RecoveryTarget(1)] = history.timeline, history.index
        assert {target: history.restored(target) for target in expected} == expected
        for time_ns, state in history.rng.choices(list(history.states.items()), k=4):
            expected[target := RecoveryTarget(1, until_ns=time_ns)] = state
            is_kept = any(base.timeline == state[0] and base.created_ns <= time_ns for base in history.archive.bases(1))
            assert history.restored(target) == (state if is_kept else None)
        for key, is_deleted in each_fault(history.archive.store):
            for target, state in expected.items():
                restored = history.restored(target)
                if restored is not None and restored != state:
                    is_lost_end = is_deleted and f"/log/1/{state[0]}/" in key and not history.has_trace_of(state)
                    assert (is_lost_end, restored[0]) == (True, state[0]), (key, target)
                if not target.until_ns and state[0] not in key:
                    assert restored == state, f"{target} does not need {key}"


def test_a_restore_does_not_fall_back_to_an_older_timeline_if_the_only_base_is_lost() -> None:
    history = History(1)
    history.restore()
    store = history.archive.store
    store.delete([info.key for info in store.list("") if f"/bases/{history.base.path}" in info.key])
    assert history.restored(RecoveryTarget(1)) is None


@pytest.mark.full
async def test_no_single_fault_in_a_real_archive_restores_a_wrong_state(bucket: Bucket, tmp_path: Path) -> None:
    async with bucket.served(tmp_path / "lost") as site:
        await bucket.write(await site.peer(), 1)
        await back_up(site)
    await bucket.restore(tmp_path / "data")
    async with bucket.served(tmp_path / "data") as site:
        await bucket.write(peer := await site.peer(), 2)
        await back_up(site)
        await peer.create(b"after the backup")
        await site.server.leader_state.archiver.replace_base(DEADLINE_S)
        await bucket.write(peer, 3)
        await flush(site)
        await back_up(site)
    archive, backups = bucket.archive, bucket.earlier()
    last = backups[-1].timeline, backups[-1].at
    # Drop the log after the last backup, so that the loss of any remaining segment is detectable.
    bucket.store.delete([segment.stored.key for segment in archive.segments(1) if segment[:2] >= last])
    expected = {backup: await bucket.state(backup) for backup in (*backups, None)}
    assert [files_in(state) for state in expected.values()] == [{1}, {1, 2}, {1, 2, 3}, {1, 2, 3}]
    refusals: list[str] = []
    for key, is_deleted in each_fault(bucket.store):
        errors_by_backup = {}
        for backup, state in expected.items():
            try:
                assert await bucket.state(backup) == state, key
            except ArchiveDamaged as damage:
                errors_by_backup[backup.name if backup else "latest"] = str(damage)
        for reason in errors_by_backup.values():
            assert any(text in reason for text in (key, "has a gap", "has no state")), key
        if is_deleted or "/log/" not in key:  # listing the backups does not read the log
            assert [reason.split()[1] for reason in source.why_unusable(archive, source.backups(archive))] == list(
                errors_by_backup
            ), key
        rehearsal = await asyncio.to_thread(rehearse, archive, 1, None, silent)
        assert rehearsal.errors or not errors_by_backup, key
        assert ("description" in str(rehearsal.warnings)) == ("/volumes/" in key and not is_deleted), key
        refusals += errors_by_backup
    assert len(set(refusals)) == len(expected)
