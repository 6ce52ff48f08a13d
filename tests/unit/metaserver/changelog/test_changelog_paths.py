"""A change record has the path from the time of the change, however the directories have changed since."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keelfs.core import entry as ops
from keelfs.core import reads
from keelfs.core.snapshots.catalog import Scope
from keelfs.metaserver.admin.change_descriptions import ChangeFilter, Describer
from keelfs.metaserver.changelog.block import START, Point
from keelfs.metaserver.changelog.log import Changelog
from keelfs.metaserver.changelog.parts import Undescribed
from keelfs.metaserver.changelog.path_history import Moment
from keelfs.metaserver.changelog.paths import PastPaths
from keelfs.metaserver.replica.applier import Applier
from keelfs.protos import dump_pb2, meta_pb2, raft_pb2
from tests.kit.servers.faulty_disk import FaultyDisk

HOUSEKEEPING = {
    "allocate_ids",
    "finish_deletes",
    "note_reads",
    "reap",
    "set_claims",
    "note_session",
    "note_lost_changes",
    "trim_lost_changes",
    "settle",
    "expire_receipts",
    "recharge",
    "count_removed",
    "note_tenant",
    "record_ways",
    "change_classes",
    "set_lock",
    "cancel_lock",
    "note_mirror",
    "note_rehearsal",
    "note_lag",
    "leave_volume",
    "receive_volume",
    "raise_numbers",
    "repack",
    "skip_numbers",
}
NAMES = st.sampled_from([b"a", b"b", b"c"])


class LoggedState:
    """A state with a changelog. `paths` maps each index to its operation's path and new path at that time."""

    def __init__(self) -> None:
        from tests.kit.state_in_memory import MemoryStore

        self.store = MemoryStore()
        self.disk = FaultyDisk()
        self.log = Changelog(self.disk, "/changelog", bytes_max=1 << 20, clock_ns=lambda: 0)
        self.log.open(START, ())
        self.state = Applier(self.store, changelog=self.log)
        self.index = 0
        self.paths: dict[int, tuple[bytes, bytes]] = {}
        self.apply_service_op(
            "create_volume", raft_pb2.CreateVolume(name="vol", settings_json='{"store":"file:///x"}', mode=0o755)
        )
        self.volume = reads.volume_by_name(self.store, "vol")
        open_session = raft_pb2.OpenSession(
            volume_id=self.volume.id, root=self.volume.root, secret=b"s" * 32, client="host:/mnt"
        )
        self.session = self.apply_service_op("open_session", open_session).first
        self.requests: list[meta_pb2.Request] = []

    def apply_service_op(self, kind: str, op: Any) -> ops.Result:
        return self._apply([raft_pb2.Item(**{kind: op})])[0]

    def change(self, **op: Any) -> ops.Result:
        return self.apply_batch([meta_pb2.Request(**op)])[0]

    def apply_batch(self, requests: list[meta_pb2.Request]) -> Sequence[ops.Result]:
        """Apply `requests` as one log entry."""
        numbered = enumerate(requests, len(self.requests) + 1)
        self.requests += requests
        return self._apply(
            [raft_pb2.Item(session=self.session, seq=n, client=request.SerializeToString()) for n, request in numbered]
        )

    def _apply(self, items: list[raft_pb2.Item]) -> Sequence[ops.Result]:
        self.index += 1
        payload = raft_pb2.LogEntry(now_ns=self.index, items=items, is_replayable=True).SerializeToString()
        return self.state.apply(self.index, 1, payload, None)

    def path(self, directory: int) -> bytes:
        [path] = reads.paths(self.store, directory)
        return path.rstrip(b"/")

    def directories(self) -> list[int]:
        """Return the inode numbers of all reachable directories, the root first."""
        inodes = [self.volume.root]
        for directory in inodes:
            page = reads.readdir(self.store, directory, 0, 1000, attrs=True)
            inodes += [entry.dentry.ino for entry in page.entries if entry.inode is not None and entry.inode.is_dir]
        return inodes

    async def read_changes(self, after: int = 0, **filters: Any) -> list[Any]:
        describer = Describer(self.store, self.log.history, PastPaths(self.store, self.log.history), ChangeFilter(**filters))
        changes = []
        while (piece := await self.log.read(after)) is not None:
            for record in piece.decode().records:
                changes += [change async for change in describer.changes(record)]
            after = piece.last.index
        return changes


def step(state: LoggedState, kind: str, parent_index: int, parent2_index: int, name: bytes, name2: bytes) -> None:
    """Apply one operation somewhere in the tree, and record its expected paths in `state.paths`."""
    directories = state.directories()
    parent, parent2 = directories[parent_index % len(directories)], directories[parent2_index % len(directories)]
    path, new_path = state.path(parent) + b"/" + name, b""
    cred = meta_pb2.Cred(uid=7, gid=8, skip_checks=True)
    if kind == "mkdir":
        state.change(mkdir=meta_pb2.MkDir(parent=parent, name=name, mode=0o755, cred=cred))
    elif kind == "create":
        state.change(create=meta_pb2.Create(parent=parent, name=name, mode=0o644, cred=cred))
    elif kind == "rmdir":
        state.change(rmdir=meta_pb2.RmDir(parent=parent, name=name, cred=cred))
    elif kind == "setattr":
        path = state.path(parent) or b"/"
        state.change(setattr=meta_pb2.SetAttr(ino=parent, valid=1, mode=0o755, cred=cred))
    else:
        new_path = state.path(parent2) + b"/" + name2
        flags = 2 if kind == "exchange" else 0
        state.change(rename=meta_pb2.Rename(parent=parent, name=name, parent2=parent2, name2=name2, flags=flags, cred=cred))
    state.paths[state.index] = (path.decode(), new_path.decode())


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
async def test_a_change_shows_the_paths_from_the_time_it_was_applied(
    steps: Any, part: float, checkpointed: float, restarted: bool
) -> None:
    state = LoggedState()
    for number, step_args in enumerate(steps):
        step(state, *step_args)
        if number == int(checkpointed * len(steps)):
            state.log.freeze()
            state.log.write()
            state.log.written()
    if restarted:  # a real restart would replay the records that are not in the files
        state.log.freeze()
        state.log.write()
        state.log = Changelog(state.disk, "/changelog", bytes_max=1 << 20, clock_ns=lambda: 0)
        state.log.open(Point(state.index, state.store.digest), reads.sessions(state.store))
    after = int(part * state.index)
    changes = {change.index: change for change in await state.read_changes(after)}
    assert changes.keys() == set(range(after + 1, state.index + 1))
    for index, (path, new_path) in state.paths.items():
        if index > after:
            assert (changes[index].path, changes[index].new_path) == (path, new_path)
            assert (changes[index].uid, changes[index].gid, changes[index].client) == (7, 8, "host:/mnt")


@pytest.mark.full
@settings(max_examples=40, deadline=None)
@given(steps=STEPS)
async def test_paths_do_not_depend_on_which_changes_share_an_entry(steps: Any) -> None:
    apart, joined = LoggedState(), LoggedState()
    for step_args in steps:
        step(apart, *step_args)
    start = joined.index
    joined.apply_batch(apart.requests)
    assert [(change.path, change.new_path) for change in await joined.read_changes(start)] == list(apart.paths.values())


async def test_changelog_paths_reflect_earlier_renames_in_the_same_run() -> None:
    """This happens after `mv logs old; mkdir logs`, if a program is still working in the old directory."""
    state = LoggedState()
    root, logs = state.volume.root, state.change(mkdir=meta_pb2.MkDir(parent=state.volume.root, name=b"logs")).inode.ino
    start = state.index
    steps = [
        {"create_file": meta_pb2.CreateFile(parent=logs, name=b"before")},
        {"rename": meta_pb2.Rename(parent=root, name=b"logs", parent2=root, name2=b"old")},
        {"mkdir": meta_pb2.MkDir(parent=root, name=b"logs")},
        {"create_file": meta_pb2.CreateFile(parent=logs, name=b"between", chmod=0o600)},
        {"rename": meta_pb2.Rename(parent=root, name=b"old", parent2=root, name2=b"older")},
        {"unlink": meta_pb2.Unlink(parent=logs, name=b"before")},
    ]
    assert not state.change(run=meta_pb2.Run(steps=steps)).errno
    assert [(change.op, change.path) for change in await state.read_changes(start)] == [
        ("create", "/logs/before"),
        ("rename", "/logs"),
        ("mkdir", "/logs"),
        ("create", "/old/between"),
        ("setattr", "/old/between"),
        ("rename", "/old"),
        ("unlink", "/older/before"),
    ]


async def test_a_subtree_filter_excludes_a_directory_moved_out_earlier_in_the_entry() -> None:
    state = LoggedState()
    root = state.volume.root
    watched = state.change(mkdir=meta_pb2.MkDir(parent=root, name=b"watched")).inode.ino
    leaving = state.change(mkdir=meta_pb2.MkDir(parent=watched, name=b"leaving")).inode.ino
    start = state.index
    state.apply_batch(
        [
            meta_pb2.Request(rename=meta_pb2.Rename(parent=watched, name=b"leaving", parent2=root, name2=b"left")),
            meta_pb2.Request(mkdir=meta_pb2.MkDir(parent=leaving, name=b"secret")),
        ]
    )
    assert [change.op for change in await state.read_changes(start, below=watched)] == ["rename"]


async def test_a_subtree_filter_follows_its_directory_through_renames() -> None:
    state = LoggedState()
    root = state.volume.root

    def mkdir(parent: int, name: bytes) -> int:
        outcome = state.change(mkdir=meta_pb2.MkDir(parent=parent, name=name, mode=0o755))
        assert outcome.inode is not None
        return outcome.inode.ino

    watched, other = mkdir(root, b"mine"), mkdir(root, b"other")
    child = mkdir(watched, b"below")
    start = state.index
    state.change(create=meta_pb2.Create(parent=child, name=b"f", mode=0o644))
    state.change(create=meta_pb2.Create(parent=other, name=b"f", mode=0o644))
    state.change(rename=meta_pb2.Rename(parent=watched, name=b"below", parent2=other, name2=b"gone"))
    state.change(create=meta_pb2.Create(parent=child, name=b"g", mode=0o644))
    state.change(rename=meta_pb2.Rename(parent=root, name=b"mine", parent2=root, name2=b"yours"))
    state.change(create=meta_pb2.Create(parent=watched, name=b"h", mode=0o644))
    changes = [
        (change.op, change.path, change.new_path)
        for change in await state.read_changes(start, volume=state.volume.id, below=watched)
    ]
    assert changes == [
        ("create", "/mine/below/f", ""),
        ("rename", "/mine/below", "/other/gone"),
        ("rename", "/mine", "/yours"),
        ("create", "/yours/h", ""),
    ]


async def test_operations_that_changed_nothing_are_marked() -> None:
    state = LoggedState()
    root = state.volume.root
    create = meta_pb2.Create(parent=root, name=b"f", mode=0o644)
    start = state.index
    state.change(create=create)
    state.requests.pop()  # sent again, under the same seq
    state.change(create=create)
    state.change(rmdir=meta_pb2.RmDir(parent=root, name=b"none"))
    state.change(allocate_ids=meta_pb2.AllocateIds(kind=1, count=5))
    assert [(change.op, change.errno, change.unchanged) for change in await state.read_changes(start)] == [
        ("create", 0, False),
        ("create", 0, True),
        ("rmdir", 2, False),
        ("allocate_ids", 0, False),
    ]
    assert [change.op for change in await state.read_changes(start, effective_only=True)] == ["create"]


async def test_reported_changelog_changes_include_no_file_contents_or_secrets() -> None:
    state = LoggedState()
    inode = state.change(create=meta_pb2.Create(parent=state.volume.root, name=b"f", mode=0o644)).inode
    assert inode is not None
    state.change(setxattr=meta_pb2.SetXattr(ino=inode.ino, name=b"user.password", value=b"hunter2"))
    piece = meta_pb2.NewSlice(slice=1, size=7, len=7, data=b"hunter2")
    state.change(commit_slices=meta_pb2.CommitSlices(ino=inode.ino, slices=[piece]))
    state.apply_service_op("close_session", raft_pb2.CloseSession(session=state.session))
    changes = await state.read_changes()
    assert "hunter2" not in str(changes)
    assert "ssss" not in str(changes)
    assert json.loads(changes[3].details_json) == {"name": "user.password"}
    assert {change.client for change in changes[1:]} == {"host:/mnt"}


async def test_a_load_does_not_report_the_contents_of_its_files() -> None:
    state = LoggedState()
    batch = dump_pb2.Batch(nodes=[dump_pb2.Node(inline=[{"slice": 1, "data": b"hunter2"}])])
    state.apply_service_op("load_nodes", raft_pb2.LoadNodes(volume_id=1, batch=3, nodes=batch.SerializeToString()))
    assert json.loads((await state.read_changes())[-1].details_json) == {"batch": 3}


async def test_snapshots_and_schedules_are_changes_unless_they_are_resent_or_hidden() -> None:
    state = LoggedState()
    start, root = state.index, state.volume.root
    for _ in range(2):
        state.requests.clear()  # the same seq
        state.change(create_snapshot=meta_pb2.CreateSnapshot(ino=root, name=b"s"))
    state.change(schedule_snapshots=meta_pb2.ScheduleSnapshots(ino=root, daily=1))
    hidden = meta_pb2.Request(create_snapshot=meta_pb2.CreateSnapshot(ino=root, name=b"t", scope=Scope.TASK))
    assert not state._apply([raft_pb2.Item(client=hidden.SerializeToString())])[0].errno
    changes = await state.read_changes(start, effective_only=True)
    assert [(change.op, change.path) for change in changes] == [("create_snapshot", "/"), ("schedule_snapshots", "/")]


async def test_seconds_and_nanoseconds_are_reported_as_one_timestamp() -> None:
    state = LoggedState()
    root = state.volume.root
    for far_ns in (2**62 * 10**9 + 7, -(2**62) * 10**9):
        seconds, fraction = divmod(far_ns, 10**9)
        state.change(setattr=meta_pb2.SetAttr(ino=root, valid=1 << 5, mtime_s=seconds, mtime_ns=fraction))
        assert json.loads((await state.read_changes())[-1].details_json) == {"valid": 1 << 5, "mtime_ns": far_ns}


@pytest.mark.full
@pytest.mark.parametrize("kind", ["client", *(field.name for field in raft_pb2.Item.DESCRIPTOR.oneofs_by_name["op"].fields)])
async def test_every_operation_can_be_described(kind: str) -> None:
    """This also covers operations added to the protocol later. The filter `done` hides only housekeeping operations."""
    state = LoggedState()
    inner = meta_pb2.Request.DESCRIPTOR.oneofs_by_name["op"].fields if kind == "client" else (None,)
    describer, filtered_describer = (
        Describer(state.store, state.log.history, PastPaths(state.store, state.log.history), change_filter)
        for change_filter in (ChangeFilter(), ChangeFilter(effective_only=True))
    )
    from keelfs.protos import changelog_pb2

    for field in inner:
        message = meta_pb2.Request() if field else raft_pb2.Item()
        getattr(message, field.name if field else kind).SetInParent()
        item = raft_pb2.Item(client=message.SerializeToString()) if isinstance(message, meta_pb2.Request) else message
        item.session = state.session
        payload = raft_pb2.LogEntry(items=[item]).SerializeToString()
        record = changelog_pb2.Record(index=9, payload=payload, errnos=[0], numbers=[0])
        if kind == "mirror_record":  # without the results of the source's entry
            with pytest.raises(Undescribed):
                await anext(describer.changes(record))
            continue
        [change] = [event async for event in describer.changes(record)]
        assert change.op == (field.name.replace("create_file", "create") if field else kind)
        assert [event.op async for event in filtered_describer.changes(record)] == [change.op] * (change.op not in HOUSEKEEPING)


@pytest.mark.full
@settings(max_examples=40, deadline=None)
@given(steps=STEPS)
async def test_a_tree_can_be_rebuilt_from_the_changes_alone(steps: Any) -> None:
    state = LoggedState()
    for step_args in steps:
        step(state, *step_args)
    tree: dict[str, tuple[int, bool]] = {}

    def take(top: str) -> dict[str, tuple[int, bool]]:
        return {path.removeprefix(top): tree.pop(path) for path in list(tree) if f"{path}/".startswith(f"{top}/")}

    for change in await state.read_changes(volume=state.volume.id, effective_only=True):
        assert not change.rescan
        if change.op in ("create", "mkdir"):
            tree[change.path] = change.inode, change.op == "mkdir"
        elif change.op == "rmdir":
            take(change.path)
        elif change.op == "rename":
            moved, replaced = take(change.path), take(change.new_path)
            tree |= {change.new_path + rest: found for rest, found in moved.items()}
            if json.loads(change.details_json).get("flags") == ops.RENAME_EXCHANGE:
                tree |= {change.path + rest: found for rest, found in replaced.items()}
    assert tree == {
        (state.path(directory) + b"/" + entry.name).decode(): (entry.inode.ino, entry.inode.is_dir)
        for directory in state.directories()
        for entry in reads.readdir(state.store, directory, 0, 1000, attrs=True).entries
        if entry.inode is not None
    }


def test_the_former_permissions_of_a_directory_outlast_a_restart() -> None:
    state = LoggedState()
    root, first = state.volume.root, state.index + 1
    for mode in (0o700, 0o711):
        state.change(setattr=meta_pb2.SetAttr(ino=root, valid=ops.SetAttrValid.MODE, mode=mode))
    state.log.freeze()
    state.log.write()
    restarted = Changelog(state.disk, "/changelog", bytes_max=1 << 20)
    restarted.open(state.log.last, ())
    formers = [restarted.history.former_permissions(root, Moment(first + later)) for later in range(3)]
    assert [former and former.mode for former in formers] == [0o755, 0o700, None]
