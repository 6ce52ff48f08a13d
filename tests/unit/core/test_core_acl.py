"""ACL encoding, validation, modes, inheritance and access checks, each compared with an independent statement of the rule."""

from __future__ import annotations

import contextlib
import errno
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keelfs.core.errors import FsError
from keelfs.core.inode import acl
from keelfs.core.inode.acl import GROUP, GROUP_OBJ, MASK, OTHER, USER, USER_OBJ, Acl, AclEntry
from tests.kit import acl_text

PERM = st.integers(0, 7)
IDS = st.integers(1, 4)
MODES = st.integers(0, 0o7777)
#: A letter for each tag, so that a regular expression can describe valid ACLs.
LETTERS = {USER_OBJ: "U", USER: "u", GROUP_OBJ: "G", GROUP: "g", MASK: "M", OTHER: "O"}


@st.composite
def valid_acls(draw: st.DrawFn) -> Acl:
    """Generate valid ACLs, with and without named entries and a mask."""
    users = [AclEntry(USER, draw(PERM), uid) for uid in draw(st.lists(IDS, max_size=2))]
    groups = [AclEntry(GROUP, draw(PERM), gid) for gid in draw(st.lists(IDS, max_size=2))]
    mask = [AclEntry(MASK, draw(PERM))] if users or groups or draw(st.booleans()) else []
    return (
        AclEntry(USER_OBJ, draw(PERM)),
        *users,
        AclEntry(GROUP_OBJ, draw(PERM)),
        *groups,
        *mask,
        AclEntry(OTHER, draw(PERM)),
    )


ANY = st.lists(st.builds(AclEntry, st.sampled_from(list(LETTERS)), PERM, IDS), max_size=7).map(tuple)


def is_valid(entries: Acl) -> bool:
    try:
        acl.require_valid(entries)
    except FsError:
        return False
    return True


@pytest.mark.full
@given(valid_acls())
def test_acls_round_trip_in_the_kernel_xattr_format(entries: Acl) -> None:
    value = acl.encode(entries)
    assert acl.decode(value) == entries
    assert acl_text.to_bytes(acl_text.to_text(value)) == value


@given(st.binary(max_size=60) | st.binary(max_size=60).map(lambda tail: b"\2\0\0\0" + tail))
def test_decoding_arbitrary_bytes_raises_only_fs_error(value: bytes) -> None:
    with contextlib.suppress(FsError):
        acl.require_valid(acl.decode(value))


@pytest.mark.full
@given(valid_acls() | ANY)
def test_an_acl_is_valid_exactly_if_its_tags_are_in_order(entries: Acl) -> None:
    letters = "".join(LETTERS[entry.tag] for entry in entries)
    assert is_valid(entries) == bool(re.fullmatch("UGM?O|Uu*Gg*MO", letters))


@pytest.mark.parametrize(
    ("value", "number"),
    [
        (b"", errno.EINVAL),
        (b"\2\0\0", errno.EINVAL),
        (b"\1\0\0\0", errno.EOPNOTSUPP),
        (b"\2\0\0\0" + bytes(7), errno.EINVAL),
        (b"\2\0\0\0" + bytes(8 * 512), errno.E2BIG),
    ],
)
def test_malformed_acl_bytes_are_rejected_with_the_right_errno(value: bytes, number: int) -> None:
    with pytest.raises(FsError) as refusal:
        acl.decode(value)
    assert refusal.value.errno == number


def test_the_largest_acl_fits_in_one_page() -> None:
    entries = acl.decode(b"\2\0\0\0" + bytes(8 * acl.ENTRIES_MAX))
    assert 4088 < len(acl.encode(entries)) <= 4096


@pytest.mark.full
@given(valid_acls(), MODES)
def test_chmod_updates_the_acl_mode_bits_and_keeps_named_entries(entries: Acl, mode: int) -> None:
    after = acl.with_mode(entries, mode)
    assert acl.mode_bits(after) == mode & 0o777
    assert is_valid(after)
    named = [entry for entry in entries if entry.tag in (USER, GROUP)]
    assert [entry for entry in after if entry.tag in (USER, GROUP)] == named
    if acl.is_extended(entries):  # chmod changes the mask, not the owning group's entry
        assert [entry for entry in after if entry.tag == GROUP_OBJ] == [entry for entry in entries if entry.tag == GROUP_OBJ]


@pytest.mark.full
@given(valid_acls(), MODES)
def test_an_inherited_acl_grants_no_more_than_the_default_acl_and_the_mode(entries: Acl, mode: int) -> None:
    inherited = acl.inherit(entries, 0o100000 | mode)
    assert inherited.mode == 0o100000 | mode & ~0o777 | (acl.mode_bits(entries) & mode & 0o777)
    assert (inherited.access is not None) == acl.is_extended(entries)
    if inherited.access is not None:
        assert acl.mode_bits(inherited.access) == inherited.mode & 0o777
        assert [(entry.tag, entry.id) for entry in inherited.access] == [(entry.tag, entry.id) for entry in entries]
        assert all(
            entry.perm & ~default_entry.perm == 0 for entry, default_entry in zip(inherited.access, entries, strict=True)
        )


@pytest.mark.full
@given(valid_acls(), PERM, st.integers(1, 5), st.sets(st.integers(1, 5)))
def test_access_checks_follow_the_acl_man_page(entries: Acl, want: int, uid: int, groups: set[int]) -> None:
    """As in acl(5), the first matching user entry decides. Otherwise a single matching group entry must grant all rights."""
    owner = 5
    rights = {letter: [entry for entry in entries if LETTERS[entry.tag] == letter] for letter in "UuGgMO"}
    mask = rights["M"][0].perm if rights["M"] else 7
    users = [entry.perm & mask for entry in rights["u"] if entry.id == uid]
    of_groups = [entry.perm & mask for entry in rights["g"] if entry.id in groups]
    of_groups += [entry.perm & mask for entry in rights["G"] if owner in groups]
    if users:
        granted = [users[0]]
    elif of_groups:
        granted = of_groups
    else:
        granted = [rights["O"][0].perm]
    assert acl.permits(entries, want, uid, owner, groups.__contains__) == any(want & ~perm == 0 for perm in granted)


def test_an_acl_entry_without_an_id_matches_no_group() -> None:
    """Entries without an ID store 2^32-1, which must not match a group with that number."""
    entries = acl.decode(acl_text.to_bytes("u::rwx,u:1:rwx,g::---,m::rwx,o::---"))
    assert not acl.permits(entries, 4, 9, 5, {0xFFFFFFFF}.__contains__)


def test_a_deny_only_group_can_restrict_acl_access_but_never_grants_it() -> None:
    rows = (acl.USER_OBJ, 7, 0), (acl.GROUP_OBJ, 4, 0), (acl.GROUP, 3, 8), (acl.MASK, 7, 0), (acl.OTHER, 5, 0)
    entries = tuple(acl.AclEntry(*row) for row in rows)
    assert [acl.permits(entries, want, 9, 5, {6}.__contains__, (8,)) for want in (4, 2, 1)] == [False, False, True]
    assert acl.permits(entries, 4, 9, 5, {5}.__contains__, (8,))
