"""A batch of finished files is checked and stored as the single changes that it stands for."""

from __future__ import annotations

import copy
import errno
import random
import struct
from collections import Counter
from collections.abc import Iterator

import pytest

from keelfs.core import codec, invariants, keys
from keelfs.core import entry as ops
from keelfs.core.entry import ROOT, CreateFiles, Cred, Item, NewFile, NewSlice
from keelfs.core.entry import SetAttrValid as V
from keelfs.core.inode import acl, acl_store, inode_flags
from keelfs.core.model import Ino, Limits
from keelfs.core.tree import inode_creation
from tests.core.core_world import SECOND, World

CREDS = [ROOT, ROOT, Cred(0, 0, (), True), Cred(5, 6), Cred(5, 6, (7,), True)]
MODES = [0o644, 0o600, 0o6755, 0o2644, 0o40777]


def default_acl(users: int = 1) -> bytes:
    named = [(acl.USER, 6, 9 + uid) for uid in range(users)]
    rest = [(tag, 5, 2**32 - 1) for tag in (acl.GROUP_OBJ, acl.MASK, acl.OTHER)]
    return struct.pack("<I", 2) + b"".join([struct.pack("<HHI", *row) for row in [(acl.USER_OBJ, 7, 2**32 - 1), *named, *rest]])


class Scene:
    """Directories of all kinds, with random limits and perhaps a snapshot."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        capacity = rng.choice([0, 0, 0, 40_000])
        self.world = w = World(f'{{"inline_bytes": 100, "acl": true, "capacity_bytes": {capacity}}}')
        self.usual = [w.inode_of(ops.MkDir(w.root, b"%d" % n, 0o777, 0, ROOT)).ino for n in range(7)]
        plain, setgid, listed, long, flagged, closed, immutable = self.usual
        self.odd = [closed, immutable, w.inode_of(ops.Create(plain, b"taken", 0o644, 0, True, ROOT)).ino, Ino(999)]
        self.usual[5:] = [w.inode_of(ops.MkDir(plain, b"below", 0o777, 0, ROOT)).ino]
        setup = [
            ops.SetAttr(setgid, V.MODE | V.GID, 0o2777, 0, 8, 0, 0, 0, 0, ROOT),
            ops.SetAttr(closed, V.MODE, 0o755, 0, 0, 0, 0, 0, 0, ROOT),
            ops.SetXattr(listed, acl.DEFAULT, default_acl(), 0, ROOT),
            ops.SetXattr(long, acl.DEFAULT, default_acl(70), 0, ROOT),
            ops.SetFlags(flagged, inode_flags.NODUMP | inode_flags.APPEND, ROOT),
            ops.SetFlags(immutable, inode_flags.IMMUTABLE, ROOT),
        ]
        for op in setup:
            assert not w.do(op).errno
        if rng.random() < 0.4:
            assert not w.do(ops.CreateSnapshot(rng.choice([w.root, plain]), b"s", ROOT)).errno
        accounts = [(ops.QUOTA_DIRECTORY, plain), (ops.QUOTA_USER, 5), (ops.QUOTA_GROUP, 6), (ops.QUOTA_GROUP, 7)]
        for kind, number in rng.sample(accounts, rng.randrange(3)):
            limits = Limits(bytes=rng.choice([0, 8192, 20_480]), inodes=rng.choice([0, 2, 5]))
            assert not w.serve(ops.SetQuota(w.volume, kind, number, limits)).errno
        self.ino, self.slice = (w.do(ops.AllocateIds(kind, 40)).first for kind in (ops.INODE_IDS, ops.SLICE_IDS))
        self.pack = self.packed = 0

    def rarely(self) -> bool:
        return self.rng.random() < 0.015

    def data(self) -> NewSlice | None:
        rng = self.rng
        kind, length = rng.choice(["empty", "inline", "pack", "pack"]), rng.choice([1, 4096, 5000])
        self.slice += rng.choice([0, 99]) if self.rarely() else 1
        if kind == "empty":
            return None
        if kind == "inline":
            size = 101 if rng.random() < 0.1 else 100
            return NewSlice(0, 0, self.slice, size, 0, size, b"x" * size, self.rarely())
        joins = bool(self.pack) != self.rarely()
        self.pack, off = self.pack or self.slice, max(self.packed - self.rarely(), 0)
        self.packed += length
        return NewSlice(0, 0, self.pack, 10 if self.rarely() else 1 << 20, off, length, b"", joins, bytes(32))

    def file(self) -> NewFile:
        rng, now_ns = self.rng, self.world.now_ns
        parent = rng.choice(self.odd if self.rarely() else self.usual[: rng.choice([1, 9])])
        name = rng.choice([b"taken", b"..", b"a/b", b"", b"x" * 256, b"twice"]) if self.rarely() else b"%d" % rng.randrange(200)
        ino = Ino(self.ino + rng.choice([-1, 99]) if self.rarely() else self.ino)
        self.ino += rng.choice([1, 1, 2])
        uid, gid, chmod = (rng.choice(some) if rng.random() < 0.3 else None for some in ([5, 5, 5, 0], [6, 7, 7, 8], MODES))
        at_ns, ctime_ns = (now_ns + rng.choice([-5, -4, 9 * SECOND, -(10**15)]) for _ in range(2))
        return NewFile(parent, rng.choice(MODES), 0o22, uid, gid, chmod, name, ino, at_ns, -7, 2**62, ctime_ns, self.data())

    def batch(self) -> CreateFiles:
        rng = self.rng
        files = tuple(self.file() for _ in range(rng.randint(1, 6)))
        return CreateFiles(files, rng.choice(CREDS), rng.random() < 0.5, rng.random() < 0.3)


def singles(op: CreateFiles) -> Iterator[tuple[ops.Op, int]]:
    """Each with its `at_ns`."""
    for file in op.files:
        yield ops.Create(file.parent, file.name, file.mode, file.umask, True, op.cred, file.ino), file.at_ns
        if file.data is not None:
            yield ops.CommitSlices(file.ino, (file.data,), 0, op.kill_priv, spills=op.spills), file.at_ns
        owners = V.UID * (file.uid is not None) | V.GID * (file.gid is not None)
        values = (file.chmod or 0, file.uid or 0, file.gid or 0, 0, file.atime_ns, file.mtime_ns, 0, op.cred)
        for valid in (owners, V.MODE * (file.chmod is not None), V.ATIME | V.MTIME):
            yield ops.SetAttr(file.ino, int(valid), *values), file.ctime_ns


def state(world: World) -> dict[bytes, object]:
    """Without results, and with ACLs in place of their numbers."""
    txn, found = world.txn, dict[bytes, object]()
    for key, value in txn.data.items():
        if key[:1] == keys.INODE:
            inode = codec.decode_inode(keys.number_at(key), value)
            found[key] = inode._replace(acl=0), inode.acl and acl_store.kept(txn, inode.acl)
        elif key[:1] != keys.ACL and not key.startswith((keys.acl_number(b""), keys.NEXT_ACL, keys.results(world.session))):
            found[key] = value
    for key in (keys.TIME, keys.session_acked(world.session)):
        del found[key]
    return found


def compare(seeds: range) -> None:
    outcomes = Counter[int]()
    for seed in seeds:
        scene = Scene(random.Random(seed))
        for turn in range(3):
            op, world = scene.batch(), scene.world
            twin, before = copy.copy(world), state(world)
            twin.txn = copy.deepcopy(world.txn)
            numbered = enumerate(singles(op), 100 * turn + 1)
            expected = twin.apply(*[Item(world.session, seq, 0, one, at_ns) for seq, (one, at_ns) in numbered])
            (result,) = world.apply(Item(world.session, 100 * turn + 1, 0, op, world.now_ns))
            outcomes[result.errno] += 1
            assert bool(result.errno) == any(one.errno for one in expected), (seed, op, result)
            assert state(world) == (before if result.errno else state(twin)), (seed, op)
            if result.errno:
                break
        assert not invariants.check(scene.world.txn)
    assert outcomes[0] > len(seeds) // 2
    assert outcomes.keys() >= {errno.EDQUOT, errno.EINVAL, errno.EPERM}


def test_a_batch_does_what_its_single_changes_do() -> None:
    compare(range(50))


@pytest.mark.soak
def test_many_batches_do_what_their_single_changes_do() -> None:
    compare(range(50, 1500))


def test_a_file_needs_room_in_its_creators_quota_until_its_chown() -> None:
    world, user = World(), Cred(5, 5)
    world.serve(ops.SetQuota(world.volume, ops.QUOTA_USER, 5, Limits(inodes=1)))
    first = world.do(ops.AllocateIds(ops.INODE_IDS, 2)).first
    kept, given = (NewFile(world.root, 0, 0, 5 + n, None, None, b"%d" % n, Ino(first + n), 0, 0, 0, 0, None) for n in range(2))
    assert world.do(CreateFiles((kept, given), user)).errno == errno.EDQUOT
    assert world.do(CreateFiles((given, kept), user)).count == 2


@pytest.mark.parametrize(
    ("offsets", "left"), [([0, 1], [2]), ([0, 1, 2], []), ([1, 0], [2]), ([0, 2], [1]), ([0, 0], None), ([0, 1, 2, 3], None)]
)
def test_a_batch_uses_up_exactly_its_inode_numbers(offsets: list[int], left: list[int] | None) -> None:
    world = World()
    first = world.do(ops.AllocateIds(ops.INODE_IDS, 3)).first
    files = [
        NewFile(world.root, 0, 0, None, None, None, b"%d" % at, Ino(first + n), 0, 0, 0, 0, None)
        for at, n in enumerate(offsets)
    ]
    assert world.do(CreateFiles(tuple(files), ROOT)).errno == (errno.EINVAL if left is None else 0)
    allocated = [n for n in range(4) if inode_creation.is_allocated(world.txn, world.session, first + n)]
    assert allocated == ([0, 1, 2] if left is None else left)


@pytest.mark.parametrize("trash_days", [0, 1])
def test_a_removed_directory_takes_no_batch(trash_days: int) -> None:
    world = World(f'{{"trash_days": {trash_days}}}')
    removed = world.inode_of(ops.MkDir(world.root, b"d", 0o755, 0, ROOT)).ino
    world.inode_of(ops.RmDir(world.root, b"d", ROOT))
    file = NewFile(
        removed, 0, 0, None, None, None, b"f", Ino(world.do(ops.AllocateIds(ops.INODE_IDS, 1)).first), 0, 0, 0, 0, None
    )
    assert world.do(CreateFiles((file,), ROOT)).errno == errno.ENOENT


def test_a_batch_with_many_shapes_under_a_long_acl_is_too_much_work() -> None:
    world = World('{"acl": true}')
    world.inode_of(ops.SetXattr(world.root, acl.DEFAULT, default_acl(70), 0, ROOT))
    first = world.do(ops.AllocateIds(ops.INODE_IDS, 256)).first
    files = [NewFile(world.root, n, 0, None, None, None, b"%d" % n, Ino(first + n), 0, 0, 0, 0, None) for n in range(256)]
    assert world.do(CreateFiles(tuple(files), ROOT)).errno == errno.E2BIG
    assert world.do(CreateFiles(tuple(one._replace(mode=0) for one in files), ROOT)).count == 256


def test_files_may_be_written_in_any_order_and_only_those_lose_their_set_id_bits() -> None:
    world = World()
    first, pack = (world.do(ops.AllocateIds(kind, 3)).first for kind in (ops.INODE_IDS, ops.SLICE_IDS))
    contents = [None, *(NewSlice(0, 0, pack, 2, off, 1, b"", off > 0, bytes(32)) for off in (1, 0))]
    files = [
        NewFile(world.root, 0o4755, 0, None, None, None, b"%d" % n, Ino(first + n), 0, 0, 0, 0, data)
        for n, data in enumerate(contents)
    ]
    result = world.do(CreateFiles(tuple(files), ROOT, False, True))
    assert [file.mode for file in result.files] == [0o104755, 0o100755, 0o100755]
