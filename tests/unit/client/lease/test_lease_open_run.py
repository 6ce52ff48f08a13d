"""A leaseholder's open run, and its fast path for a file's first commit, give the same results as single operations."""

from __future__ import annotations

import random
from collections import Counter
from typing import Final

import pytest

from keelfs.client.lease.local_state import LocalState
from keelfs.core import codec, keys
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.tree import inode_creation
from keelfs.core.tree.inode_creation import new_inode
from keelfs.protocol.wire import accept
from keelfs.protos import meta_pb2 as pb
from tests.kit import acl_text
from tests.kit.budget import Budget

TOP: Final = 2
ROOT: Final = pb.Cred(skip_checks=True)
USERS: Final = (pb.Cred(uid=7, gid=8, skip_checks=True), pb.Cred(uid=7, gid=8), pb.Cred(uid=7, gid=8, groups=[0]))
MODES: Final = (0o777, 0o700, 0o2777, 0o6755, 0o2644, 0o1600)
ACLS: Final = ("u::rwx,g::r-x,o::---", "u::rwx,u:7:rwx,g::r--,m::rwx,o::---", "-")
CAPABILITY: Final = b"\0\0\0\2" + bytes(16)


def leased() -> LocalState:
    state, top = LocalState(), new_inode(TOP, 0o40777, 0, 0, 1, 1, 0, 1)
    state.load(pb.Lease(ino=TOP, keys=[keys.inode(TOP)], values=[codec.encode_inode(top)]), 4096, acl=True)
    return state


def test_a_local_create_encodes_no_inode(monkeypatch: pytest.MonkeyPatch) -> None:
    state = leased()
    monkeypatch.setattr(codec, "encode_inode", lambda inode: pytest.fail(f"inode {inode.ino} was encoded"))
    state.apply(accept(pb.Request(create=pb.Create(parent=TOP, name=b"a", ino=10, mode=0o644)), "create"), 10)
    assert state.store.inode(10).parent == TOP


def random_change(rng: random.Random, state: LocalState, number: int) -> pb.Request:
    """Return a random change, usually similar to the previous one so that templates are reused.

    `number` is an unused inode or slice number, and also the current time.
    """

    def mostly(usual: object, *others: object) -> object:
        return usual if rng.random() < 0.9 else rng.choice(others)

    parent = rng.choice(list(state.directories)[-2:])
    ino = mostly(max(state.inodes), *state.inodes)
    either = rng.choice((ino, parent))
    name = mostly(b"%d" % number, b"a", b"b", b"", b".", b"a/b", b"x" * 256)
    kind = rng.choices(("create", "commit", "other"), (5, 3, 2))[0]
    if kind == "create":
        fields = {"mode": mostly(0o666, *MODES), "umask": mostly(0o22, 0), "cred": mostly(USERS[2], ROOT, *USERS)}
        return pb.Request(create=pb.Create(parent=parent, name=name, ino=number, exclusive=rng.random() < 0.5, **fields))
    if kind == "commit":
        size, spills = rng.choice((1, 100, 4096, 4097, 40_000)), rng.random() < 0.5
        off = mostly(0, size - 1)
        piece = pb.NewSlice(pos=mostly(0, 1), slice=number, size=size, off=off, len=size - off, data=mostly(bytes(size), b""))
        flags = {flag: rng.random() < 0.3 for flag in ("kill_priv", "dated", "append")}
        mtime_ns = rng.choice((0, -5, number - 1, number, number + 1))
        return pb.Request(commit_slices=pb.CommitSlices(ino=ino, slices=[piece], spills=spills, mtime_ns=mtime_ns, **flags))
    default_acl = acl_text.to_bytes(rng.choice(ACLS))
    others = (
        {"mkdir": pb.MkDir(parent=rng.choice((TOP, parent)), name=name, mode=0o777, ino=number)},
        {"mknod": pb.MkNod(parent=parent, name=name, mode=0o10644, ino=number)},
        {"rename": pb.Rename(parent=parent, name=state.names.get(ino, b"a"), parent2=parent, name2=name, flags=1)},
        {"rename": pb.Rename(parent=TOP, name=state.names.get(parent, b"a"), parent2=rng.choice((TOP, ino)), name2=name)},
        {"link": pb.Link(ino=ino, parent=parent, name=name)},
        {"unlink": pb.Unlink(parent=parent, name=state.names.get(ino, b"a"), cred=rng.choice(USERS))},
        {"note_reads": pb.NoteReads(inodes=[parent], atime_ns=number)},
        {"setattr": pb.SetAttr(ino=either, valid=rng.choice((1, 4, 8)), mode=rng.choice(MODES), gid=9, size=rng.randrange(2))},
        {"setxattr": pb.SetXattr(ino=parent, name=acl_text.DEFAULT.encode(), value=default_acl)},
        {"setxattr": pb.SetXattr(ino=ino, name=b"security.capability", value=CAPABILITY)},
        {"set_flags": pb.SetFlags(ino=either, flags=rng.choice((0, 0x40)))},  # nodump is inherited
        {"set_flags": pb.SetFlags(ino=ino, flags=0x10)},  # immutable
    )
    return pb.Request(**rng.choice(others))


def outcome(state: LocalState, request: pb.Request, now_ns: int) -> object:
    try:
        return state.apply(accept(request, request.WhichOneof("op")), now_ns)
    except FsError as refusal:
        return refusal.errno
    except CorruptState:  # the name of a dropped file; the router leaves it to the service
        return 0


def full_state(state: LocalState) -> object:
    store = state.store
    records = {key: store.get(key) for key in [*store._values, *store._unencoded]}
    return records, store._groups, store.variable_bytes, state.inodes, state.names, [*state.directories]


@pytest.mark.full
@pytest.mark.budget(full_s=10)
def test_a_run_of_many_steps_gives_the_same_results_as_single_step_runs(
    budget: Budget, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepared, prepare = Counter[int](), inode_creation.prepare
    monkeypatch.setattr(inode_creation, "prepare", lambda txn, *rest: prepared.update([id(txn)]) or prepare(txn, *rest))
    saved = []
    for seed in budget.seeds(*range(1, 30)):  # enough rounds for the average below
        rng, long, single = random.Random(seed), leased(), leased()
        prepared.clear()
        for number in range(10, 110):
            request = random_change(rng, single, number)
            single._begin_run()
            assert outcome(long, request, number) == outcome(single, request, number), (seed, request)
            if rng.random() < 0.03 and (ino := max(single.inodes)) != TOP:
                assert long.drop(ino) == single.drop(ino)
        saved.append(prepared[id(single.store)] - prepared[id(long.store)])
        assert full_state(long) == full_state(single), seed
    assert sum(saved) > 15 * len(saved)
