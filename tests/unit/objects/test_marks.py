"""Marks: two histories of one volume never both miss each other, and one history never mistakes itself for another."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest

from keelfs.objects import marks, ownership, sharing
from keelfs.objects.layout import ObjectNames
from keelfs.objects.local_dir import LocalDir
from keelfs.objects.marks import Marks, Verdict
from keelfs.objects.object_store import ObjectDenied, ObjectStoreFull
from keelfs.objects.ownership import Owner, OwnerId
from keelfs.objects.purge import purge_volume


class History:
    """A leader whose entries all have one epoch."""

    def __init__(self, store: LocalDir, epoch: int, cluster: str = "c") -> None:
        self.marks = Marks(lambda: nullcontext(store), "vol", OwnerId(cluster, "u"))
        self._epoch = epoch.to_bytes(8)
        self._count = 0

    async def judge(self, positions: Sequence[bytes]) -> Verdict:
        assert len(positions) <= marks.JUDGED_MAX
        unknown = [position for position in positions if not position.endswith(self._epoch)]
        return Verdict(self._count.to_bytes(8) + self._epoch, unknown)

    async def change_and_check(self) -> bool:
        self._count += 1
        return await self.marks.check(self.judge)


@pytest.fixture
def store(tmp_path: Path) -> LocalDir:
    ownership.write(store := LocalDir(tmp_path), "vol", Owner("c", "u"))
    return store


def mark_keys(store: LocalDir) -> list[str]:
    return [info.key for info in store.list("vol/") if sharing.is_mark(info.key)]


def add_marks(store: LocalDir, like: str, counts: range, epoch: int) -> None:
    for count in counts:
        Path(store.url.removeprefix("file://"), f"{like[:-34]}{count:016x}{epoch:016x}_0").touch()


async def test_two_histories_that_check_at_once_do_not_both_pass(store: LocalDir) -> None:
    both_have_listed = asyncio.Barrier(2)

    async def check(history: History) -> bool:
        async def judge(positions: Sequence[bytes]) -> Verdict:
            if not positions:
                await both_have_listed.wait()
            return await history.judge(positions)

        return await history.marks.check(judge)

    assert not all(await asyncio.gather(check(History(store, 1)), check(History(store, 2))))


async def test_both_histories_stop_until_one_is_confirmed(store: LocalDir) -> None:
    first, second = History(store, 1), History(store, 2)
    assert await first.change_and_check()
    for _ in range(4):
        assert not await second.change_and_check()
        assert not await first.change_and_check()
    assert len(mark_keys(store)) == 4
    assert await second.marks.confirm(second.judge)
    assert await second.change_and_check()
    assert not await first.change_and_check()


async def test_a_late_write_neither_raises_an_alarm_nor_hides_the_newest_mark(store: LocalDir) -> None:
    history = History(store, 1)
    await history.change_and_check()
    [oldest] = mark_keys(store)
    for _ in range(3):
        await history.change_and_check()
    current = mark_keys(store)
    store.put(oldest, [b""])
    assert await history.marks.check(history.judge)
    assert mark_keys(store) == current


async def test_the_marks_of_a_former_owner_are_ignored_and_it_writes_no_more(store: LocalDir) -> None:
    former = History(store, 1)
    await former.change_and_check()
    ownership.write(store, "vol", Owner("new", "u"))
    assert await History(store, 2, "new").change_and_check()
    await former.change_and_check()
    assert len(mark_keys(store)) == 2


async def test_a_full_store_stops_only_a_history_that_lacks_a_mark(store: LocalDir, monkeypatch: pytest.MonkeyPatch) -> None:
    history = History(store, 1)
    await history.change_and_check()
    monkeypatch.setattr(store, "put", Mock(side_effect=ObjectStoreFull("full")))
    assert await history.change_and_check()
    assert not await History(store, 2).change_and_check()


async def test_marks_that_cannot_be_removed_stop_nothing(store: LocalDir, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(marks, "JUDGED_MAX", 2)
    monkeypatch.setattr(store, "delete", delete := Mock(side_effect=ObjectDenied("retained")))
    history = History(store, 1)
    for _ in range(7):
        assert await history.change_and_check()
    assert len(mark_keys(store)) == 7
    assert len(delete.call_args.args[0]) == 2


async def test_a_foreign_mark_is_reported_even_if_the_store_refuses_writes(
    store: LocalDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    await History(store, 1).change_and_check()
    monkeypatch.setattr(store, "put", Mock(side_effect=ObjectDenied("denied")))
    assert not await History(store, 2).change_and_check()


async def test_a_foreign_mark_is_found_behind_more_marks_than_the_leader_judges(store: LocalDir) -> None:
    history = History(store, 1)
    await history.change_and_check()
    [key] = mark_keys(store)
    add_marks(store, key, range(marks.JUDGED_MAX), epoch=1)
    add_marks(store, key, range(1000, 1001 + marks.JUDGED_MAX), epoch=2)
    assert not await history.change_and_check()
    await history.marks.confirm(history.judge)
    assert await history.change_and_check()


async def test_marks_keep_no_objects_and_end_with_their_volume(store: LocalDir) -> None:
    history = History(store, 1)
    await history.change_and_check()
    assert ownership.deletable_above(store, "vol", OwnerId("c", "u")) == 0
    purge_volume(store.url, ObjectNames("vol"))
    await history.change_and_check()
    assert not list(store.list(""))
