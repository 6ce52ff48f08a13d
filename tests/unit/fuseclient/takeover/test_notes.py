"""The notes about junctions and failed writes, as a successor finds them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import pytest

from keelfs.base.errors import FsError
from keelfs.base.number_set import NumberSet
from keelfs.base.tasks import result_of
from keelfs.client.attr import Attr
from keelfs.client.junctions.routing import Junctions
from keelfs.client.junctions.volumes import AttachedVolume, AttachedVolumes, Junction
from keelfs.client.operations import Caller
from keelfs.fuseclient.kernel.nodes import NodeTable
from keelfs.fuseclient.takeover import kinds
from keelfs.fuseclient.takeover.records import RECORDS_FILE, TakeoverRecords, open_records
from keelfs.fuseclient.takeover.tree import RecordedTree
from keelfs.fuseclient.takeover.volume import RecordedVolume
from keelfs.protos.attr_layout import ATTR, ATTR_BYTES

Reopen = Callable[[], TakeoverRecords]


@pytest.fixture
def reopen(tmp_path: Path) -> Iterator[Reopen]:
    """Each call returns the records of the next worker."""

    def records() -> TakeoverRecords:
        opened = open_records(tmp_path, continues=True)
        stack.callback(opened.slots.close)
        return opened

    open_records(tmp_path, continues=False).slots.close()
    with ExitStack() as stack:
        yield records


@pytest.mark.parametrize(
    ("name", "value"),
    [
        (kinds.JUNCTION_NOTE, b"a"),
        (kinds.JUNCTION_NOTE, b"a/b/short"),
        (kinds.HOMES_NOTE + b"\xff" * 9, bytes(128)),
        (kinds.HOMES_NOTE + b"v" * 9, b"x" * 129),
        (kinds.URL_NOTE, b"\xff/"),
        (kinds.LOSS_NOTE, b"x"),
    ],
    ids=["junction", "attributes", "home", "bitmap", "url", "loss"],
)
def test_a_malformed_takeover_note_is_recorded_as_a_loss_of_changes(reopen: Reopen, name: bytes, value: bytes) -> None:
    assert reopen().top.changes.loss_slot is None
    reopen().notes.set(name, value)
    assert reopen().top.changes.loss_slot is not None


async def test_the_guard_against_truncation_after_a_failed_write_survives_a_takeover(reopen: Reopen) -> None:
    reopen().truncations().write_failed(2, 7)
    await reopen().truncations().check(2, 8, pid=0)
    with pytest.raises(FsError):
        await reopen().truncations().check(2, 7, pid=0)
    with pytest.raises(FsError):  # the worker has died before it could send the refusal
        await reopen().truncations().check(2, 7, pid=0)
    reopen().truncations().forget(2, 7)
    await reopen().truncations().check(2, 7, pid=0)


def tree_of(records: TakeoverRecords) -> RecordedTree:
    return RecordedTree(records, RecordedVolume(records.top, continues=True), is_proven=True)


def attr_of(ino: int, parent: int = 0) -> Attr:
    return Attr(ATTR.pack(*Attr(bytes(ATTR_BYTES)).fields._replace(ino=ino, parent=parent)))


async def test_the_parent_of_a_nested_junction_is_found_in_a_closed_volume(
    reopen: Reopen, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(RecordedTree, "begin_serving", MagicMock())
    tree, outer = tree_of(reopen()), AttachedVolume("outer")
    outer.junction = Junction(attr_of(5), AttachedVolume("top"), outer)
    tree.junction(5, outer.junction)
    tree.junction(101, Junction(attr_of(101, parent=100), outer))
    top, client = MagicMock(), MagicMock(has_ended=False, close=AsyncMock())
    top.meta.url.volume, client.files.root, client.files.check_lease = "top", 100, lambda: None
    top.operations.attributes.getattr = client.operations.attributes.getattr = lambda ino, _: attr_of(ino)
    junctions = Junctions(AttachedVolumes(top, AsyncMock(return_value=client), tree_of(reopen())))
    parent = await result_of(junctions.names.lookup(101, b"..", Caller(0, 0, 0)))
    await junctions.volumes.close()
    assert parent == attr_of(5)


def test_the_recorded_inode_to_volume_map_is_bounded_and_keeps_inodes_in_use(
    reopen: Reopen, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("keelfs.fuseclient.takeover.tree.HOMES_MAX", 16)
    opened, referenced, shown_again, *others = inodes = range(1024, 100 * 1024, 1024)
    tree = tree_of(reopen())
    tree.of_volume("v").records.opened(opened, 1, 1)
    tree.referenced = nodes = NodeTable(1)
    nodes.add(referenced)
    first = AttachedVolumes(MagicMock(), AsyncMock(), tree)
    for ino in (*inodes, shown_again):
        first.homes.add(ino, first.named("v"))
    assert all(first.homes.of(ino).name == "v" for ino in inodes)
    second = AttachedVolumes(MagicMock(), AsyncMock(), tree_of(reopen()))
    remembered = {ino for ino in inodes if second.homes.of(ino).name == "v"}
    assert len(remembered) <= 16
    assert remembered >= {opened, referenced, shown_again, others[-1]}


@pytest.mark.parametrize("lost", ["records", "session"])
async def test_lost_changes_are_reported_exactly_once_even_after_a_second_worker_crash(
    reopen: Reopen, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lost: str
) -> None:
    monkeypatch.setattr(RecordedVolume, "begin_serving", MagicMock())
    reopen().add("v").changes.note_loss()
    if lost == "records":
        (tmp_path / RECORDS_FILE).unlink()
    await tree_of(reopen()).of_volume("v").close()
    tree = tree_of(reopen())
    assert tree.unsaved() == ([] if lost == "records" else ["v"])
    changes = tree.of_volume("v").records.changes
    assert changes.loss_slot is not None
    tree.begin_serving("v")
    changes.loss_reported()
    assert tree_of(reopen()).of_volume("v").records.changes.loss_slot is None


def test_the_set_of_cached_inodes_survives_takeovers_until_its_volume_closes(reopen: Reopen) -> None:
    first, second = NumberSet(), NumberSet()
    reopen().add("a").cached.attach(first)
    for ino in (5, 6, 5000, 1 << 60):
        first.add(ino)
    first.discard_all([6, 5000])
    (records := reopen()).attached["a"].cached.attach(second)
    assert list(second) == [5, 1 << 60]
    records.remove("a")
    second.add(7)
    assert reopen().top.changes.loss_slot is None  # a record without a volume would count as damage
