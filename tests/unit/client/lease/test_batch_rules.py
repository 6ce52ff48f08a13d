"""Which changes a batch accepts, and which calls must wait for it. No service is needed."""

from __future__ import annotations

from typing import Any, Final
from unittest import mock

import pytest

from keelfs.client.lease import batch, batcher, local_reads
from keelfs.client.operations import FATTR_MODE, FATTR_SIZE
from keelfs.core.tree.inode_creation import new_inode
from keelfs.protos import meta_pb2 as pb

ATTR: Final = local_reads.attr_of(new_inode(1, 0o100644, 0, 0, 1, 1, 0, 1))


def create(ino: int, **fields: Any) -> tuple[pb.Request, str, bytes]:
    return pb.Request(create=pb.Create(ino=ino, **fields)), "create", ATTR


def commit(ino: int, *, spills: bool = False, **fields: Any) -> tuple[pb.Request, str, bytes]:
    piece = pb.NewSlice(slice=ino, size=2, len=2, data=b"xy", **fields)
    return pb.Request(commit_slices=pb.CommitSlices(ino=ino, slices=[piece], spills=spills)), "commit_slices", ATTR


def change(**fields: Any) -> tuple[pb.Request, str, bytes]:
    return pb.Request(setattr=pb.SetAttr(ino=1, **fields)), "setattr", ATTR


def test_a_batch_refuses_changes_that_a_batch_request_cannot_encode() -> None:
    open_batch = batch.Batch(1, 0.0)
    assert open_batch.take(*create(1))
    for unsupported in (
        create(2, mode=0o4755),
        create(2, cred={"groups": [2**31] * 20_000}),
        (pb.Request(rename=pb.Rename(parent=1, parent2=2)), "rename", ATTR),
        (pb.Request(link=pb.Link()), "link", ATTR),
        (pb.Request(fallocate=pb.Fallocate(ino=1, length=9)), "fallocate", ATTR),
        (pb.Request(fallocate=pb.Fallocate(ino=1, mode=1, offset=1, length=9)), "fallocate", ATTR),
        commit(1, pos=1),
        commit(1, chunk=1),
        change(valid=FATTR_SIZE, size=1),
        change(valid=FATTR_MODE, mode=0o2755),
        change(valid=FATTR_MODE, cred={"uid": 7}),
    ):
        assert not open_batch.take(*unsupported), unsupported[0]
    assert [open_batch.take(*arguments) for arguments in (create(2), change(valid=FATTR_MODE), commit(1), commit(1))] == [
        True,
        True,
        True,
        False,
    ]


@pytest.mark.parametrize("filling", [commit(1), (pb.Request(fallocate={"ino": 1, "mode": 1, "length": 9}), "fallocate", ATTR)])
def test_a_batch_merges_a_truncation_only_if_it_cuts_nothing(filling: tuple[pb.Request, str, bytes]) -> None:
    open_batch, truncation = batch.Batch(1, 0.0), change(valid=FATTR_SIZE)
    assert [open_batch.take(*step) for step in (create(1), truncation, filling, truncation)] == [True, True, True, False]


def test_a_batch_does_not_merge_changes_into_a_file_after_its_rename() -> None:
    """The rename would then come last, and set the ctime back."""
    open_batch = batch.Batch(1, 0.0)
    assert open_batch.take(*create(1))
    assert open_batch.take(pb.Request(rename=pb.Rename(), expected_inodes=[1]), "rename", ATTR)
    assert not open_batch.take(*commit(1))
    assert not open_batch.take(*change(valid=FATTR_MODE))


def test_a_batch_with_too_much_spilled_data_is_sent_as_single_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    open_batch = batch.Batch(1, 0.0)
    assert open_batch.take(*create(1))
    assert open_batch.take(*commit(1, spills=True))
    assert open_batch.request() is not None
    monkeypatch.setattr(batch, "INLINE_MAX", 1)
    assert open_batch.request() is None


async def test_new_creates_wait_for_a_commit_that_missed_the_batch_of_its_create() -> None:
    journal_batcher = batcher.Batcher(mock.Mock(), reached := mock.Mock(), mock.Mock())
    journal_batcher.add(*create(1), 1, True)
    journal_batcher.seal()
    journal_batcher.add(*create(2), 2, True)
    assert journal_batcher.add(*commit(1), 3, True) is None
    assert journal_batcher.before_create() is reached.return_value
    reached.assert_called_once_with(3)


async def test_no_batch_begins_during_a_replay() -> None:
    assert batcher.Batcher(mock.Mock(), mock.Mock(), mock.Mock()).add(*create(1), 1, False) is None


async def test_an_overdue_batch_is_sealed_when_its_last_open_file_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batcher, "GROW_S", 0)
    journal_batcher = batcher.Batcher(mock.Mock(), mock.Mock(), mock.Mock())
    assert journal_batcher.add(*create(1), 1, True) is not None
    assert journal_batcher.before_name_change([1]) is None  # the rename of an open file does not wait for its close
    journal_batcher.released(1)
    assert journal_batcher.batch is None
