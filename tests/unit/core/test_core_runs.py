"""A run is checked and stored exactly like the equivalent single changes."""

from __future__ import annotations

import copy
import errno
import random
import struct
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

from keelfs.core import codec, invariants, keys
from keelfs.core import entry as ops
from keelfs.core.entry import ROOT, CreateFile, Cred, Item, NewSlice, Run
from keelfs.core.entry import SetAttrValid as V
from keelfs.core.inode import acl, acl_store, inode_flags
from keelfs.core.model import CHUNK_BYTES, Ino, Limits
from keelfs.core.ops.fallocate import KEEP_SIZE
from keelfs.core.snapshots import catalog, history
from keelfs.core.snapshots.view import SnapshotView
from keelfs.core.tree import inode_creation
from tests.kit.budget import Budget
from tests.kit.core.core_world import SECOND, World

CREDS = [ROOT, ROOT, Cred(0, 0), Cred(5, 6, skip_checks=True), Cred(5, 6, (7,))]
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
        settings = f'"inline_bytes": 100, "acl": true, "capacity_bytes": {capacity}, "trash_days": {rng.randrange(2)}'
        self.world = w = World(f"{{{settings}}}")
        self.usual = [w.inode_of(ops.MkDir(w.root, b"%d" % n, 0o777, 0, ROOT)).ino for n in range(7)]
        plain, setgid, with_acl, with_long_acl, flagged, closed, immutable = self.usual
        self.odd = [closed, immutable, w.inode_of(ops.Create(plain, b"taken", 0o644, 0, True, ROOT)).ino, Ino(999)]
        self.usual[5:] = [w.inode_of(ops.MkDir(plain, b"below", 0o777, 0, ROOT)).ino]
        setup = [
            ops.SetAttr(setgid, V.MODE | V.GID, 0o2777, 0, 8, 0, 0, 0, 0, ROOT),
            ops.SetAttr(closed, V.MODE, 0o755, 0, 0, 0, 0, 0, 0, ROOT),
            ops.SetXattr(with_acl, acl.DEFAULT, default_acl(), 0, ROOT),
            ops.SetXattr(with_long_acl, acl.DEFAULT, default_acl(70), 0, ROOT),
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
        self.ino, self.slice = (w.do(ops.AllocateIds(kind, 99)).first for kind in (ops.INODE_IDS, ops.SLICE_IDS))
        self.pack = self.packed = 0
        self.named = [(plain, b"taken", False), (plain, b"below", True)]  # (parent, name, is_dir)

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

    def step(self, cred: Cred) -> ops.Op:
        """Return a random step, which usually succeeds after the earlier steps."""
        rng = self.rng
        if self.named and rng.random() < 0.4:
            parent, name, is_dir = self.named.pop(rng.randrange(len(self.named)))
            if rng.random() < 0.5:
                return (ops.RmDir if is_dir != self.rarely() else ops.Unlink)(parent, name, cred)
            name2 = rng.choice(
                [b"r%d" % rng.randrange(200), *[entry[1] for entry in self.named if entry[::2] == (parent, is_dir)]]
            )
            self.named = [*[entry for entry in self.named if entry[:2] != (parent, name2)], (parent, name2, is_dir)]
            return ops.Rename(parent, name, parent, name2, rng.choice([0, 0, 0, 0, 1, 2]), cred)
        parent = rng.choice(self.odd if self.rarely() else self.usual[: rng.choice([1, 99])])
        name = rng.choice([b"taken", b"..", b"a/b", b"", b"x" * 256, b"twice"]) if self.rarely() else b"%d" % rng.randrange(200)
        ino = Ino(self.ino + rng.choice([-1, 999]) if self.rarely() else self.ino)
        self.ino += rng.choice([1, 1, 2])
        kind, mode = rng.choice(["file", "file", "file", "directory", "directory", "symlink", "fifo"]), rng.choice(MODES)
        self.named.append((parent, name, kind == "directory"))
        if kind == "directory":
            self.usual.append(ino)
            return ops.MkDir(parent, name, mode | 0o700, 0o22, cred, ino)
        if kind != "file":
            link = ops.SymLink(parent, name, b"t" * rng.choice([1, 600]), cred, ino)
            return link if kind == "symlink" else ops.MkNod(parent, name, 0o10644, 0, 0, cred, ino)
        uid, gid, chmod = (
            rng.choice(choices) if rng.random() < 0.3 else None for choices in ([5, 5, 5, 0], [6, 7, 7, 8], MODES)
        )
        flags = rng.random() < 0.5, rng.random() < 0.3, [0, 0, 0, 1, 9000][ino % 5]
        return CreateFile(parent, name, mode, 0o22, cred, ino, -7, 2**62, self.time_ns(), self.data(), uid, gid, chmod, *flags)

    def time_ns(self) -> int:
        return self.world.now_ns + self.rng.choice([-5, -4, 9 * SECOND, -(10**15)])

    def run(self) -> Run:
        rng, cred = self.rng, self.rng.choice(CREDS)
        steps = tuple(self.step(cred if rng.random() < 0.9 else rng.choice(CREDS)) for _ in range(rng.randint(1, 8)))
        return Run(steps, tuple(self.time_ns() for _ in steps))


def singles(run: Run) -> Iterator[tuple[ops.Op, int]]:
    """Yield the single changes that are equivalent to `run`, each with its `at_ns`."""
    for op, at_ns in zip(run.steps, run.times_ns, strict=True):
        if not isinstance(op, CreateFile):
            yield op, at_ns
            continue
        yield ops.Create(op.parent, op.name, op.mode, op.umask, True, op.cred, op.ino), at_ns
        if op.data is not None:
            yield ops.CommitSlices(op.ino, (op.data,), 0, op.kill_priv, spills=op.spills), at_ns
        if op.preallocated:
            yield ops.Fallocate(op.ino, KEEP_SIZE, 0, op.preallocated), at_ns
        owners = V.UID * (op.uid is not None) | V.GID * (op.gid is not None)
        values = (op.chmod or 0, op.uid or 0, op.gid or 0, 0, op.atime_ns, op.mtime_ns, 0, op.cred)
        for valid in (owners, V.MODE * (op.chmod is not None), V.ATIME | V.MTIME):
            yield ops.SetAttr(op.ino, int(valid), *values), op.ctime_ns


def file(parent: int, name: bytes, ino: int, mode: int = 0, cred: Cred = ROOT, **more: Any) -> CreateFile:
    return CreateFile(Ino(parent), name, mode, 0, cred, ino, 0, 0, 0, **more)


def run_of(*steps: ops.Op) -> Run:
    return Run(steps, (0,) * len(steps))


def state(world: World) -> dict[bytes, object]:
    """Return the state in a comparable form: without stored results, and with ACLs in place of their numbers.

    Single changes save more directory entries for a snapshot than it needs, so the saved entries are replaced by the snapshot's
    listings.
    """
    txn, normalized = world.txn, dict[bytes, object]()
    snapshots = [catalog.by_number(txn, world.volume, number) for number in catalog.numbers(txn, world.volume)]
    for key, value in txn.data.items():
        if key[:1] == keys.INODE:
            inode = codec.decode_inode(keys.number_at(key), value)
            acls = [number and acl_store.load_record(txn, number) for number in (inode.acl, inode.default_acl)]
            normalized[key] = inode._replace(acl=0, default_acl=0), acls
            for snapshot in snapshots if inode.is_dir else ():
                view = SnapshotView(txn, snapshot)
                normalized[b"shown" + key] = [*view.scan(keys.dentries(inode.ino))], [*view.scan(keys.listings(inode.ino))]
        elif key[:1] in (keys.VERSION, keys.CHANGED) and key[9] in history.ENTRIES:
            continue
        elif key[:1] != keys.ACL and not key.startswith((keys.acl_number(b""), keys.NEXT_ACL, keys.results(world.session))):
            normalized[key] = value
    for key in (keys.TIME, keys.session_acked(world.session)):
        del normalized[key]
    return normalized


@pytest.mark.full
def test_a_run_is_equivalent_to_its_single_changes(budget: Budget) -> None:
    outcomes, rounds = Counter[int](), 0
    for seed in budget.seeds(*range(80)):  # these reach each of the errors below
        rounds += 1
        scene = Scene(random.Random(seed))
        for turn in range(3):
            op, world = scene.run(), scene.world
            twin, before = copy.copy(world), state(world)
            twin.txn = copy.deepcopy(world.txn)
            numbered = enumerate(singles(op), 100 * turn + 1)
            expected = twin.apply(*[Item(world.session, seq, 0, change, at_ns) for seq, (change, at_ns) in numbered])
            (result,) = world.apply(Item(world.session, 100 * turn + 1, 0, op, world.now_ns))
            outcomes[result.errno] += 1
            assert bool(result.errno) == any(single_result.errno for single_result in expected), (seed, op, result)
            assert state(world) == (before if result.errno else state(twin)), (seed, op)
            if result.errno:
                break
        assert not invariants.check(scene.world.txn)
    assert outcomes[0] > rounds // 2
    assert outcomes.keys() >= {errno.EDQUOT, errno.EINVAL, errno.EPERM, errno.ENOENT}


def test_a_step_preallocates() -> None:
    world, allocated = World(), 8192
    assert world.do(file(world.root, b"f", 0, preallocated=8192)).inode.allocated == allocated
    assert not invariants.check(world.txn)


def test_a_step_preallocates_at_most_one_chunk() -> None:
    world = World()
    (result,) = world.apply(Item(world.session, 1, 0, file(world.root, b"f", 0, preallocated=CHUNK_BYTES + 1)))
    assert result.errno == errno.EINVAL


def test_a_file_needs_room_in_its_creators_quota_until_its_chown() -> None:
    world, user = World(), Cred(5, 5, skip_checks=True)
    world.serve(ops.SetQuota(world.volume, ops.QUOTA_USER, 5, Limits(inodes=1)))
    first = world.do(ops.AllocateIds(ops.INODE_IDS, 2)).first
    own_file, chowned_file = (file(world.root, b"%d" % n, first + n, cred=user, uid=5 + n) for n in range(2))
    assert world.do(run_of(own_file, chowned_file)).errno == errno.EDQUOT
    assert len(world.do(run_of(chowned_file, own_file)).parts) == 2


@pytest.mark.parametrize(
    ("offsets", "unused"), [([0, 1], [2]), ([0, 1, 2], []), ([1, 0], [2]), ([0, 2], [1]), ([0, 0], None), ([0, 1, 2, 3], None)]
)
def test_a_run_uses_up_exactly_its_inode_numbers(offsets: list[int], unused: list[int] | None) -> None:
    world = World()
    first = world.do(ops.AllocateIds(ops.INODE_IDS, 3)).first
    files = [file(world.root, b"%d" % at, first + n) for at, n in enumerate(offsets)]
    assert world.do(run_of(*files)).errno == (errno.EINVAL if unused is None else 0)
    allocated = [n for n in range(4) if inode_creation.is_allocated(world.txn, world.session, first + n)]
    assert allocated == ([0, 1, 2] if unused is None else unused)


@pytest.mark.parametrize("trash_days", [0, 1])
@pytest.mark.parametrize("remover", ["rmdir", "rename"])
def test_a_run_cannot_create_in_a_directory_that_it_has_removed(trash_days: int, remover: str) -> None:
    """An earlier step of the same run has already found the directory writable."""
    world = World(f'{{"trash_days": {trash_days}}}')
    removed, _ = (world.inode_of(ops.MkDir(world.root, name, 0o755, 0, ROOT)).ino for name in (b"d", b"e"))
    removal = (
        ops.RmDir(world.root, b"d", ROOT) if remover == "rmdir" else ops.Rename(world.root, b"e", world.root, b"d", 0, ROOT)
    )
    steps = (file(removed, b"f", 0), ops.Unlink(removed, b"f", ROOT), removal)
    assert world.do(run_of(*steps, file(removed, b"g", 0))).errno == errno.ENOENT
    assert not world.do(run_of(*steps)).errno
    assert world.do(run_of(file(removed, b"g", 0))).errno == errno.ENOENT
    assert not invariants.check(world.txn)


def test_a_run_checks_permissions_again_when_the_user_changes() -> None:
    world, stranger = World(), Cred(5, 5)
    closed = world.inode_of(ops.MkDir(world.root, b"d", 0o755, 0, ROOT)).ino
    for step in (file(closed, b"b", 0, cred=stranger), ops.Unlink(closed, b"a", stranger)):
        assert world.do(run_of(file(closed, b"a", 0), step)).errno == errno.EACCES


def test_a_run_with_many_modes_under_a_long_acl_fails_with_e2big() -> None:
    world = World('{"acl": true}')
    world.inode_of(ops.SetXattr(world.root, acl.DEFAULT, default_acl(70), 0, ROOT))
    files = [file(world.root, b"%d" % n, 0, mode=n) for n in range(256)]
    assert world.do(run_of(*files)).errno == errno.E2BIG
    assert len(world.do(run_of(*[replace(create, mode=0) for create in files])).parts) == 256


@pytest.mark.full
def test_a_long_run_of_removals_deep_in_a_tree_fails_with_e2big() -> None:
    world = World()
    deepest = world.root
    for _ in range(600):
        deepest = world.inode_of(ops.MkDir(deepest, b"d", 0o755, 0, ROOT)).ino
    names = [b"%d" % n for n in range(256)]
    assert not world.do(run_of(*[file(deepest, name, 0) for name in names])).errno
    assert world.do(run_of(*[ops.Unlink(deepest, name, ROOT) for name in names])).errno == errno.E2BIG
    # The limit is that of 0.5.0, whose log must be applied alike.
    assert world.do(run_of(*[ops.Unlink(deepest, name, ROOT) for name in names[:73]])).errno == errno.E2BIG
    assert not world.do(run_of(*[ops.Unlink(deepest, name, ROOT) for name in names[:72]])).errno


def test_a_run_of_creates_clears_setuid_only_on_files_with_data() -> None:
    world = World()
    first, pack = (world.do(ops.AllocateIds(kind, 3)).first for kind in (ops.INODE_IDS, ops.SLICE_IDS))
    contents = [None, *(NewSlice(0, 0, pack, 2, off, 1, b"", off > 0, bytes(32)) for off in (1, 0))]
    files = [file(world.root, b"%d" % n, first + n, 0o4755, data=data, kill_priv=True) for n, data in enumerate(contents)]
    assert [part.inode.mode for part in world.do(run_of(*files)).parts] == [0o104755, 0o100755, 0o100755]
