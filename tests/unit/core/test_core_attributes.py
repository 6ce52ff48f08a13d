"""setattr and extended attributes: times, versions, privileges and permission by ACL."""

from __future__ import annotations

from dataclasses import replace

import pytest

from keelfs.core import entry as e
from keelfs.core.context import CTIME_AGE_NS
from keelfs.core.entry import ROOT, SetAttrValid
from tests.unit.core.core_script import after


def test_an_explicit_ctime_is_clamped_between_the_old_ctime_and_now() -> None:
    script = after("create /f 0644")
    before = script.inode("/f")

    def ctime_after(wanted_ns: int) -> int:
        return script.world.inode_of(e.SetAttr(before.ino, SetAttrValid.CTIME, 0, 0, 0, 0, 0, 0, wanted_ns, ROOT)).ctime_ns

    assert ctime_after(1) == before.ctime_ns
    assert ctime_after(before.ctime_ns + 1) == before.ctime_ns + 1
    assert ctime_after(1 << 62) == script.world.now_ns


def test_a_client_cannot_hide_a_change_behind_an_old_ctime() -> None:
    script = after("create /f 0644")
    world, ino = script.world, script.ino("/f")
    truncation = e.SetAttr(ino, SetAttrValid.SIZE | SetAttrValid.CTIME, 0, 0, 0, 1, 0, 0, 1, ROOT)
    assert world.inode_of(truncation).ctime_ns == world.now_ns
    at_ns = world.now_ns - CTIME_AGE_NS - 1
    (journaled,) = world.apply(e.Item(world.session, 10**6, 0, replace(truncation, valid=SetAttrValid.SIZE), at_ns))
    assert (journaled.inode.mtime_ns, journaled.inode.ctime_ns) == (at_ns, world.now_ns)


@pytest.mark.parametrize("valid", [SetAttrValid.CTIME, SetAttrValid.KILL_SUIDGID])
def test_an_append_only_file_allows_the_setattr_that_accompanies_a_write(valid: int) -> None:
    script = after("create /f 0644")
    script.run("flags /f a")
    assert script.setattr("/f", valid).startswith("ok")


@pytest.mark.parametrize(
    ("make", "change", "keeps"),
    [
        ("create", "chmod /x 0700", True),
        ("create", "touch /x", True),
        ("mkdir", "chown /x 7 7", True),
        ("create", "chown /x 7 7", False),
        ("create", "truncate /x 0", False),
    ],
)
def test_only_a_truncation_or_chown_of_a_file_removes_its_capabilities(make: str, change: str, keeps: bool) -> None:
    script = after(f"{make} /x 0755; setxattr /x security.capability c; {change}")
    assert script.run("getxattr /x security.capability") == ("c" if keeps else "ENODATA")


def test_kill_suidgid_alone_removes_file_capabilities() -> None:
    script = after("create /f 0755; setxattr /f security.capability c*20000")
    script.setattr("/f", SetAttrValid.KILL_SUIDGID)
    assert script.run("listxattr /f") == "none"


def test_a_chown_by_an_owner_outside_the_group_clears_setgid_without_group_execute() -> None:
    script = after("create /f 0644; chown /f 7 9; chmod /f 2644; as 7:7; chown /f - 7")
    assert script.inode("/f").mode & 0o7777 == 0o644


def test_a_combined_chmod_and_chgrp_checks_setgid_against_the_new_group() -> None:
    script = after("mkdir /d 0755; chown /d 7 9; as 7:7")
    script.setattr("/d", SetAttrValid.MODE | SetAttrValid.GID, mode=0o2755, gid=7)
    assert script.inode("/d").mode & 0o7777 == 0o2755


@pytest.mark.parametrize(("caller", "mode"), [("root", 0o4777), ("1:1", 0o777)])
def test_a_truncation_keeps_setuid_only_for_root(caller: str, mode: int) -> None:
    assert after(f"umask 0; create /f 4777; as {caller}; truncate /f 1").inode("/f").mode & 0o7777 == mode


def test_an_access_acl_lets_a_user_truncate_touch_and_change_attributes() -> None:
    after(
        "create /f 0600; setfacl /f u::rw-,u:7:rw-,g::---,m::rw-,o::---; as 7:7;"
        "truncate /f 1; touch /f; setxattr /f user.a b; removexattr /f user.a"
    )


def test_an_xattr_change_returns_the_inode_with_a_new_ctime_and_version() -> None:
    script = after("create /f 0644")
    world, before = script.world, script.inode("/f")
    for op in (e.SetXattr(before.ino, b"user.a", b"b", 0, ROOT), e.RemoveXattr(before.ino, b"user.a", ROOT)):
        inode = world.inode_of(op)
        assert inode == script.inode("/f")
        assert (inode.ctime_ns, inode.version) == (world.now_ns, world.index)
    assert (inode.xattr_list, inode.attribute_bytes) == (0, 0)


def test_a_change_of_flags_gives_the_inode_a_new_version() -> None:
    script = after("create /f 0644")
    script.run("flags /f d")
    assert script.inode("/f").version == script.world.index
