"""The operations on sessions, volumes, quotas and background work: what they refuse, and what they report."""

from __future__ import annotations

import errno
import json
from dataclasses import replace

import pytest

from keelfs.core import codec, invariants, keys, machine, quarantine, reads
from keelfs.core import entry as e
from keelfs.core.cluster import backups
from keelfs.core.data import extents
from keelfs.core.entry import ROOT, Item, Result
from keelfs.core.lock.locks import F_WRLCK
from keelfs.core.model import CLOSING, ORIGIN_SHIFT, ClonePiece, Correction, Ino, Limits
from keelfs.core.ops import clone, destroy_volume, session, set_quota
from keelfs.core.space import quotas
from keelfs.core.tree import inode_removal
from tests.kit.core.core_world import World
from tests.unit.core.core_script import Script, after
from tests.unit.core.staged_clone import StagedClone

TRASH = '{"trash_days":1}'

# --- sessions ---


def test_a_session_records_its_client_and_returns_its_root() -> None:
    world = World()
    result = world.serve(e.OpenSession(world.volume, world.root, b"secret", "host\udc80", "alice"))
    record = reads.session(world.txn, result.first)
    assert record is not None
    assert (record.client, record.identity, record.opened_index) == ("host?", "alice", world.index)
    assert result.inode == reads.getattr(world.txn, world.root)


@pytest.mark.parametrize(("secret", "client", "number"), [(0, 0, 0), (1, 0, errno.EINVAL), (0, 1, errno.EINVAL)])
def test_a_sessions_secret_and_client_name_have_a_length_limit(secret: int, client: int, number: int) -> None:
    world = World()
    op = e.OpenSession(world.volume, world.root, bytes(session.TEXT_MAX + secret), "c" * (session.TEXT_MAX + client))
    assert world.serve(op).errno == number


def test_the_root_of_a_session_is_a_live_directory_of_its_volume() -> None:
    script = after("create /f 0644; mkdir /d 0755")
    world, removed = script.world, script.ino("/d")
    script.run("rmdir /d")
    other = world.serve(e.CreateVolume("other", "{}", 0, 0, 0)).first
    assert world.serve(e.OpenSession(other, world.root, b"", "")).errno == errno.ENOENT
    for root in (script.ino("/f"), removed):
        assert world.serve(e.OpenSession(world.volume, root, b"", "")).errno == errno.ENOTDIR


def test_a_dormant_session_wakes_with_its_results_and_a_closed_one_does_not() -> None:
    world = World()
    item = Item(world.session, 1, 0, e.MkDir(world.root, b"d", 0o755, 0, ROOT))
    wake = e.OpenSession(world.volume, world.root, b"", "", wakes=world.session)
    (first_result,) = world.apply(item)
    world.serve(e.CloseSession(world.session, True, keep=True))
    assert world.apply(item)[0].errno == errno.ESTALE
    assert world.serve(wake) == Result(first=world.session)
    assert world.apply(item) == [first_result._replace(again=True)]
    world.txn.put(keys.session_acked(world.session), codec.encode_acked(0, world.volume, CLOSING))
    assert world.serve(wake).errno == errno.EAGAIN
    world.serve(e.CloseSession(world.session, True))
    assert world.serve(wake).errno == errno.ESTALE


def test_a_second_allocation_of_inode_numbers_keeps_the_first() -> None:
    world = World()
    numbers = [world.do(e.AllocateIds(e.INODE_IDS, 1)).first for _ in range(2)]
    assert [world.inode_of(e.TmpFile(world.root, 0o600, 0, ROOT, ino)).ino for ino in numbers] == numbers


def test_allocated_slice_numbers_stay_below_the_range_of_loaded_volumes() -> None:
    world = World()
    world.txn.put(keys.NEXT_SLICE, codec.encode_counter((1 << ORIGIN_SHIFT) - 2))
    assert [world.do(e.AllocateIds(e.SLICE_IDS, count)).errno for count in (3, 2)] == [errno.ENOSPC, 0]


def test_atime_updates_skip_inodes_that_are_missing_noatime_or_in_another_volume() -> None:
    script = after("create /quiet 0644; create /f 0644")
    script.run("flags /quiet A")
    world = script.world
    foreign = world.serve(e.CreateVolume("other", "{}", 0, 0, 0)).inode
    assert foreign is not None
    assert world.do(e.NoteReads((Ino(99), script.ino("/quiet"), foreign.ino, script.ino("/f")), 1 << 62)).count == 1
    assert script.inode("/f").atime_ns == world.now_ns
    assert world.do(e.NoteReads((script.ino("/f"),), world.now_ns)).count == 0


def test_only_the_service_finishes_deletes_in_a_volume_with_presigned_urls() -> None:
    world = after("create /f 0644; allocate slices 1; write /f 0:0+1 1; truncate /f 0", '{"data_access":"presigned"}').world
    assert (world.do(e.FinishDeletes((1,))).count, world.serve(e.FinishDeletes((1,))).count) == (0, 1)


# --- volumes and quotas ---


def test_the_root_of_a_volume_has_mode_755_by_default() -> None:
    root = World().serve(e.CreateVolume("other", "{}", 0, 0, 0)).inode
    assert root is not None
    assert root.mode == 0o40755


@pytest.mark.parametrize(("inodes", "number"), [(1, errno.ENOSPC), (2, 0)])
def test_a_volume_with_a_trash_needs_two_inodes(inodes: int, number: int) -> None:
    assert World().serve(e.CreateVolume("other", f'{{"trash_days":1,"capacity_inodes":{inodes}}}', 0, 0, 0)).errno == number


def test_volume_numbers_have_32_bits() -> None:
    world = World()
    world.txn.put(keys.NEXT_VOLUME, codec.encode_counter(2**32 - 1))
    assert [world.serve(e.CreateVolume(name, "{}", 0, 0, 0)).errno for name in ("a", "b")] == [0, errno.ENOSPC]


def settings_after(world: World, **changes: object) -> object:
    assert world.serve(e.SetVolume(world.volume, json.dumps(changes))).errno == 0
    return json.loads(reads.volume(world.txn, world.volume).settings_json)


def test_the_slices_from_setting_raises_the_slice_counter_without_being_stored() -> None:
    world = World()
    assert settings_after(world, slices_from=5000) == {}
    assert world.do(e.AllocateIds(e.SLICE_IDS, 1)).first == 5000


def test_an_empty_string_clears_the_store_lost_setting() -> None:
    world = World()
    assert settings_after(world, store_lost="") == {}
    assert settings_after(world, store_lost="file:///old") == {"store_lost": "file:///old"}
    assert settings_after(world, store_lost="") == {}


def test_disabling_compression_stores_a_setting_only_if_compression_was_enabled() -> None:
    world = World()
    assert settings_after(world, compression="none") == {}
    settings_after(world, compression="lz4")
    assert settings_after(world, compression="none") == {"compression": "none"}


@pytest.mark.parametrize("changes", ['{"slices_from":"1"}', '{"store_lost":1}'])
def test_a_setting_of_the_wrong_type_is_refused(changes: str) -> None:
    world = World()
    assert world.serve(e.SetVolume(world.volume, changes)).errno == errno.EINVAL


def test_switching_on_the_trash_returns_the_root_with_its_new_entry() -> None:
    script = Script()
    result = script.world.serve(e.SetVolume(script.world.volume, TRASH))
    assert result == Result(inode=script.inode("/"), arrivals=((script.inode("/"), b".trash"),))


def test_a_destroy_volume_step_closes_a_limited_number_of_sessions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(destroy_volume, "STEP_WORK", 32)  # two sessions without locks or results
    world = World()
    for _ in range(4):
        world.open_session()
    for remaining in (3, 1):
        assert world.serve(e.DestroyVolume(world.volume, 10)).count == 1
        assert len(list(reads.sessions(world.txn))) == remaining


def test_a_destroyed_volume_leaves_no_quarantine() -> None:
    world = World()
    world.txn.put(keys.quarantine(world.volume), quarantine.encode(quarantine.Quarantine(1, 1, "damage")))
    while world.serve(e.DestroyVolume(world.volume, 10)).count:
        pass
    assert world.txn.get(keys.quarantine(world.volume)) is None


@pytest.mark.parametrize(
    ("limits", "number"),
    [
        (Limits(bytes=set_quota.LIMIT_MAX, soft_bytes=set_quota.LIMIT_MAX, grace_s=set_quota.GRACE_MAX_S), 0),
        (Limits(bytes=set_quota.LIMIT_MAX + 1), errno.EINVAL),
        (Limits(grace_s=set_quota.GRACE_MAX_S + 1), errno.EINVAL),
        (Limits(trash_bytes=-1), errno.EINVAL),
    ],
)
def test_quota_limits_out_of_range_are_refused(limits: Limits, number: int) -> None:
    world = World()
    assert world.serve(e.SetQuota(world.volume, e.QUOTA_USER, 7, limits)).errno == number


def test_a_quota_is_set_only_on_a_live_directory_of_the_volume() -> None:
    script = after("mkdir /d 0755")
    world, inode = script.world, script.inode("/d")
    op = e.SetQuota(world.volume, e.QUOTA_DIRECTORY, inode.ino, Limits(inodes=1))
    assert world.serve(op).inode == inode
    other = world.serve(e.CreateVolume("other", "{}", 0, 0, 0)).first
    assert world.serve(replace(op, volume=other)).errno == errno.ENOENT
    script.run("rmdir /d")
    assert world.serve(op).errno == errno.ENOENT


def test_usage_correction_starts_the_quota_grace_once_and_refuses_negative_usage() -> None:
    world = after("quota / soft_inodes=2 grace_s=9").world

    def since_after(files: int, dirs: int) -> int:
        assert world.serve(e.Repair((), (Correction(keys.tree(world.root), 0, files, dirs),))).count == 1
        return quotas.of_directory(world.txn, world.root).since_ns

    assert since_after(2, 1) == (started := world.now_ns)
    assert (since_after(1, 0), since_after(-3, -1)) == (started, 0)
    for change in ((-1, 0, 0), (0, -9, 0), (0, 0, -9)):
        for key in (keys.tree(world.root), keys.ledger(world.volume)):
            assert world.serve(e.Repair((), (Correction(key, *change),))).errno == errno.ESTALE
    assert world.serve(e.Repair((), (Correction(keys.tree(99), 1, 0, 0),))).errno == errno.ESTALE


def test_removing_and_setting_a_soft_limit_restarts_its_grace_time() -> None:
    """A node must not rely on memory outside the state, or it would diverge from a node that restarted in between."""
    world = after("mkdir /a 0755; mkdir /b 0755").world
    soft = Limits(soft_inodes=1, grace_s=9)
    for limits in (soft, None, soft):
        assert not world.serve(e.SetQuota(world.volume, e.QUOTA_DIRECTORY, world.root, limits)).errno
    assert quotas.of_directory(world.txn, world.root).since_ns == world.now_ns


# --- background work ---


def test_background_steps_refuse_an_unknown_volume_or_a_zero_limit() -> None:
    world = World()
    for volume in (99, 1 << 32):
        assert world.serve(e.Sweep(volume, 1, (), 0)).errno == errno.ENOENT
    assert world.serve(e.Sweep(world.volume, 0, (), 0)).errno == errno.EINVAL
    assert world.serve(e.Reap((), 0)).errno == errno.EINVAL


def test_reap_skips_non_orphans_and_counts_the_deferred_orphans(monkeypatch: pytest.MonkeyPatch) -> None:
    script = after("create /f 0644; allocate slices 4")
    world = script.world
    orphans = [world.inode_of(e.TmpFile(world.root, 0o600, 0, ROOT)).ino for _ in range(4)]
    for number, ino in enumerate(orphans, 1):
        script.run(f"write #{ino} 0:0+1 {number}")
    monkeypatch.setattr(inode_removal, "STEP_WORK", 2 * extents.work(world.txn.data[keys.chunk(orphans[0], 0)]))
    result = world.serve(e.Reap((Ino(99), script.ino("/f"), *orphans), 10))
    assert 0 < result.count < 4
    assert (result.first, list(reads.orphans(world.txn))) == (4 - result.count, orphans[result.count :])


def test_an_eviction_reports_its_slices_entries_and_open_files() -> None:
    script = after("create /a 0644; create /b 0644; create /c 0644; allocate slices 1; write /a 0:0+1 1", TRASH)
    world = script.world
    victims = tuple([world.inode_of(e.Unlink(world.root, name, ROOT)).ino for name in (b"a", b"b", b"c")])
    result = world.serve(e.Sweep(world.volume, 100, victims[1:2], 1 << 62, victims=victims[:2]))
    assert (result.first, result.count) == (1, 2)
    assert [name[-1:] for _, name in result.arrivals] == [b"a", b"b"]
    assert [inode.ino for inode, _ in result.survivors] == [victims[1]]


def test_unlink_after_an_eviction_in_the_same_entry_gets_a_new_trash_directory() -> None:
    world = after("create /a 0644; create /b 0644", TRASH).world
    evict = e.Sweep(world.volume, 100, (), 1 << 62, victims=(world.resolve("/a"),))
    items = [Item(0, 0, 0, op) for op in (e.Unlink(world.root, b"a", ROOT), evict, e.Unlink(world.root, b"b", ROOT))]
    first, _, second = machine.apply(world.txn, e.Entry(world.index + 1, world.now_ns, tuple(items), world.volume))
    assert first.arrivals[-1][0].ino != second.arrivals[-1][0].ino


def test_a_release_of_deletions_ends_at_its_steady_time_even_if_the_clock_is_ahead() -> None:
    """The queue has steady times. With the time of day, a release also covered the removals that followed it."""
    world = after("create /f 0644").world
    steady_ns, item = world.now_ns + 5, Item(0, 0, 0, e.ReleaseDeletions(world.volume))
    machine.apply(world.txn, e.Entry(world.index + 1, steady_ns, (item,), 0, steady_ns + 10**12))
    assert backups.released_ns(world.txn, world.volume) == steady_ns - 1


def test_a_session_is_closed_even_if_its_locks_are_damaged() -> None:
    world = after("create /f 0644").world
    ino = world.resolve("/f")
    assert world.do(e.SetLock(ino, 1, e.LOCK_RECORD, F_WRLCK, 0, 0, 1)).errno == 0
    for key, _ in list(world.txn.scan(keys.LOCKS)):
        world.txn.put(key, b"damaged")
    entry = e.Entry(world.index + 1, world.now_ns, (Item(0, 0, 0, e.CloseSession(world.session, True)),), world.volume)
    assert machine.contain(world.txn, entry) == [Result(count=1, damaged=True)]
    assert reads.session(world.txn, world.session) is None


def test_a_sweep_reports_the_expired_hour_directory_of_the_trash() -> None:
    world = after("create /f 0644; unlink /f; wait 200000", TRASH).world
    assert [name for _, name in world.serve(e.Sweep(world.volume, 10, (), 1 << 62)).arrivals] == [b"1970-01-01-00"]


# --- clones ---


def test_a_clone_step_that_conflicts_with_the_partial_copy_is_refused() -> None:
    script = after("mkdir /d 0755; create /d/f 0644")
    world = script.world
    top, file = StagedClone(world, script.ino("/d"), world.root, b"copy").pieces

    def step(at: int, *pieces: ClonePiece, numbers: int = 3) -> int:
        return world.serve(e.GrowClone(world.session, 1, world.volume, numbers, at, pieces)).errno

    assert [step(0), step(0, top, numbers=0), step(0, top, file, numbers=1)] == [errno.EINVAL] * 3
    assert [step(0, top._replace(name=b"x")), step(0, top, file._replace(number=2))] == [errno.EINVAL] * 2
    assert step(0, top, file, file._replace(number=2)) == errno.EEXIST
    assert step(0, top, file) == 0
    assert step(2, file._replace(number=2)) == errno.EEXIST
    assert step(2, file._replace(number=2, parent=1)) == errno.EEXIST
    assert step(2, ClonePiece(2, 0, b"link")) == errno.ENOENT
    assert world.serve(e.DropClone(world.session, 1)) == Result(count=1)


def test_a_refused_step_of_a_clone_changes_nothing() -> None:
    script = after(
        "as 7:7; mkdir /d 0755; create /d/f 0644; allocate slices 1; write /d/f 0:0+8192 1; link /d/f /d/g; symlink f /d/l; "
        "setxattr /d/f user.a b; setfacl /d/f u::rw-,u:8:r--,g::r--,m::r--,o::r--"
    )
    staged = StagedClone(script.world, script.ino("/d"), script.world.root, b"copy")
    script.run("quota u7 inodes=4")
    before = dict(script.world.txn.data)
    assert staged.grow(10).errno == errno.EDQUOT
    assert {key for key, _ in before.items() ^ script.world.txn.data.items()} <= {keys.TIME}


@pytest.mark.parametrize("write", ["0:0+5 1 5@0 inline", "0:0+8192 1"])
def test_a_clone_fails_if_a_slice_was_freed_meanwhile(write: str) -> None:
    script = after(f"create /f 0644; allocate slices 1; write /f {write}")
    staged = StagedClone(script.world, script.ino("/f"), script.world.root, b"copy")
    script.run("truncate /f 0")
    assert staged.run().errno == errno.ENODATA
    assert invariants.check(script.world.txn) == []


def test_a_clone_staged_in_another_volume_fails_with_exdev() -> None:
    script = after("create /f 0644")
    world = script.world
    (piece,) = StagedClone(world, script.ino("/f"), world.root, b"copy").pieces
    other = world.serve(e.CreateVolume("other", "{}", 0, 0, 0)).first
    assert world.serve(e.GrowClone(world.session, world.seq + 1, other, 1, 0, (piece,))).count == 1
    assert world.send(e.Clone(script.ino("/f"), world.root, b"copy", ROOT)).errno == errno.EXDEV


def test_a_clone_has_its_own_birth_time_and_version() -> None:
    script = after("create /f 0644")
    staged = StagedClone(script.world, script.ino("/f"), script.world.root, b"copy")
    staged.grow(1)
    born_ns = script.world.now_ns
    staged.place()
    assert (script.inode("/copy").btime_ns, script.inode("/copy").version) == (born_ns, script.world.index)


def test_a_directory_clone_respects_the_link_and_depth_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    script = after("mkdir /d 0755; mkdir /e 0755")
    monkeypatch.setattr(clone, "LINK_MAX", 4)
    assert script.run("clone /d /copy") == "EMLINK"
    monkeypatch.setattr(clone, "DEPTH_MAX", 1)
    assert script.run("clone /d /e/copy") == "ENAMETOOLONG"
    assert invariants.check(script.world.txn) == []


def test_a_step_of_a_clone_is_charged_for_all_its_inodes_and_for_later_chunks() -> None:
    script = after("as 7:7; mkdir /d 0755; create /d/f 0644; allocate slices 1; write /d/f 0:0+8192 1")
    world = script.world
    top, file = StagedClone(world, script.ino("/d"), world.root, b"copy").pieces

    def step(at: int, *pieces: ClonePiece) -> int:
        return world.serve(e.GrowClone(world.session, 1, world.volume, 2, at, pieces)).errno

    script.run("quota u7 inodes=3")
    assert step(0, top, file) == errno.EDQUOT
    script.run("quota u7 inodes=4 bytes=12288")
    assert step(0, top, file._replace(chunks=())) == 0
    assert step(2, ClonePiece(1, chunks=file.chunks)) == errno.EDQUOT
    script.run("quota u7 inodes=4 bytes=16384")
    assert step(2, ClonePiece(1, chunks=file.chunks)) == 0
    assert invariants.check(world.txn) == []
