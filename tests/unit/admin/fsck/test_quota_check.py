"""`keelfs quota check` reports exactly the accounts that are wrong."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from keelfs.admin.fsck.quota_check import recount
from keelfs.core import codec, keys
from keelfs.core import entry as ops
from keelfs.core.entry import ROOT
from keelfs.metaserver.store import state_stream
from keelfs.protos.admin_pb2 import ImagePiece
from keelfs.raft.image.file import ImageHeader, write
from keelfs.raft.log.disk import RealDisk
from keelfs.raft.membership import Member, initial
from tests.kit.core.core_world import World

UUID = "00000000-0000-0000-0000-000000000001"


class Node:
    """A fake AdminClient with the calls that the check needs."""

    def __init__(self, world: World, path: Path) -> None:
        header = ImageHeader(UUID, world.index, 1, initial(Member("n1", UUID, "h:3", "h:1", "h:2")), bytes(16), "test", 0)
        write(RealDisk(), str(path), header, state_stream.encode(iter(sorted(world.txn.data.items()))))
        self._data = path.read_bytes()

    def each_group(self) -> dict[int, Node]:
        return {1: self}

    def save_image(self) -> Iterator[ImagePiece]:
        yield ImagePiece(index=1, size=len(self._data), data=self._data)


@pytest.fixture
def world() -> World:
    world = World()
    folder = world.do(ops.MkDir(world.root, b"d", 0o755, 0, ROOT)).inode
    assert folder is not None
    world.do(ops.Create(folder.ino, b"f", 0o644, 0, True, ROOT))
    return world


def test_correct_accounts_pass_the_check(world: World, tmp_path: Path) -> None:
    report = recount(Node(world, tmp_path / "s"))  # type: ignore[arg-type]
    assert report.describe() == {"index": world.index, "accounts": 5, "wrong": []}


@pytest.mark.parametrize("account_kind", ["directory", "user 0", "volume"])
def test_the_quota_check_reports_an_account_with_wrong_usage(world: World, tmp_path: Path, account_kind: str) -> None:
    if account_kind == "volume":
        key = keys.ledger(world.volume)
        ledger = codec.decode_ledger(world.txn.data[key])
        world.txn.data[key] = codec.encode_ledger(ledger._replace(usage=ledger.usage._replace(bytes=4096)))
    else:
        key = keys.tree(world.root) if account_kind == "directory" else keys.owner(world.volume, keys.USER, 0)
        account = codec.decode_account(world.txn.data[key])
        world.txn.data[key] = codec.encode_account(account._replace(files=account.files + 1))
    report = recount(Node(world, tmp_path / "s"))  # type: ignore[arg-type]
    assert len(report.wrong) == 1
    assert account_kind in report.wrong[0]
