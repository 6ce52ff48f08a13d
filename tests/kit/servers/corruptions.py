"""Corruptions that a bad disk or a bug may cause: each with the invariant that must detect it, and the data it destroys.

`lost` lists the paths whose contents the corruption destroys. `moved` lists the paths that lose their names, and must appear in
lost+found after the repair. Everything else must keep its path and contents.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from keelfs.core import codec, keys
from keelfs.core.codec import AccountRecord, Ledger
from keelfs.core.data import extents
from keelfs.core.inode import acl_store
from keelfs.core.lock import locks
from keelfs.core.model import StateSettings, Usage
from keelfs.core.tree import orphan_mark
from tests.kit.servers.fsck_scene import ACL, Editor


@dataclass(frozen=True)
class Corruption:
    number: int
    edit: Callable[[Editor], None]
    lost: tuple[str, ...] = ()
    moved: tuple[str, ...] = ()


ALL: dict[str, Corruption] = {}


def corrupts(number: int, *, lost: tuple[str, ...] = (), moved: tuple[str, ...] = ()) -> Callable[..., None]:
    def register(edit: Callable[[Editor], None]) -> None:
        ALL[edit.__name__] = Corruption(number, edit, lost, moved)

    return register


# --- values that cannot be read ---------------------------------------------------------------------------------------


@corrupts(1)
def a_key_of_an_unknown_kind(edit: Editor) -> None:
    edit.put(b"?junk", b"junk")


@corrupts(1)
def an_inode_cut_short(edit: Editor) -> None:
    key = keys.inode(edit.ino["d/big"])
    edit.put(key, edit.get(key)[:50])


@corrupts(1)
def a_directory_of_another_version(edit: Editor) -> None:
    key = keys.inode(edit.ino["d"])
    edit.put(key, b"\xff" + edit.get(key)[1:])


@corrupts(1)
def an_entry_that_is_noise(edit: Editor) -> None:
    edit.put(edit.entry("d/big")[0], b"noise")


@corrupts(1, lost=("d/big",))
def extents_cut_within_a_record(edit: Editor) -> None:
    edit.put(edit.chunk("d/big"), edit.get(edit.chunk("d/big"))[:-3])


@corrupts(1)
def a_ledger_that_is_noise(edit: Editor) -> None:
    edit.put(keys.ledger(1), b"\x01")


@corrupts(1)
def a_session_that_is_noise(edit: Editor) -> None:
    edit.put(keys.session(edit.scene.session), b"\x01")


# --- names and directories --------------------------------------------------------------------------------------------


@corrupts(2)
def an_inode_is_gone(edit: Editor) -> None:
    edit.drop(keys.inode(edit.ino["d/big"]))


@corrupts(2)
def a_directory_is_gone(edit: Editor) -> None:
    edit.drop(keys.inode(edit.ino["e/x"]))


@corrupts(2)
def an_entry_names_a_wrong_inode(edit: Editor) -> None:
    key, _ = edit.entry("d/big")
    edit.put(key, codec.encode_dentry(edit.ino["d/big"] ^ 64, 8, codec.decode_dentry(edit.get(key)).cookie))


@corrupts(2)
def a_directory_that_counts_as_removed(edit: Editor) -> None:
    edit.change("d", nlink=0)


@corrupts(2)
def an_entry_of_another_type(edit: Editor) -> None:
    key, listing = edit.entry("d/big")
    edit.put(key, codec.encode_dentry(edit.ino["d/big"], 10, codec.decode_dentry(edit.get(key)).cookie))
    edit.put(listing, codec.encode_listing(edit.ino["d/big"], 10, b"big"))


@corrupts(2)
def an_inode_of_another_volume(edit: Editor) -> None:
    edit.change("e/x", volume=2)


@corrupts(2)
def an_inode_of_no_volume(edit: Editor) -> None:
    edit.change("d/big", volume=77)


@corrupts(3, moved=("d/big",))
def a_file_lost_its_name(edit: Editor) -> None:
    edit.drop(*edit.entry("d/big"))


@corrupts(6, moved=("e", "e/twice", "e/x", "e/x/y", "e/x/y/deep"))
def a_directory_lost_its_name(edit: Editor) -> None:
    edit.drop(*edit.entry("e"))


@corrupts(3)
def one_of_two_names_is_gone(edit: Editor) -> None:
    """Remove the directory entry of one of a file's two hard links."""
    edit.drop(edit.entry("e/twice")[0])


@corrupts(3)
def a_wrong_link_count(edit: Editor) -> None:
    edit.change("d/big", nlink=7)


@corrupts(3)
def a_named_file_that_counts_as_removed(edit: Editor) -> None:
    edit.change("d/big", nlink=0)


@corrupts(4)
def a_directory_with_a_wrong_link_count(edit: Editor) -> None:
    edit.change("e", nlink=9)


@corrupts(5)
def an_entry_that_is_only_listed(edit: Editor) -> None:
    edit.drop(edit.entry("d/big")[0])


@corrupts(5)
def an_entry_that_is_not_listed(edit: Editor) -> None:
    edit.drop(edit.entry("d/big")[1])


@corrupts(5)
def two_entries_with_the_same_cookie(edit: Editor) -> None:
    key, _ = edit.entry("d/big")
    _, other = edit.entry("d/small")
    edit.put(key, codec.encode_dentry(edit.ino["d/big"], 8, keys.number_at(other, 9)))


@corrupts(6)
def a_directory_with_two_names(edit: Editor) -> None:
    value = edit.get(edit.entry("e/x")[0])
    edit.put(keys.dentry(edit.ino["e"], b"x again"), value[:-4] + (99).to_bytes(4, "big"))
    edit.put(keys.listing(edit.ino["e"], 99), codec.encode_listing(edit.ino["e/x"], 4, b"x again"))


@corrupts(6)
def a_directory_with_another_parent(edit: Editor) -> None:
    edit.change("e/x", parent=edit.ino["d"])


@corrupts(6, moved=("e/x", "e/x/y", "e/x/y/deep"))
def a_directory_in_itself(edit: Editor) -> None:
    edit.drop(*edit.entry("e/x"))
    edit.put(keys.dentry(edit.ino["e/x/y"], b"x"), codec.encode_dentry(edit.ino["e/x"], 4, 100))
    edit.put(keys.listing(edit.ino["e/x/y"], 100), codec.encode_listing(edit.ino["e/x"], 4, b"x"))
    edit.change("e/x", parent=edit.ino["e/x/y"])


@corrupts(7)
def a_file_with_another_parent(edit: Editor) -> None:
    edit.change("d/big", parent=edit.ino["e"])


@corrupts(7)
def missing_link_record_of_a_hard_link(edit: Editor) -> None:
    edit.drop(keys.link(edit.ino["d/twice"], edit.ino["d"]))


@corrupts(8)
def an_orphan_without_its_mark(edit: Editor) -> None:
    edit.drop(keys.orphan(edit.ino["d/gone"]))


@corrupts(8)
def a_living_file_marked_as_an_orphan(edit: Editor) -> None:
    """Mark a file that still has a name as an orphan. Without a repair, it would be reaped."""
    edit.put(keys.orphan(edit.ino["d/big"]), orphan_mark.encode())


@corrupts(9)
def cookies_would_be_reused(edit: Editor) -> None:
    edit.change("d", next_cookie=3)


@corrupts(2)
def a_directory_that_says_it_is_a_file(edit: Editor) -> None:
    edit.change("e", mode=0o100755, next_cookie=0)


@corrupts(11)
def a_file_that_says_it_is_a_pipe(edit: Editor) -> None:
    edit.change("d/big", mode=0o010640)


# --- contents ---------------------------------------------------------------------------------------------------------


@corrupts(10)
def a_wrong_allocation(edit: Editor) -> None:
    edit.change("d/big", allocated=1)


@corrupts(11)
def a_file_shorter_than_its_contents(edit: Editor) -> None:
    edit.change("d/big", size=10)


@corrupts(11)
def an_extent_longer_than_its_slice(edit: Editor) -> None:
    (extent,) = extents.decode(edit.get(edit.chunk("d/big")))
    edit.put(edit.chunk("d/big"), extents.encode([extent._replace(length=extent.length + 1)]))


@corrupts(12)
def a_shared_slice_with_one_owner(edit: Editor) -> None:
    """Drop a shared slice's reference count. Without a repair, the slice would be deleted with the first of its files."""
    edit.drop(keys.slice_refs(edit.slice["d/big"]))


@corrupts(12)
def a_slice_in_use_is_to_be_deleted(edit: Editor) -> None:
    edit.put(keys.pending_deletion(edit.slice["d/big"]), codec.encode_pending_deletion(1, 1, 0))


@corrupts(13, lost=("d/small",))
def inline_bytes_are_gone(edit: Editor) -> None:
    edit.drop(keys.inline(edit.slice["d/small"]))


@corrupts(13)
def inline_bytes_without_a_file(edit: Editor) -> None:
    edit.put(keys.inline(edit.slice["d/small"] + 50), b"x")


@corrupts(13)
def an_inline_slice_said_to_be_in_objects(edit: Editor) -> None:
    (extent,) = extents.decode(edit.get(edit.chunk("d/small")))
    edit.put(edit.chunk("d/small"), extents.encode([extent._replace(inline=False)]))


# --- volumes, numbers, clients ----------------------------------------------------------------------------------------


@corrupts(14)
def a_volume_with_a_wrong_usage(edit: Editor) -> None:
    edit.put(keys.ledger(1), codec.encode_ledger(Ledger(Usage(1 << 40, 3), StateSettings(0, 0, 4096))))


@corrupts(15)
def inode_numbers_would_be_reused(edit: Editor) -> None:
    edit.put(keys.NEXT_INO, codec.encode_counter(4))


@corrupts(15)
def slice_numbers_would_be_reused(edit: Editor) -> None:
    edit.put(keys.NEXT_SLICE, codec.encode_counter(1))


@corrupts(16)
def a_session_without_its_acknowledged_seq(edit: Editor) -> None:
    edit.drop(keys.session_acked(edit.scene.session))


@corrupts(17)
def an_allocation_of_numbers_in_use(edit: Editor) -> None:
    edit.put(keys.inode_allocation(edit.scene.session), codec.encode_ranges([(edit.ino["d"], edit.ino["d"] + 3)]))


@corrupts(36)
def slice_numbers_of_a_missing_session(edit: Editor) -> None:
    edit.put(keys.slice_allocation(edit.scene.session + 7), codec.encode_ranges([(1, 50)]))


@corrupts(18)
def a_wrong_length_of_attribute_names(edit: Editor) -> None:
    edit.change("d/big", xattr_list=0)


@corrupts(19, lost=("link",))
def a_link_without_target(edit: Editor) -> None:
    edit.drop(keys.symlink(edit.ino["link"]))


@corrupts(20)
def a_volume_missing_from_the_name_index(edit: Editor) -> None:
    edit.drop(keys.volume_name("vol"))


@corrupts(20)
def a_volume_without_its_root(edit: Editor) -> None:
    edit.drop(keys.inode(edit.ino[""]))


@corrupts(21)
def an_acl_with_a_wrong_use_count(edit: Editor) -> None:
    stored_acl = codec.decode_acl(edit.get(keys.acl(1)))
    edit.put(keys.acl(1), codec.encode_acl(stored_acl.volume, 9, stored_acl.value))


@corrupts(21)
def an_acl_of_another_volume(edit: Editor) -> None:
    stored_acl = codec.decode_acl(edit.get(keys.acl(1)))
    edit.put(keys.acl(1), codec.encode_acl(stored_acl.volume + 1, stored_acl.uses, stored_acl.value))


@corrupts(21)
def an_acl_is_gone(edit: Editor) -> None:
    edit.drop(keys.acl(1))


@corrupts(22)
def an_acl_missing_from_the_digest_index(edit: Editor) -> None:
    edit.drop(keys.acl_number(acl_store.digest(1, ACL)))


@corrupts(23)
def a_mode_that_allows_more_than_the_acl(edit: Editor) -> None:
    edit.change("d/small", mode=0o100666)


@corrupts(24)
def a_file_with_a_default_acl(edit: Editor) -> None:
    edit.change("d/big", default_acl=2)


@corrupts(25)
def a_lock_that_the_index_lacks(edit: Editor) -> None:
    edit.drop(keys.locked_by(edit.scene.session, edit.ino["d/big"], 0))


@corrupts(26)
def locks_that_exclude_each_other(edit: Editor) -> None:
    key = keys.locks(edit.ino["d/big"], 0)
    file_locks = locks.decode(edit.get(key))
    edit.put(key, locks.encode(file_locks._replace(held=(file_locks.held[0], file_locks.held[0]._replace(owner=9)))))


@corrupts(27)
def a_directory_that_has_more_bytes_than_its_account(edit: Editor) -> None:
    key = keys.tree(edit.ino["d"])
    edit.put(key, codec.encode_account(codec.decode_account(edit.get(key))._replace(bytes=0)))


@corrupts(27)
def a_directory_without_account(edit: Editor) -> None:
    edit.drop(keys.tree(edit.ino["e"]))


@corrupts(28)
def a_user_account_with_too_little_usage(edit: Editor) -> None:
    edit.put(keys.owner(1, keys.USER, 0), codec.encode_account(AccountRecord(0, 0, 1, 0, None, 0, False)))


@corrupts(29)
def limits_that_are_not_listed(edit: Editor) -> None:
    edit.drop(keys.limited(1, edit.ino["d"]))
