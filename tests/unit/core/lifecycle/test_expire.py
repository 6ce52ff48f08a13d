"""Policies in the state, and the removal of expired entries."""

from __future__ import annotations

import errno
from collections.abc import Callable

import pytest

from keelfs.core import codec, invariants, keys, reads
from keelfs.core import entry as e
from keelfs.core.cluster import move_keys
from keelfs.core.entry import ROOT, Item
from keelfs.core.errors import FsError
from keelfs.core.inode.inode_flags import APPEND, IMMUTABLE, TRASHED
from keelfs.core.inode.xattrs import POLICY
from keelfs.core.lifecycle import due, policy_index, rules
from keelfs.core.lifecycle.uses import DAY_NS
from keelfs.core.model import Inode, Limits
from keelfs.core.ops import expire
from keelfs.core.repair.plan import plan
from keelfs.core.snapshots.namespace import WithSnapshots
from keelfs.core.space.accounting import UsageAccounting
from keelfs.core.write_buffer import WriteBuffer
from tests.kit.core.aging_world import AgingWorld
from tests.unit.core.dump_and_load import Loader, dumped
from tests.unit.core.staged_clone import StagedClone

PURGE, KEEP = "remove unused=30d", "remove name=c* keep=1"


class Scratch(AgingWorld):
    """A world with the old file s/d/f, and a policy on s."""

    def __init__(self) -> None:
        super().__init__('{"trash_days": 1}')
        self.make("s/", "s/d/", "s/d/f", "home/")
        self.set("s", PURGE)
        self.wait(31)

    def at(self, path: str) -> Inode:
        return reads.getattr(self.txn, self.resolve(path))

    def set(self, path: str, policy: str) -> None:
        assert not self.serve(e.SetPolicy(self.resolve(path), policy)).errno

    def proposals(self) -> list[e.Expire]:
        policy = rules.of(self.txn, self.at("s"))
        assert policy is not None
        return [
            expire.proposal(policy, candidate)
            for candidate in due.due(self.txn, self.at("s"), policy, self.cutoffs())
            if candidate
        ]

    def errnos(self, *ops: e.Op) -> list[int]:
        """Apply the operations in one entry, check the invariants, and return the errnos."""
        results = self.apply(*[Item(0, 0, 0, op) for op in ops])
        assert invariants.check(self.txn) == []
        return [result.errno for result in results]


@pytest.fixture
def world() -> Scratch:
    return Scratch()


def test_an_expired_file_goes_to_the_trash_and_stays_in_snapshots(world: Scratch) -> None:
    file, parent = world.at("s/d/f"), world.at("s/d")
    assert not world.do(e.CreateSnapshot(world.root, b"v", ROOT)).errno
    assert world.errnos(*world.proposals() * 2) == [0, errno.ESTALE]
    assert reads.getattr(world.txn, file.ino).flags & TRASHED
    assert world.at("s/d").mtime_ns == parent.mtime_ns < world.at("s/d").ctime_ns
    assert reads.at_path(WithSnapshots(world.txn), world.root, b".snapshots/v/s/d/f").size == 1


def test_one_pass_expires_all_hard_links_inside_a_policy_and_none_outside(world: Scratch) -> None:
    for path in ("s/g", "home/h"):
        world.inode_of(e.Link(world.resolve("s/d/f"), *world.place(path), ROOT))
    world.wait(31)
    before = world.at("home/h")
    assert world.errnos(*world.proposals()) == [0, 0]
    assert (world.at("home/h").nlink, world.at("home/h").ctime_ns) == (1, before.ctime_ns)


@pytest.mark.parametrize("skip_trash", [False, True])
def test_a_file_whose_other_name_is_in_a_removed_tree_is_not_lost_with_that_tree(world: Scratch, skip_trash: bool) -> None:
    file = world.inode_of(e.Link(world.resolve("s/d/f"), *world.place("home/h"), ROOT))
    world.wait(31)
    assert world.errnos(e.RemoveTree(world.root, b"home", skip_trash, ROOT), *world.proposals()) == [0, errno.EMLINK]
    world.wait(2)
    while world.serve(e.Sweep(world.volume, 100, (), world.index)).count:
        pass
    world.wait(31)
    assert world.errnos(*world.proposals()) == [0]
    assert reads.getattr(world.txn, file.ino).flags & TRASHED


def moving(old: str, new: str) -> Callable[[Scratch], e.Op]:
    return lambda w: e.Rename(*w.place(old), *w.place(new), 0, ROOT)


CHANGES: dict[str, Callable[[Scratch], e.Op]] = {
    "written": lambda w: e.Fallocate(w.resolve("s/d/f"), 0, 0, 9, ROOT),
    "read": lambda w: e.NoteReads((), 0, (w.resolve("s/d/f"),)),
    "renamed": moving("s/d/f", "s/d/g"),
    "moved out": moving("s/d", "home/d"),
    "moved with its policy": moving("s", "home/s"),
    "in the trash": lambda w: e.RemoveTree(w.root, b"s", False, ROOT),
    "no policy": lambda w: e.SetPolicy(w.resolve("s"), ""),
    "a rule that keeps it": lambda w: e.SetPolicy(w.resolve("s"), f"{PURGE}; remove keep=1"),
    "a nearer policy": lambda w: e.SetPolicy(w.resolve("s/d"), "exempt"),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_change_after_the_policy_walk_cancels_the_expiry(world: Scratch, change: str) -> None:
    assert world.errnos(CHANGES[change](world), *world.proposals()) == [0, errno.ESTALE]


CHECKPOINT_CHANGES: dict[str, Callable[[Scratch], e.Op]] = {
    "newer removed": lambda w: e.RemoveTree(*w.place("s/c2"), False, ROOT),
    "newer emptied": lambda w: e.Unlink(*w.place("s/c2/f"), ROOT),
    "newer renamed": moving("s/c2", "s/broken"),
    "older renamed": moving("s/c1", "s/best"),
    "older added to": lambda w: e.MkDir(*w.place("s/c1/more"), 0o755, 0, ROOT),
    "newer loses a shard": lambda w: e.Unlink(*w.place("s/c2/sub/g"), ROOT),
    "older linked to": lambda w: e.SymLink(*w.place("s/best"), b"c1", ROOT),
    "moved with its policy": moving("s", "home/s"),
}
CHECKPOINTS = [f"s/c{step}/{name}" for step in "12" for name in ("", "f", "sub/", "sub/g")]


@pytest.mark.parametrize("policy", [KEEP, pytest.param(f"{PURGE}; {KEEP}", marks=pytest.mark.full)])
@pytest.mark.parametrize("change", ["", *CHECKPOINT_CHANGES])
def test_a_checkpoint_expires_only_while_it_is_superseded(world: Scratch, policy: str, change: str) -> None:
    world.errnos(*world.proposals())
    world.make(*CHECKPOINTS)
    world.set("s", policy)
    world.wait(31)
    if change:
        assert world.errnos(CHECKPOINT_CHANGES[change](world), *world.proposals()) == [0, errno.ESTALE]
    else:
        assert world.errnos(*world.proposals()) == [0]


@pytest.mark.parametrize(("target", "refusal"), [(b"c1", errno.ESTALE), (b"c2", 0)])
@pytest.mark.parametrize("temporary", ["s/new", "home/new"])
def test_a_checkpoint_stays_if_a_link_to_it_replaces_another_after_the_policy_walk(
    world: Scratch, temporary: str, target: bytes, refusal: int
) -> None:
    world.errnos(*world.proposals())
    world.make(*CHECKPOINTS)
    world.inode_of(e.SymLink(*world.place("s/best"), b"c2", ROOT))
    world.set("s", KEEP)
    world.wait(31)
    proposals = world.proposals()
    world.inode_of(e.SymLink(*world.place(temporary), target, ROOT))
    assert world.errnos(moving(temporary, "s/best")(world), *proposals) == [0, refusal]


OBSTACLES: dict[str, tuple[Callable[[Scratch], e.Op], int]] = {
    "immutable": (lambda w: e.SetFlags(w.resolve("s/c1/sub/g"), IMMUTABLE, ROOT), errno.EPERM),
    "junction": (lambda w: e.SetJunction(*w.place("s/c1/sub/j"), "other"), errno.EPERM),
    "policy": (lambda w: e.SetPolicy(w.resolve("s/c1/sub"), "exempt"), errno.EPERM),
    "a neighbour's files": (moving("home/private", "s/c1/private"), errno.EPERM),
    "no trash": (lambda w: e.SetVolume(w.volume, '{"trash_days": 0}'), errno.ENOTSUP),
    "budget": (lambda w: e.SetQuota(w.volume, e.QUOTA_USER, 7, Limits(1 << 30, 0, 0, 0, 0, 4096, 0)), errno.EFBIG),
    "a guest's budget": (lambda w: e.SetQuota(w.volume, e.QUOTA_USER, 8, Limits(1 << 30, 0, 0, 0, 0, 1, 0)), errno.EFBIG),
    "a quota inside is none": (lambda w: e.SetQuota(w.volume, 0, w.resolve("s/c1/sub"), Limits(1 << 30, 0, 0, 0, 0, 0, 0)), 0),
}


@pytest.mark.parametrize("obstacle", OBSTACLES)
def test_a_checkpoint_is_kept_whole_if_any_part_cannot_be_removed(world: Scratch, obstacle: str) -> None:
    world.errnos(*world.proposals())
    world.make(*CHECKPOINTS, uid=7)
    world.make("home/private/", "home/private/thesis", "s/c1/note", uid=8)
    world.set("s", f"{PURGE}; remove name=c1 keep=0 unused=1d; remove name=c2 keep=1")
    change, refusal = OBSTACLES[obstacle]
    assert world.errnos(change(world)) == [0]
    world.wait(31)
    (checkpoint,) = filter(None, due.due(world.txn, world.at("s"), rules.of(world.txn, world.at("s")), world.cutoffs()))
    accounting = UsageAccounting(WriteBuffer(world.txn), world.now_ns)
    try:  # as the leader does
        expire.require_removable(world.txn, accounting, world.resolve("s"), world.resolve("s/c1"), checkpoint.unit)
        errnos = world.errnos(*world.proposals())
    except FsError as error:
        errnos = [error.errno]
    assert errnos == [refusal]


@pytest.mark.parametrize("path", ["s/d", "s/d/f"])
@pytest.mark.parametrize("flag", [IMMUTABLE, APPEND])
def test_immutable_and_append_only_flags_prevent_expiry(world: Scratch, path: str, flag: int) -> None:
    world.inode_of(e.SetFlags(world.resolve(path), flag, ROOT))
    world.wait(31)
    assert world.errnos(*world.proposals()) == [errno.EPERM]


@pytest.mark.parametrize("kind", [e.QUOTA_DIRECTORY, e.QUOTA_USER])
def test_expiry_beyond_the_trash_budget_waits_until_the_trash_has_room(world: Scratch, kind: int) -> None:
    world.make("s/g")
    world.make("s/huge", size=1 << 20)
    limits = Limits(1 << 30, 0, 0, 0, 0, 4096, 0)
    assert world.errnos(e.SetQuota(world.volume, kind, 0 if kind else world.resolve("s"), limits)) == [0]
    world.wait(31)
    assert world.errnos(*world.proposals()) == [0, errno.EDQUOT, errno.EFBIG]
    world.wait(2)
    while world.serve(e.Sweep(world.volume, 100, (), world.index)).count:
        pass
    assert world.errnos(*world.proposals()) == [0, errno.EFBIG]


def test_nothing_expires_without_a_trash(world: Scratch) -> None:
    off, another = e.SetVolume(world.volume, '{"trash_days": 0}'), e.SetPolicy(world.root, PURGE)
    assert world.errnos(off, another, *world.proposals()) == [0, errno.EINVAL, errno.ENOTSUP]


def test_the_policy_xattr_is_readable_but_not_listed_writable_or_cloned(world: Scratch) -> None:
    top = world.resolve("s")
    assert (reads.getxattr(world.txn, top, POLICY), reads.listxattr(world.txn, top)) == (PURGE.encode(), [])
    assert not StagedClone(world, top, world.root, b"copy").run().errno
    forged = (e.SetXattr(top, POLICY, b"exempt", 0, ROOT), e.RemoveXattr(top, POLICY, ROOT))
    assert world.errnos(*forged) == [errno.EOPNOTSUPP] * 2
    assert list(policy_index.of_volume(world.txn, world.volume)) == [top]


def test_a_loaded_volume_keeps_its_policies_and_its_files_count_as_new(world: Scratch) -> None:
    world.set("", "exempt")
    Loader(world.txn, dumped(world.txn), "loaded").load()
    world.index = 2000
    while world.serve(e.DestroyVolume(world.volume, 100)).count:
        pass
    loaded = reads.volume_by_name(world.txn, "loaded")
    world.volume, world.root = loaded.id, loaded.root
    assert (len(list(world.txn.scan(keys.POLICY))), world.errnos(), world.proposals()) == (2, [], [])
    world.wait(31)
    assert world.errnos(*world.proposals()) == [0]


def test_moving_a_volume_to_a_group_whose_clock_is_ahead_expires_no_new_file(world: Scratch) -> None:
    world.make("s/new")
    for key, value in move_keys.changes(
        world.txn, reads.volume(world.txn, world.volume), keys.volume(world.volume), 99 * DAY_NS
    ):
        world.txn.put(key, value or b"")
    world.wait(99)
    assert [op.name for op in world.proposals()] == [b"f"]


def test_clones_of_old_files_count_as_new(world: Scratch) -> None:
    for source, name in (("s/d", b"tree"), ("s/d/f", b"file")):
        assert not StagedClone(world, world.resolve(source), world.resolve("s"), name).run().errno
    assert list(world.due(PURGE, "s")) == ["d/f"]


@pytest.mark.parametrize(("damage", "expected"), [("listing", PURGE), ("stray", PURGE), ("lost", "exempt"), ("text", "exempt")])
def test_fsck_repairs_policies(world: Scratch, damage: str, expected: str) -> None:
    top = world.resolve("s")
    key, value = {
        "listing": (keys.policy(world.volume, top), None),
        "stray": (keys.policy(world.volume, 999), codec.MARK),
        "lost": (keys.xattr(top, POLICY), None),
        "text": (keys.xattr(top, POLICY), b"\xff" * len(PURGE)),
    }[damage]
    if value is None:
        world.txn.delete(key)
    else:
        world.txn.put(key, value)
    planned = plan(world.txn)
    assert 61 in {violation.number for violation in planned.found}
    for change in planned.changes:
        if change.new is None:
            world.txn.delete(change.key)
        else:
            world.txn.put(change.key, change.new)
    assert (invariants.check(world.txn), reads.getxattr(world.txn, top, POLICY)) == ([], expected.encode())
