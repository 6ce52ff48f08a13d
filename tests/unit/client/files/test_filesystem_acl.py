"""Access control lists as the file system of a mount handles them: what costs a question, and who answers it."""

from __future__ import annotations

import errno
import os

import pytest

from keelfs.client.files import permission
from keelfs.protos import meta_pb2 as pb
from tests.kit.acl_text import to_bytes
from tests.kit.client.kernel_calls import answer, refusal
from tests.kit.client.local_meta import ROOT, LocalMeta
from tests.kit.client.local_mount import USER, mount

ACCESS = b"system.posix_acl_access"
LIST = to_bytes("u::---,u:1000:rw-,g::---,m::rwx,o::---")
NAMES = (ACCESS, b"system.posix_acl_default")


@pytest.fixture
def meta(meta: LocalMeta) -> LocalMeta:
    meta.populate(ROOT, [b"f"])
    return meta


async def test_a_file_without_a_list_costs_no_question(meta: LocalMeta) -> None:
    fs, ino = mount(meta, acl=True), meta.path(b"f").ino
    await answer(fs.attributes.getattr(ino, None))
    for name in NAMES:
        assert await refusal(lambda name=name: fs.attributes.getxattr(ino, name, USER)) == errno.ENODATA
    assert meta.counts["getxattr"] == 0
    meta.foreign(setxattr=pb.SetXattr(ino=ino, name=b"user.a", value=b"1"))
    await answer(fs.attributes.getattr(ino, None))
    for _ in range(3):
        for name in NAMES:
            assert await refusal(lambda name=name: fs.attributes.getxattr(ino, name, USER)) == errno.ENODATA
    assert meta.counts["getxattr"] == len(NAMES)
    meta.foreign(setxattr=pb.SetXattr(ino=ino, name=ACCESS, value=LIST))
    assert await answer(fs.attributes.getxattr(ino, ACCESS, USER)) == LIST


async def test_without_acls_nothing_is_asked(meta: LocalMeta) -> None:
    fs, ino = mount(meta, acl=False), meta.path(b"f").ino
    for name in NAMES:
        assert await refusal(lambda name=name: fs.attributes.getxattr(ino, name, USER)) == errno.EOPNOTSUPP
        assert await refusal(lambda name=name: fs.attributes.setxattr(ino, name, LIST, 0, USER)) == errno.EOPNOTSUPP
        assert await refusal(lambda name=name: fs.attributes.removexattr(ino, name, USER)) == errno.EOPNOTSUPP
    assert not meta.sent


async def test_switched_off_since_the_mount_is_no_list(meta: LocalMeta) -> None:
    """The kernel asks for each permission, and would give the caller of open(2) an EOPNOTSUPP."""
    fs, ino = mount(meta, acl=True), meta.path(b"f").ino
    meta.failures["getxattr"] = errno.EOPNOTSUPP
    assert await refusal(lambda: fs.attributes.getxattr(ino, ACCESS, USER)) == errno.ENODATA
    meta.failures["setxattr"] = errno.EOPNOTSUPP
    assert await refusal(lambda: fs.attributes.setxattr(ino, ACCESS, LIST, 0, USER)) == errno.EOPNOTSUPP


@pytest.mark.parametrize("kill", [False, True])
async def test_setgid_goes_where_the_kernel_says_so(meta: LocalMeta, kill: bool) -> None:
    fs, ino = mount(meta, acl=True), meta.path(b"f").ino
    await fs.attributes.setxattr(ino, ACCESS, LIST, 0, USER, kill)
    assert meta.asked("setxattr")[-1].checked.clears_setgid == kill


async def test_the_server_decides_about_a_list_that_the_kernel_did_not_see(
    meta: LocalMeta, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A create that found the file there: the kernel has checked the directory alone. Permission bits would refuse here."""
    fs, ino = mount(meta, acl=True), meta.path(b"f").ino
    meta.foreign(setxattr=pb.SetXattr(ino=ino, name=ACCESS, value=LIST))
    monkeypatch.setattr(permission, "groups_of", lambda pid: frozenset({30, 20}))
    attr, opened = await fs.io.create(ROOT, b"f", 0o644, 0, os.O_RDWR | os.O_CREAT, USER)
    assert attr.ino == ino
    fs.locks.release(ino, opened.fh)
    (asked,) = meta.asked("access")
    assert (asked.ino, asked.mask) == (ino, 6)
    assert asked.cred == pb.Cred(uid=USER.uid, gid=USER.gid, groups=[20, 30])
    meta.foreign(setxattr=pb.SetXattr(ino=ino, name=ACCESS, value=to_bytes("u::---,u:1000:---,g::---,m::rwx,o::---")))
    assert await refusal(lambda: fs.io.create(ROOT, b"f", 0o644, 0, os.O_RDONLY | os.O_CREAT, USER)) == errno.EACCES
    assert not meta.holds
