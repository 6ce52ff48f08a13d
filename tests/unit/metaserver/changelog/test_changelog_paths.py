"""The path in a change record is the one at that time, whatever has happened to the directories since."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keelfs.core import entry as ops
from keelfs.core import reads
from keelfs.metaserver.admin.change_descriptions import ChangeFilter, Describer
from keelfs.metaserver.changelog.block import START, Point
from keelfs.metaserver.changelog.log import Changelog
from keelfs.metaserver.changelog.paths import PastPaths
from keelfs.metaserver.replica.applier import Applier
from keelfs.protos import meta_pb2, raft_pb2
from tests.kit.servers.faulty_disk import FaultyDisk

HOUSEKEEPING = {
    "allocate_ids",
    "finish_deletes",
    "note_reads",
    "reap",
    "set_claims",
    "settle",
    "expire_receipts",
    "recharge",
    "change_classes",
    "set_lock",
    "cancel_lock",
    "note_mirror",
    "note_rehearsal",
    "leave_volume",
    "receive_volume",
    "raise_numbers",
    "repack",
    "skip_numbers",
}
NAMES = st.sampled_from([b"a", b"b", b"c"])


class Told:
    """A state with a changelog, changed op by op; `paths` is where each op was, at that time."""

    def __init__(self) -> None:
        from tests.kit.state_in_memory import MemoryStore

        self.store = MemoryStore()
        self.disk = FaultyDisk()
        self.log = Changelog(self.disk, "/changelog", bytes_max=1 << 20, clock_ns=lambda: 0)
        self.log.open(START, ())
        self.state = Applier(self.store, changelog=self.log)
        self.index = 0
        self.paths: dict[int, tuple[bytes, bytes]] = {}
        self.service("create_volume", raft_pb2.CreateVolume(name="vol", settings_json='{"store":"file:///x"}', mode=0o755))
        self.volume = reads.volume_by_name(self.store, "vol")
        opened = raft_pb2.OpenSession(volume_id=self.volume.id, root=self.volume.root, secret=b"s" * 32, client="host:/mnt")
        self.session = self.service("open_session", opened).first
        self.requests: list[meta_pb2.Request] = []

    def service(self, kind: str, op: Any) -> ops.Result:
        return self._apply([raft_pb2.Item(**{kind: op})])[0]

    def change(self, **op: Any) -> ops.Result:
        return self.together([meta_pb2.Request(**op)])[0]

    def together(self, requests: list[meta_pb2.Request]) -> Sequence[ops.Result]:
        """Apply them in one entry."""
        numbered = enumerate(requests, len(self.requests) + 1)
        self.requests += requests
        return self._apply([raft_pb2.Item(session=self.session, seq=n, client=one.SerializeToString()) for n, one in numbered])

    def _apply(self, items: list[raft_pb2.Item]) -> Sequence[ops.Result]:
        self.index += 1
        payload = raft_pb2.LogEntry(now_ns=self.index, items=items).SerializeToString()
        return self.state.apply(self.index, 1, payload, None)

    def path(self, directory: int) -> bytes:
        [found] = reads.paths(self.store, directory)
        return found.rstrip(b"/")

    def directories(self) -> list[int]:
        """All that have a name, the root first."""
        found = [self.volume.root]
        for one in found:
            page = reads.readdir(self.store, one, 0, 1000, attrs=True)
            found += [entry.dentry.ino for entry in page.entries if entry.inode is not None and entry.inode.is_dir]
        return found

    async def told(self, after: int = 0, **wanted: Any) -> list[Any]:
        describer = Describer(self.store, self.log.history, PastPaths(self.store, self.log.history), ChangeFilter(**wanted))
        found = []
        while (piece := await self.log.read(after)) is not None:
            for record in piece.decode().records:
                found += [change async for change in describer.changes(record)]
            after = piece.last.index
        return found


def step(told: Told, kind: str, one: int, other: int, name: bytes, name2: bytes) -> None:
    """One op somewhere in the tree, with the paths that it is about."""
    directories = told.directories()
    parent, parent2 = directories[one % len(directories)], directories[other % len(directories)]
    path, new_path = told.path(parent) + b"/" + name, b""
    cred = meta_pb2.Cred(uid=7, gid=8, skip_checks=True)
    if kind == "mkdir":
        told.change(mkdir=meta_pb2.MkDir(parent=parent, name=name, mode=0o755, cred=cred))
    elif kind == "create":
        told.change(create=meta_pb2.Create(parent=parent, name=name, mode=0o644, cred=cred))
    elif kind == "rmdir":
        told.change(rmdir=meta_pb2.RmDir(parent=parent, name=name, cred=cred))
    elif kind == "setattr":
        path = told.path(parent) or b"/"
        told.change(setattr=meta_pb2.SetAttr(ino=parent, valid=1, mode=0o755, cred=cred))
    else:
        new_path = told.path(parent2) + b"/" + name2
        flags = 2 if kind == "exchange" else 0
        told.change(rename=meta_pb2.Rename(parent=parent, name=name, parent2=parent2, name2=name2, flags=flags, cred=cred))
    told.paths[told.index] = (path.decode(), new_path.decode())


STEPS = st.lists(
    st.tuples(
        st.sampled_from(["mkdir", "mkdir", "create", "rmdir", "setattr", "rename", "exchange"]),
        st.integers(0, 9),
        st.integers(0, 9),
        NAMES,
        NAMES,
    ),
    min_size=5,
    max_size=40,
)


@pytest.mark.full
@settings(max_examples=40, deadline=None)
@given(steps=STEPS, part=st.floats(0, 1), checkpointed=st.floats(0, 1), restarted=st.booleans())
async def test_paths_are_those_of_then(steps: Any, part: float, checkpointed: float, restarted: bool) -> None:
    told = Told()
    for number, one in enumerate(steps):
        step(told, *one)
        if number == int(checkpointed * len(steps)):
            told.log.freeze()
            told.log.write()
            told.log.written()
    if restarted:  # what is not in the files then, the replay makes again
        told.log.freeze()
        told.log.write()
        told.log = Changelog(told.disk, "/changelog", bytes_max=1 << 20, clock_ns=lambda: 0)
        told.log.open(Point(told.index, told.store.digest), reads.sessions(told.store))
    after = int(part * told.index)
    found = {change.index: change for change in await told.told(after)}
    assert found.keys() == set(range(after + 1, told.index + 1))
    for index, (path, new_path) in told.paths.items():
        if index > after:
            assert (found[index].path, found[index].new_path) == (path, new_path)
            assert (found[index].uid, found[index].gid, found[index].client) == (7, 8, "host:/mnt")


@pytest.mark.full
@settings(max_examples=40, deadline=None)
@given(steps=STEPS)
async def test_paths_do_not_depend_on_which_changes_share_an_entry(steps: Any) -> None:
    apart, joined = Told(), Told()
    for one in steps:
        step(apart, *one)
    start = joined.index
    joined.together(apart.requests)
    assert [(change.path, change.new_path) for change in await joined.told(start)] == list(apart.paths.values())


async def test_a_step_has_the_path_that_the_steps_before_it_have_left() -> None:
    """As after `mv logs old; mkdir logs`, when a program is still working in the old directory."""
    told = Told()
    root, logs = told.volume.root, told.change(mkdir=meta_pb2.MkDir(parent=told.volume.root, name=b"logs")).inode.ino
    start = told.index
    steps = [
        {"create_file": meta_pb2.CreateFile(parent=logs, name=b"before")},
        {"rename": meta_pb2.Rename(parent=root, name=b"logs", parent2=root, name2=b"old")},
        {"mkdir": meta_pb2.MkDir(parent=root, name=b"logs")},
        {"create_file": meta_pb2.CreateFile(parent=logs, name=b"between", chmod=0o600)},
        {"rename": meta_pb2.Rename(parent=root, name=b"old", parent2=root, name2=b"older")},
        {"unlink": meta_pb2.Unlink(parent=logs, name=b"before")},
    ]
    assert not told.change(run=meta_pb2.Run(steps=steps)).errno
    assert [(change.op, change.path) for change in await told.told(start)] == [
        ("create", "/logs/before"),
        ("rename", "/logs"),
        ("mkdir", "/logs"),
        ("create", "/old/between"),
        ("setattr", "/old/between"),
        ("rename", "/old"),
        ("unlink", "/older/before"),
    ]


async def test_a_directory_that_has_left_a_subtree_is_outside_for_the_rest_of_the_entry() -> None:
    told = Told()
    root = told.volume.root
    watched = told.change(mkdir=meta_pb2.MkDir(parent=root, name=b"watched")).inode.ino
    leaving = told.change(mkdir=meta_pb2.MkDir(parent=watched, name=b"leaving")).inode.ino
    start = told.index
    told.together(
        [
            meta_pb2.Request(rename=meta_pb2.Rename(parent=watched, name=b"leaving", parent2=root, name2=b"left")),
            meta_pb2.Request(mkdir=meta_pb2.MkDir(parent=leaving, name=b"secret")),
        ]
    )
    assert [change.op for change in await told.told(start, below=watched)] == ["rename"]


async def test_a_subtree_is_followed_by_its_directory() -> None:
    told = Told()
    root = told.volume.root

    def mkdir(parent: int, name: bytes) -> int:
        made = told.change(mkdir=meta_pb2.MkDir(parent=parent, name=name, mode=0o755))
        assert made.inode is not None
        return made.inode.ino

    mine, other = mkdir(root, b"mine"), mkdir(root, b"other")
    below = mkdir(mine, b"below")
    start = told.index
    told.change(create=meta_pb2.Create(parent=below, name=b"f", mode=0o644))
    told.change(create=meta_pb2.Create(parent=other, name=b"f", mode=0o644))
    told.change(rename=meta_pb2.Rename(parent=mine, name=b"below", parent2=other, name2=b"gone"))
    told.change(create=meta_pb2.Create(parent=below, name=b"g", mode=0o644))
    told.change(rename=meta_pb2.Rename(parent=root, name=b"mine", parent2=root, name2=b"yours"))
    told.change(create=meta_pb2.Create(parent=mine, name=b"h", mode=0o644))
    found = [(one.op, one.path, one.new_path) for one in await told.told(start, volume=told.volume.id, below=mine)]
    assert found == [
        ("create", "/mine/below/f", ""),
        ("rename", "/mine/below", "/other/gone"),
        ("rename", "/mine", "/yours"),
        ("create", "/yours/h", ""),
    ]


async def test_operations_that_changed_nothing_are_marked() -> None:
    told = Told()
    root = told.volume.root
    create = meta_pb2.Create(parent=root, name=b"f", mode=0o644)
    start = told.index
    told.change(create=create)
    told.requests.pop()  # sent again, under the same seq
    told.change(create=create)
    told.change(rmdir=meta_pb2.RmDir(parent=root, name=b"none"))
    told.change(allocate_ids=meta_pb2.AllocateIds(kind=1, count=5))
    assert [(one.op, one.errno, one.unchanged) for one in await told.told(start)] == [
        ("create", 0, False),
        ("create", 0, True),
        ("rmdir", 2, False),
        ("allocate_ids", 0, False),
    ]
    assert [one.op for one in await told.told(start, done=True)] == ["create"]


async def test_contents_and_secrets_are_never_told() -> None:
    told = Told()
    made = told.change(create=meta_pb2.Create(parent=told.volume.root, name=b"f", mode=0o644)).inode
    assert made is not None
    told.change(setxattr=meta_pb2.SetXattr(ino=made.ino, name=b"user.password", value=b"hunter2"))
    piece = meta_pb2.NewSlice(slice=1, size=7, len=7, data=b"hunter2")
    told.change(commit_slices=meta_pb2.CommitSlices(ino=made.ino, slices=[piece]))
    told.service("close_session", raft_pb2.CloseSession(session=told.session))
    changes = await told.told()
    assert "hunter2" not in str(changes)
    assert "ssss" not in str(changes)
    assert json.loads(changes[3].details_json) == {"name": "user.password"}
    assert {change.client for change in changes[1:]} == {"host:/mnt"}


async def test_a_time_that_takes_two_fields_is_told_as_one() -> None:
    told = Told()
    root = told.volume.root
    for far_ns in (2**62 * 10**9 + 7, -(2**62) * 10**9):
        seconds, fraction = divmod(far_ns, 10**9)
        told.change(setattr=meta_pb2.SetAttr(ino=root, valid=1 << 5, mtime_s=seconds, mtime_ns=fraction))
        assert json.loads((await told.told())[-1].details_json) == {"valid": 1 << 5, "mtime_ns": far_ns}


@pytest.mark.full
@pytest.mark.parametrize("kind", ["client", *(field.name for field in raft_pb2.Item.DESCRIPTOR.oneofs_by_name["op"].fields)])
async def test_every_operation_can_be_described(kind: str) -> None:
    """Also one that is added to the protocol later. `done` hides only housekeeping."""
    told = Told()
    inner = meta_pb2.Request.DESCRIPTOR.oneofs_by_name["op"].fields if kind == "client" else (None,)
    describer, done = (
        Describer(told.store, told.log.history, PastPaths(told.store, told.log.history), wanted)
        for wanted in (ChangeFilter(), ChangeFilter(done=True))
    )
    from keelfs.protos import changelog_pb2

    for field in inner:
        message = meta_pb2.Request() if field else raft_pb2.Item()
        getattr(message, field.name if field else kind).SetInParent()
        item = raft_pb2.Item(client=message.SerializeToString()) if isinstance(message, meta_pb2.Request) else message
        item.session = told.session
        payload = raft_pb2.LogEntry(items=[item]).SerializeToString()
        record = changelog_pb2.Record(index=9, payload=payload, errnos=[0], numbers=[0])
        [change] = [one async for one in describer.changes(record)]
        assert change.op == (field.name.replace("create_file", "create") if field else kind)
        assert [one.op async for one in done.changes(record)] == [change.op] * (change.op not in HOUSEKEEPING)
