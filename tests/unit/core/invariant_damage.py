"""A state with a sample of each kind of record, and ways to damage it that break each invariant."""

from __future__ import annotations

from collections.abc import Callable

from keelfs.core import codec, keys, quarantine, receipts
from keelfs.core import entry as e
from keelfs.core.cluster import positions, succession
from keelfs.core.codec import Ledger
from keelfs.core.data import extents
from keelfs.core.entry import ROOT
from keelfs.core.inode import acl, acl_store
from keelfs.core.inode.inode_flags import TRASH
from keelfs.core.lock import locks
from keelfs.core.model import Extent, Limits, StateSettings, Usage
from keelfs.core.space import budgets
from tests.kit.acl_text import to_bytes
from tests.kit.core.core_world import DictTxn, World
from tests.unit.core.staged_clone import StagedClone


def world() -> World:
    """Return a sound state with these inodes:

    - 2: the root
    - 3: the directory d
    - 4: the file d/f, with two names and data
    - 5: the symlink s
    - 6: an orphan
    - 18: the trash, with the hour 20, root's directory 21 in that hour, and the removed file 19 in that directory
    - 22: a tree that is being removed
    - 23: an unfinished clone that has no name yet
    """
    sample = World(txn=DictTxn())
    sample.do(e.MkDir(2, b"d", 0o755, 0, ROOT))
    sample.do(e.Create(3, b"f", 0o644, 0, False, ROOT))
    sample.do(e.Link(4, 2, b"g", ROOT))
    sample.do(e.SymLink(2, b"s", b"target", ROOT))
    sample.do(e.Create(2, b"o", 0o644, 0, False, ROOT))
    sample.do(e.Unlink(2, b"o", ROOT))
    sample.do(e.AllocateIds(e.SLICE_IDS, 10))
    sample.do(e.AllocateIds(e.INODE_IDS, 10))
    sample.do(e.CommitSlices(4, (e.NewSlice(0, 0, 1, 10, 0, 10), e.NewSlice(0, 10, 2, 5, 0, 5, b"i" * 5)), 0, False))
    sample.do(e.SetXattr(4, b"user.a", b"b", 0, ROOT))
    sample.send(e.MkDir(2, b"e", 0o755, 0, ROOT))
    sample.do(e.SetXattr(4, acl.ACCESS, SAMPLE_ACL, 0, ROOT))
    sample.do(e.SetXattr(3, acl.DEFAULT, SAMPLE_ACL, 0, ROOT))
    sample.send(e.SetLock(4, 7, e.LOCK_RECORD, locks.F_WRLCK, 0, 9, 1))
    sample.send(e.SetLock(4, 8, e.LOCK_RECORD, locks.F_WRLCK, 5, 6, 1, wait=True))
    sample.serve(e.SetVolume(1, '{"trash_days":1}'))
    sample.do(e.Create(2, b"t", 0o644, 0, False, ROOT))
    sample.do(e.Unlink(2, b"t", ROOT))
    sample.do(e.MkDir(2, b"r", 0o755, 0, ROOT))
    sample.do(e.RemoveTree(2, b"r", True, ROOT))
    StagedClone(sample, sample.resolve("e"), 2, b"c").grow(1)
    return sample


def change(ino: int, **fields: int) -> Callable[[dict[bytes, bytes]], None]:
    def damage(data: dict[bytes, bytes]) -> None:
        key = keys.inode(ino)
        data[key] = codec.encode_inode(codec.decode_inode(ino, data[key])._replace(**fields))

    return damage


def put(key: bytes, value: bytes) -> Callable[[dict[bytes, bytes]], None]:
    return lambda data: data.update({key: value})


def drop(key: bytes) -> Callable[[dict[bytes, bytes]], None]:
    return lambda data: data.pop(key) and None


def rename(parent: int, old: bytes, new: bytes) -> Callable[[dict[bytes, bytes]], None]:
    def damage(data: dict[bytes, bytes]) -> None:
        value = data.pop(keys.dentry(parent, old))
        ino, kind, cookie = codec.decode_dentry(value)
        data[keys.dentry(parent, new)] = value
        data[keys.listing(parent, cookie)] = codec.encode_listing(ino, kind, new)

    return damage


def rewrite(old: bytes, new: bytes) -> Callable[[dict[bytes, bytes]], None]:
    """Return damage that replaces the stored ACL `old` with `new`, and updates the digest index to match."""

    def damage(data: dict[bytes, bytes]) -> None:
        del data[keys.acl_number(acl_store.digest(1, old))]
        data[keys.acl_number(acl_store.digest(1, new))] = codec.encode_counter(1)
        data[keys.acl(1)] = codec.encode_acl(1, 2, new)

    return damage


def lock(ino: int, *held: locks.Lock) -> Callable[[dict[bytes, bytes]], None]:
    """Return damage that replaces the held locks of an inode, and keeps its waiters."""

    def damage(data: dict[bytes, bytes]) -> None:
        key = keys.locks(ino, e.LOCK_RECORD)
        before = locks.decode(data[key]) if key in data else locks.LockSet()
        data[key] = locks.encode(before._replace(held=held))

    return damage


SAMPLE_ACL = to_bytes("u::rw-,u:1000:r--,g::r--,m::r--,o::---")


LOCK = locks.Lock(1, 7, locks.F_WRLCK, 0, 9, 1)


SLICE = Extent(0, 10, 1, 0, 10, False)


DAMAGE = {
    1: [put(b"?", b""), put(keys.inode(9), b"x"), put(keys.orphan(6), b""), put(b"Ishort", b"x" * 91)],
    2: [put(keys.dentry(3, b"f"), codec.encode_dentry(99, 8, 3)), put(keys.dentry(4, b"x"), codec.encode_dentry(4, 8, 3))],
    3: [change(4, nlink=3), change(5, nlink=2)],
    4: [change(2, nlink=9)],
    5: [drop(keys.listing(3, 3)), drop(keys.dentry(3, b"f")), put(keys.listing(3, 3), codec.encode_listing(4, 8, b"x"))],
    6: [change(3, parent=4), change(3, parent=3), change(2, parent=3)],
    7: [change(4, parent=3), drop(keys.link(4, 2)), put(keys.link(5, 2), codec.encode_names(1, 0)), change(5, parent=3)],
    8: [drop(keys.orphan(6)), put(keys.orphan(5), b"\x01"), put(keys.orphan(99), b"\x01"), change(6, parent=2)],
    9: [change(3, next_cookie=3), put(keys.dentry(3, b"f"), codec.encode_dentry(4, 8, 2))],
    10: [change(4, allocated=14), drop(keys.chunk(4, 0))],
    11: [
        change(4, size=14),
        put(keys.chunk(5, 0), extents.encode([SLICE])),
        put(keys.chunk(4, 0), extents.encode([SLICE, SLICE._replace(pos=9)])),
        put(keys.chunk(4, 0), extents.encode([SLICE._replace(length=11)])),
        put(keys.chunk(4, 1), extents.run(1)),
        put(keys.chunk(4, 2), extents.run(5)),
    ],
    12: [
        put(keys.pending_deletion(1), codec.encode_pending_deletion(10, 1, 0)),
        put(keys.chunk(4, 1), extents.encode([SLICE])),
    ],
    13: [
        drop(keys.inline(2)),
        put(keys.inline(3), b"x"),
        put(keys.inline(2), b"x"),
        put(keys.slice_class(2), b"\1" + bytes(14)),
        put(keys.class_change(1, 2), b"\1" + bytes(4)),
    ],
    14: [
        put(keys.ledger(1), codec.encode_ledger(Ledger(Usage(8192, 6), StateSettings(0, 0, 4096)))),
        drop(keys.ledger(1)),
        change(4, volume=7),
    ],
    15: [put(keys.NEXT_INO, codec.encode_counter(4)), drop(keys.NEXT_SLICE), put(b"Nx", codec.encode_counter(4))],
    16: [
        drop(keys.session(1)),
        put(keys.session_acked(1), codec.encode_acked(1, 1)),
        put(keys.result(9, 1), codec.encode_result(e.Result())),
        put(keys.claim(9, 4), codec.MARK),
        put(keys.late_writes(9, 4), codec.encode_ranges([(4, 1)])),
    ],
    17: [
        put(keys.inode_allocation(1), codec.encode_ranges([(4, 4)])),
        put(keys.inode_allocation(1), codec.encode_ranges([(9, 10), (10, 11)])),
        put(keys.inode_allocation(9), codec.encode_ranges([(9, 9)])),
    ],
    18: [change(4, xattr_list=8), drop(keys.xattr(4, b"user.a")), put(keys.xattr(99, b"user.a"), b"")],
    19: [drop(keys.symlink(5)), put(keys.symlink(4), b"x"), change(5, size=5)],
    20: [drop(keys.volume_name("vol")), change(2, mode=0o100644)],
    21: [
        put(keys.acl(1), codec.encode_acl(1, 3, SAMPLE_ACL)),
        put(keys.acl(1), codec.encode_acl(2, 2, SAMPLE_ACL)),
        put(keys.acl(2), codec.encode_acl(1, 1, SAMPLE_ACL)),
        drop(keys.acl(1)),
        change(4, acl=2),
    ],
    22: [
        drop(keys.acl_number(acl_store.digest(1, SAMPLE_ACL))),
        put(keys.acl_number(b"x" * 32), codec.encode_counter(1)),
        rewrite(SAMPLE_ACL, SAMPLE_ACL[:-8]),
        rewrite(SAMPLE_ACL, SAMPLE_ACL[:-4] + bytes(4)),
    ],
    23: [change(4, mode=0o100666), rewrite(SAMPLE_ACL, to_bytes("u::rw-,g::r--,o::---"))],
    24: [change(4, default_acl=1), change(5, acl=1)],
    25: [
        drop(keys.locked_by(1, 4, 0)),
        put(keys.locked_by(1, 5, 0), codec.MARK),
        drop(keys.lock_wait(1, 3)),
        put(keys.lock_wait(1, 4), codec.encode_lock_wait(codec.LockWait(4, 0, 8))),
        lock(4, LOCK._replace(session=9)),
        lock(5, LOCK),
        lock(99, LOCK),
    ],
    26: [
        lock(4, LOCK, LOCK._replace(owner=8)),
        lock(4, LOCK._replace(first=5), LOCK._replace(last=3)),
        lock(4, LOCK._replace(last=3), LOCK._replace(first=4)),
        lock(4, LOCK._replace(last=2**63)),
        lock(4, LOCK._replace(type=2)),
        lock(4, LOCK._replace(first=7)),
    ],
    27: [
        put(keys.tree(3), codec.encode_account(codec.AccountRecord(2, 0, 1, 0, None, 0, False))),
        put(keys.tree(3), codec.encode_account(codec.AccountRecord(3, 4096, 1, 0, None, 0, False))),
        put(keys.tree(4), codec.encode_account(codec.AccountRecord(2, 0, 0, 0, None, 0, False))),
        drop(keys.tree(3)),
        change(3, parent=3),
    ],
    28: [
        drop(keys.owner(1, keys.USER, 0)),
        put(keys.owner(1, keys.GROUP, 7), codec.encode_account(codec.AccountRecord(0, 0, 0, 0, None, 0, False))),
        change(4, uid=7),
    ],
    29: [
        put(keys.limited(1, 3), codec.MARK),
        put(keys.tree(3), codec.encode_account(codec.AccountRecord(2, 4096, 1, 0, Limits(1), 0, False))),
        put(keys.owner(1, keys.USER, 7), codec.encode_account(codec.AccountRecord(0, 0, 0, 0, Limits(1), 5, False))),
    ],
    33: [
        drop(keys.trash(1)),
        put(keys.trash(1), codec.encode_trash(18, 2)),
        put(keys.trash(1), codec.encode_trash(17, 1)),
        change(18, flags=0),
        change(21, flags=0, uid=7),
        change(3, flags=TRASH),
        rename(18, b"1970-01-01-00", b"x"),
        rename(20, b"0", b"7"),
    ],
    34: [rename(21, b"2-19-t", b"t"), rename(21, b"2-19-t", b"2-20-t")],
    35: [drop(keys.detached(1, 22)), put(keys.detached(1, 3), codec.encode_ranges([]))],
    36: [
        put(keys.slice_allocation(1), codec.encode_ranges([(3, 5), (5, 7)])),
        put(keys.slice_allocation(1), codec.encode_ranges([(6, 7), (3, 5)])),
        put(keys.slice_allocation(1), codec.encode_ranges([])),
        put(keys.slice_allocation(9), codec.encode_ranges([(10, 10)])),
    ],
    38: [
        put(keys.clone(1, 9), codec.encode_clone(codec.CloneRecord(1, 99, 1, 1))),
        put(keys.clone(1, 9), codec.encode_clone(codec.CloneRecord(1, 3, 1, 1))),
        put(keys.clone(1, 2), codec.encode_clone(codec.CloneRecord(9, 23, 2, 1))),
        put(keys.clone(1, 2), codec.encode_clone(codec.CloneRecord(1, 23, 3, 1))),
    ],
    40: [
        put(keys.mirrored_by("m"), positions.encode(positions.MirrorPosition("m", "h:1", 1, 1 << 62, 1 << 62))),
        put(keys.mirrored_by("m"), positions.encode(positions.MirrorPosition("m", "h:1", 1, 2, 1))),
    ],
    41: [
        lambda data: data.update(
            {
                keys.EPOCH: succession.encode(succession.Handover(2, "a", "h:1", 1, "", 1)),
                keys.FENCE: succession.encode(succession.Handover(2, "b", "h:2", 1, "", 2)),
            }
        )
    ],
    44: [lambda data: data.update({keys.quarantine(1): quarantine.encode(quarantine.Quarantine(1, 1, "test"))})],
    48: [
        put(keys.removal(3), budgets.encode_removal(budgets.Removal(budgets.Stage.KEPT, 1, 99, 3, budgets.NOTHING, ()))),
        put(keys.budget(keys.tree(2)), budgets.encode_budget(budgets.Budget(1, budgets.NOTHING._replace(inodes=1)))),
        put(keys.queued(keys.ledger(1), 99), codec.encode_counter(3)),
    ],
    49: [put(keys.snapshot_age(1, 2, 0, 99), codec.MARK)],
    50: [put(keys.changed(99, keys.inode(3)), codec.encode_count(1))],
    60: [put(keys.junction(1, "other"), codec.encode_counter(3))],
    61: [put(keys.policy(1, 3), codec.MARK)],
    62: [put(keys.use_page(1, 9), b"\x01" * 513)],
    63: [
        put(keys.receipt_generation(9), receipts.encode_generation(receipts.Generation(1, 0))),
        put(keys.receipts(1, 1) + b"c" + bytes(16), codec.encode_count(1)),
    ],
    64: [put(keys.lost_directory(1, 7, 3), codec.MARK), put(keys.lost_report(9, 3), codec.encode_counter(1))],
}
