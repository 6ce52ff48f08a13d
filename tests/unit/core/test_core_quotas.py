"""Limits under random operations: no user ever exceeds one, and every account equals a recount.

The invariants, among them I27 to I29, are checked after each step. An account may be above a limit only if it already was,
because the limit was set or lowered later. Several ops share an entry, as they do in a busy server.
"""

from __future__ import annotations

import errno

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from keelfs.core import codec, invariants, keys, reads
from keelfs.core import entry as e
from keelfs.core.entry import ROOT, Cred, Item
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.model import FILE_SIZE_MAX, Limits
from keelfs.core.space import accounts
from tests.kit.budget import Budget
from tests.kit.core.core_world import World
from tests.kit.core.soundness import require_sound
from tests.unit.core.dump_and_load import check_reload

UNIT = 4096
OWNERS = st.sampled_from([1000, 1001])
NAMES = st.sampled_from([b"a", b"b", b"c"])
PATHS = st.lists(NAMES, max_size=2).map(b"/".join)
FEW = st.integers(0, 4)
SIZES = st.integers(0, 6).map(lambda n: n * UNIT)
SOFT = st.sampled_from([0, 1])
LIMITS = st.one_of(st.none(), st.builds(Limits, SIZES, st.integers(0, 7), SOFT, SOFT, st.integers(0, 20)))


class Quotas(RuleBasedStateMachine):
    @initialize()
    def start(self) -> None:
        self.world = World('{"capacity_bytes":65536,"capacity_inodes":14}')
        self.sessions = [self.world.session, *[self.world.open_session() for _ in range(3)]]
        self.next_slice = self.world.do(e.AllocateIds(e.SLICE_IDS, 10_000)).first
        self.pending: list[e.Op] = []
        self.above = self.excess()

    def place(self, path: bytes) -> int:
        try:
            return reads.resolve(self.world.txn, self.world.root, path).ino
        except FsError:
            return self.world.root

    def enqueue(self, op: e.Op) -> None:
        self.pending.append(op)

    @rule(path=PATHS, name=NAMES, owner=OWNERS, kind=st.integers(0, 2))
    def make(self, path: bytes, name: bytes, owner: int, kind: int) -> None:
        parent, cred = self.place(path), Cred(owner, owner, skip_checks=True)
        candidates = (
            e.MkDir(parent, name, 0o755, 0, cred),
            e.Create(parent, name, 0o644, 0, False, cred),
            e.SymLink(parent, name, b"x", cred),
        )
        self.enqueue(candidates[kind])

    @rule(path=PATHS, at=FEW, units=st.integers(1, 4))
    def write(self, path: bytes, at: int, units: int) -> None:
        number, self.next_slice = self.next_slice, self.next_slice + 1
        new = e.NewSlice(0, at * UNIT, number, units * UNIT, 0, units * UNIT)
        self.enqueue(e.CommitSlices(self.place(path), (new,), 0, False))

    @rule(path=PATHS, units=FEW)
    def truncate(self, path: bytes, units: int) -> None:
        self.enqueue(e.SetAttr(self.place(path), e.SetAttrValid.SIZE, 0, 0, 0, units * UNIT, 0, 0, 0, ROOT))

    @rule(path=PATHS, owner=OWNERS, group=OWNERS)
    def chown(self, path: bytes, owner: int, group: int) -> None:
        valid = e.SetAttrValid.UID | e.SetAttrValid.GID
        self.enqueue(e.SetAttr(self.place(path), valid, 0, owner, group, 0, 0, 0, 0, ROOT))

    @rule(path=PATHS, name=NAMES, path2=PATHS, name2=NAMES, flags=st.sampled_from([0, 0, e.RENAME_EXCHANGE]))
    def rename(self, path: bytes, name: bytes, path2: bytes, name2: bytes, flags: int) -> None:
        self.enqueue(e.Rename(self.place(path), name, self.place(path2), name2, flags, ROOT))

    @rule(path=PATHS, path2=PATHS, name=NAMES)
    def link(self, path: bytes, path2: bytes, name: bytes) -> None:
        self.enqueue(e.Link(self.place(path), self.place(path2), name, ROOT))

    @rule(path=PATHS, name=NAMES, directory=st.booleans())
    def remove(self, path: bytes, name: bytes, directory: bool) -> None:
        parent = self.place(path)
        self.enqueue(e.RmDir(parent, name, ROOT) if directory else e.Unlink(parent, name, ROOT))

    @rule(path=PATHS, name=st.sampled_from([b"user.a", b"user.b"]), length=st.sampled_from([0, 100, 500, 600, 5000, 9000]))
    def set_attribute(self, path: bytes, name: bytes, length: int) -> None:
        place = self.place(path)
        self.enqueue(e.SetXattr(place, name, bytes(length), 0, ROOT) if length else e.RemoveXattr(place, name, ROOT))

    @rule()
    def reap(self) -> None:
        self.flush()
        self.world.serve(e.Reap(tuple(reads.orphans(self.world.txn)), 10))

    @rule(path=PATHS, limits=LIMITS)
    def limit_directory(self, path: bytes, limits: Limits | None) -> None:
        self.limit(e.QUOTA_DIRECTORY, self.place(path), limits)

    @rule(owner=OWNERS, kind=st.sampled_from([e.QUOTA_USER, e.QUOTA_GROUP]), limits=LIMITS)
    def limit_owner(self, owner: int, kind: int, limits: Limits | None) -> None:
        self.limit(kind, owner, limits)

    def limit(self, kind: int, number: int, limits: Limits | None) -> None:
        self.flush()
        self.world.serve(e.SetQuota(self.world.volume, kind, number, limits))
        self.above = self.excess()

    @rule()
    def flush(self) -> None:
        """Apply the pending ops of all clients as one entry."""
        items = [Item(self.sessions[at % 4], 0, 0, op) for at, op in enumerate(self.pending)]
        self.pending = []
        self.world.apply(*items)

    def excess(self) -> dict[bytes, tuple[int, int]]:
        """Return, for each account, by how many bytes and inodes it exceeds its limits."""
        excess_by_key = {}
        for prefix in (keys.TREE, keys.OWNER):
            for key, value in self.world.txn.scan(prefix):
                account = codec.decode_account(value)
                limits = account.limits or Limits()
                size, inodes = accounts.used(account)
                size, inodes = size - limits.bytes if limits.bytes else 0, inodes - limits.inodes if limits.inodes else 0
                excess_by_key[key] = (max(size, 0), max(inodes, 0))
        return excess_by_key

    @invariant()
    def no_limit_is_exceeded(self) -> None:
        if not hasattr(self, "world"):
            return
        current = self.excess()
        for key, (size, inodes) in current.items():
            before = self.above.get(key, (0, 0))
            assert size <= before[0], (key, before, size)
            assert inodes <= before[1], (key, before, inodes)
        self.above = current
        ledger = reads.statfs(self.world.txn, self.world.volume)
        assert ledger.usage.bytes <= ledger.settings.capacity_bytes
        assert ledger.usage.inodes <= ledger.settings.capacity_inodes
        require_sound(self.world.txn)

    def teardown(self) -> None:
        """Check that the limits survive a dump and load, and that all invariants hold."""
        if hasattr(self, "world"):
            self.flush()
            check_reload(self.world.txn)
            require_sound(self.world.txn)


@pytest.mark.budget(full_s=30)
def test_random_changes_never_exceed_a_quota(budget: Budget) -> None:
    budget.run_machine(Quotas, steps=50)


def test_usage_is_the_same_whether_or_not_operations_share_an_entry() -> None:
    """How operations are grouped into entries depends on timing, so it must not affect the accounts."""

    def ops(root: int) -> list[e.Op]:
        return [
            e.MkDir(root, b"d", 0o755, 0, ROOT),
            e.Create(3, b"f", 0o644, 0, True, Cred(1000, 1000, skip_checks=True)),
            e.AllocateIds(e.SLICE_IDS, 10),
            e.CommitSlices(4, (e.NewSlice(0, 0, 1, 5000, 0, 5000),), 0, False),
            e.Link(4, root, b"g", ROOT),
            e.Rename(root, b"d", root, b"e", 0, ROOT),
            e.Unlink(3, b"f", ROOT),
            e.RmDir(root, b"e", ROOT),
        ]

    together, apart = World(), World()
    results = together.apply(*[Item(together.session, 0, 0, op) for op in ops(together.root)])
    assert [result.errno for result in results] == [apart.do(op).errno for op in ops(apart.root)] == [0] * 8
    for prefix in (keys.TREE, keys.OWNER, keys.LEDGER):
        assert list(together.txn.scan(prefix)) == list(apart.txn.scan(prefix))


def test_a_directory_cycle_raises_corrupt_state_instead_of_looping() -> None:
    world = World()
    directory = world.inode_of(e.MkDir(world.root, b"d", 0o755, 0, ROOT))
    account = codec.decode_account(world.txn.data[keys.tree(directory.ino)])
    world.txn.data[keys.tree(directory.ino)] = codec.encode_account(account._replace(parent=directory.ino))
    with pytest.raises(CorruptState, match="its own ancestor"):
        world.do(e.Create(directory.ino, b"f", 0o644, 0, False, ROOT))


def test_huge_allocations_cannot_overflow_usage() -> None:
    """Regression: the sum of several preallocated files of the maximum size overflowed, which made the volume read-only."""
    world = World()
    refused = None
    for number in range(130):
        file = world.inode_of(e.Create(world.root, b"f%d" % number, 0o644, 0, True, ROOT))
        refused = world.do(e.Fallocate(file.ino, 0, 0, FILE_SIZE_MAX)).errno
        if refused:
            break
    assert refused == errno.ENOSPC
    assert invariants.check(world.txn) == []


def test_hard_links_cannot_overflow_usage() -> None:
    world = World()
    file = world.inode_of(e.Create(world.root, b"f", 0o644, 0, True, ROOT))
    assert world.do(e.Fallocate(file.ino, 0, 0, FILE_SIZE_MAX // 2)).errno == 0
    refused = None
    for number in range(300):
        parent = world.inode_of(e.MkDir(world.root, b"d%d" % number, 0o755, 0, ROOT))
        refused = world.do(e.Link(file.ino, parent.ino, b"f", ROOT)).errno
        if refused:
            break
    assert refused == errno.ENOSPC
    assert world.do(e.Fallocate(file.ino, 0, 0, FILE_SIZE_MAX)).errno == errno.ENOSPC  # it would count in every directory
    assert invariants.check(world.txn) == []
    assert world.do(e.Unlink(world.root, b"f", ROOT)).errno == 0
