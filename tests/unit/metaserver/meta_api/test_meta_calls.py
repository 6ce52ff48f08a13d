"""Each call of the Meta service, and its errors."""

from __future__ import annotations

import errno

import grpc

from keelfs.core import entry as ops
from keelfs.core.listing_position import ListingPosition
from keelfs.core.model import Limits
from keelfs.protos import meta_pb2 as pb
from keelfs.protos import meta_service_pb2 as api
from tests.kit.servers.granted import Site
from tests.kit.servers.meta_calls import MetaCalls, refused

ALICE, BOB = {"uid": 1000, "gid": 100}, {"uid": 1001, "gid": 101}


def acl(text: str) -> list[api.AclEntry]:
    entries = [entry.split(":") for entry in text.split()]
    return [
        api.AclEntry(tag=tag, id=int(qualifier) if qualifier else None, permissions=letters)
        for tag, qualifier, letters in entries
    ]


async def test_files_and_directories_can_be_created_linked_renamed_and_removed(meta: MetaCalls) -> None:
    directory = (await meta.MkDir("/d")).attributes
    file = (await meta.Create("f", inode=directory.inode)).attributes
    assert (directory.type, directory.mode) == (api.FILE_TYPE_DIRECTORY, "0755")
    assert (file.type, file.mode, file.link_count) == (api.FILE_TYPE_REGULAR, "0644", 1)
    assert (await meta.Lookup("//d//f/")).attributes == (await meta.GetAttr(inode=file.inode)).attributes == file
    assert (await meta.MkDir("open", mode="7777")).attributes.mode == "1777"
    assert (await refused(meta.Create("d/f"), errno.EEXIST)).code() == grpc.StatusCode.ALREADY_EXISTS

    assert (await meta.Link(inode=file.inode, new_path="g")).attributes.link_count == 2
    assert (await meta.Rename("g", new_path="d/f")).attributes.inode == file.inode  # two names of one file: nothing happens
    await refused(meta.Rename("g", new_path="open", no_replace=True), errno.EEXIST)
    await meta.Rename("g", new_path="open", exchange=True)
    assert await meta.inode("open") == file.inode
    await meta.Rename("open", new_path="h", new_inode=directory.inode)
    assert await meta.names("d") == ["f", "h"]

    await refused(meta.RmDir("d"), errno.ENOTEMPTY)
    await refused(meta.Unlink("d"), errno.EISDIR)
    await meta.Unlink("d/f")
    await meta.Unlink("d/h")
    await meta.RmDir("d")
    assert "'d'" in (await refused(meta.Lookup("d/f"), errno.ENOENT)).details()
    assert await meta.names(".trash")


async def test_meta_calls_do_not_follow_symbolic_links(meta: MetaCalls) -> None:
    await meta.MkDir("d")
    await meta.Symlink("link", target="d")
    assert (await meta.Lookup("link")).attributes.type == api.FILE_TYPE_SYMLINK
    assert (await meta.ReadLink("link")).target == "d"
    await refused(meta.Create("link/f"), errno.ENOTDIR)
    await refused(meta.Lookup("link/f"), errno.ENOTDIR)
    await refused(meta.ReadLink("d"), errno.EINVAL)


async def test_names_need_not_be_utf8(meta: MetaCalls) -> None:
    await meta.Symlink(raw_path=b"\xff", raw_target=b"\xfe")
    await meta.SetXattr("/", raw_name=b"user.\xfd")
    [entry] = (await meta.ReadDir("/")).entries
    assert (entry.name, entry.raw_name) == ("\ufffd", b"\xff")
    assert (await meta.ReadLink(raw_path=b"\xff")).raw_target == b"\xfe"
    assert [name.raw_name for name in (await meta.ListXattr("/")).names] == [b"user.\xfd"]


async def test_setattr_changes_only_the_fields_that_are_set(site: Site, meta: MetaCalls) -> None:
    await meta.Create("f", mode="4755")
    after_chown = (await meta.SetAttr("f", uid=7, gid=8)).attributes
    assert (after_chown.uid, after_chown.gid, after_chown.mode) == (7, 8, "0755")
    after_touch = (await meta.SetAttr("f", uid=0, mode="0", modify_time={"seconds": -(10**10), "nanos": 5})).attributes
    assert (after_touch.uid, after_touch.gid, after_touch.mode, after_touch.access_time) == (
        0,
        8,
        "0000",
        after_chown.access_time,
    )
    assert (after_touch.modify_time.seconds, after_touch.modify_time.nanos) == (-(10**10), 5)

    mount = await site.admin.peer()
    await mount.change(setattr=pb.SetAttr(ino=after_touch.inode, valid=ops.SetAttrValid.ATIME, atime_s=1 << 60))
    assert (await meta.GetAttr("f")).attributes.access_time.ToJsonString() == "9999-12-31T23:59:59Z"


async def test_a_listing_continues_across_changes(meta: MetaCalls) -> None:
    for name in "abcde":
        await meta.Create(name)
    first = await meta.ReadDir("/", page_size=2)
    await meta.Unlink(first.entries[-1].name)
    rest = await meta.ReadDir("/", page_token=first.next_page_token, with_attributes=True)
    assert [entry.name for entry in (*first.entries, *rest.entries)] == list("abcde")
    assert not first.entries[0].HasField("attributes")
    assert rest.entries[0].attributes == (await meta.GetAttr("c")).attributes
    assert not rest.next_page_token


async def test_a_listing_ends_and_has_each_name_once_while_files_are_added_and_replaced(meta: MetaCalls) -> None:
    for name in "abcde":
        await meta.Create(name)
    listed, token = [], ""
    while (token or not listed) and len(listed) < 20:
        page = await meta.ReadDir("/", page_size=2, page_token=token)
        listed += [entry.name for entry in page.entries]
        token = page.next_page_token
        for name in ("e", *[entry.name + suffix for entry in page.entries for suffix in ("", ".gz")]):
            await meta.Create("temporary")
            await meta.Rename("temporary", new_path=name)
    assert listed == list("abcde")


async def test_xattrs_can_be_set_read_listed_and_removed(meta: MetaCalls) -> None:
    await refused(meta.SetXattr("/", name="user.a", replace_only=True), errno.ENODATA)
    await meta.SetXattr("/", name="user.a", value=b"\0x", create_only=True)
    await refused(meta.SetXattr("/", name="user.a", create_only=True), errno.EEXIST)
    await meta.SetXattr("/", name="trusted.b")
    assert (await meta.GetXattr("/", name="user.a")).value == b"\0x"
    assert [name.name for name in (await meta.ListXattr("/")).names] == ["trusted.b", "user.a"]
    assert [name.name for name in (await meta.ListXattr("/", caller=ALICE)).names] == ["user.a"]
    await refused(meta.GetXattr("/", name="trusted.b", caller=ALICE), errno.ENODATA)
    await meta.RemoveXattr("/", name="user.a")
    await refused(meta.GetXattr("/", name="user.a"), errno.ENODATA)


async def test_an_acl_is_sorted_masked_enforced_and_inherited(meta: MetaCalls) -> None:
    await meta.MkDir("d", mode="750")
    assert (await meta.GetAcl("d")).entries == acl("OWNER::rwx OWNING_GROUP::r-x OTHER::---")
    assert not (await meta.GetAcl("d", default_acl=True)).entries

    entries = acl("OTHER:: USER:1000:xw USER:0: OWNING_GROUP::r OWNER::rwx")
    assert (await meta.SetAcl("d", entries=entries)).attributes.mode == "0770"
    assert (await meta.GetAcl("d")).entries == acl("OWNER::rwx USER:0:--- USER:1000:-wx OWNING_GROUP::r-- MASK::rwx OTHER::---")
    await meta.SetAcl("d", entries=entries, default_acl=True)
    assert (await meta.Create("d/f", caller=ALICE)).attributes.mode == "0660"
    await refused(meta.Create("d/g", caller=BOB), errno.EACCES)

    await meta.SetAcl("d")
    await refused(meta.Create("d/g", caller=ALICE), errno.EACCES)


async def test_meta_calls_check_the_callers_permissions(meta: MetaCalls) -> None:
    await meta.MkDir("unsearchable", mode="754")
    await meta.MkDir("unsearchable/open", mode="777")
    await meta.MkDir("private", mode="700")
    await meta.ReadDir("unsearchable", caller=ALICE)
    await refused(meta.ReadDir("unsearchable", with_attributes=True, caller=ALICE), errno.EACCES)
    await refused(meta.Lookup("unsearchable/missing", caller=ALICE), errno.EACCES)
    await refused(meta.Create("unsearchable/open/f", caller=ALICE), errno.EACCES)
    await refused(meta.ReadDir("private", caller=ALICE), errno.EACCES)
    await refused(meta.GetXattr("private", name="user.a", caller=ALICE), errno.EACCES)
    await refused(meta.SetAttr("private", mode="777", caller=ALICE), errno.EPERM)
    await refused(meta.SetAcl("private", caller=ALICE), errno.EPERM)
    attributes = (await meta.Create("unsearchable/open/f", caller=ALICE | {"groups": range(1024)})).attributes
    assert (attributes.uid, attributes.gid) == (1000, 100)


async def test_linking_another_users_file_follows_protected_hardlinks(meta: MetaCalls) -> None:
    await meta.SetAttr("/", mode="777")
    for mode in ("644", "4666", "666"):
        await meta.Create(mode, mode=mode, caller=ALICE)
        await meta.Link(mode, new_path=f"own-{mode}", caller=ALICE)
    await refused(meta.Link("644", new_path="link", caller=BOB), errno.EPERM)
    await refused(meta.Link("4666", new_path="link", caller=BOB), errno.EPERM)
    await meta.Link("666", new_path="link", caller=BOB)
    await refused(meta.Link("644", new_path="link", caller=BOB), errno.EEXIST)  # as in link(2), EEXIST precedes EPERM


async def test_meta_calls_respect_quotas_junctions_and_snapshots(site: Site, meta: MetaCalls) -> None:
    directory = (await meta.MkDir("d")).attributes.inode
    await meta.Create("d/f")
    await site.apply(ops.CreateSnapshot(directory, b"s", ops.ROOT))
    assert await meta.names("d/.snapshots/s") == ["f"]
    await refused(meta.Unlink("f", inode=await meta.inode("d/.snapshots/s")), errno.EROFS)

    await site.apply(ops.SetQuota(1, ops.QUOTA_DIRECTORY, directory, Limits(0, 1, 0, 0, 0)))
    assert (await refused(meta.Create("d/g"), errno.EDQUOT)).code() == grpc.StatusCode.RESOURCE_EXHAUSTED

    await site.apply(ops.SetJunction(await meta.inode("/"), b"j", "other"))
    junction = (await meta.Lookup("j")).attributes
    assert junction.junction
    for call in (meta.Lookup("j/f"), meta.ReadDir("j"), meta.Create("f", inode=junction.inode, request_id="1")):
        assert "'other'" in (await refused(call, errno.EXDEV, "junction")).details()
    await refused(meta.RmDir("j"), errno.EBUSY)


async def test_a_junction_in_a_snapshot_is_an_empty_directory(site: Site, meta: MetaCalls) -> None:
    root = await meta.inode("/")
    await site.apply(ops.SetJunction(root, b"j", "other"))
    await site.apply(ops.CreateSnapshot(root, b"s", ops.ROOT))
    assert await meta.names(".snapshots/s/j") == []
    assert not (await meta.Lookup(".snapshots/s/j")).attributes.junction
    for path in ("/", ".snapshots", ".snapshots/s"):
        assert not (await meta.ReadDir(path, page_token=str(ListingPosition(2**60, 2**61 - 1).encode()))).entries


async def test_an_unprivileged_caller_cannot_make_privileged_changes(meta: MetaCalls) -> None:
    await meta.SetAttr("/", mode="3777")
    assert (await meta.Create("f", mode="2777", caller=ALICE)).attributes.mode == "0777"
    assert (await meta.SetAttr("f", mode="2777", caller=ALICE)).attributes.mode == "0777"
    for call in (
        meta.Unlink("f", caller=BOB),
        meta.Rename("f", new_path="g", caller=BOB),
        meta.SetAttr("f", modify_time={}, caller=BOB),
        meta.SetAttr("f", uid=0, caller=ALICE),
        meta.SetAttr("f", gid=101, caller=ALICE),
        meta.SetXattr("f", name="security.capability", caller=ALICE),
        meta.SetXattr("f", name="trusted.a", caller=ALICE),
        meta.SetXattr("/", name="user.a", caller=ALICE),
    ):
        await refused(call, errno.EPERM)
    await meta.Unlink("f", caller=ALICE)
    [hour] = await meta.names(".trash")
    [name] = await meta.names(trash := f".trash/{hour}/1000")
    await refused(meta.ReadDir(trash, caller=BOB), errno.EACCES)
    await refused(meta.Rename(name, inode=await meta.inode(trash), new_path="g", caller=BOB), errno.EACCES)
    for caller in (ALICE, None):
        await refused(meta.SetXattr(f"{trash}/{name}", name="user.a", caller=caller), errno.EPERM)
    await meta.MkDir("closed", mode="700")
    await meta.Create("closed/f")
    await meta.SetAttr("closed/f", uid=1000)
    await meta.Unlink("closed/f")
    [hidden] = [entry for entry in await meta.names(trash) if entry != name]
    await refused(meta.Unlink(f"{trash}/{hidden}", caller=ALICE), errno.ENOENT)
    await refused(meta.Rename(f"{trash}/{hidden}", new_path="g", caller=ALICE), errno.ENOENT)


async def test_invalid_arguments_fail_the_call_but_keep_the_session(site: Site, meta: MetaCalls) -> None:
    await meta.Create("f")
    [session] = site.server.leader_state.sessions
    base = "OWNER:: OWNING_GROUP:: OTHER:: "
    for expected_errno, calls in {
        errno.EINVAL: [
            *[meta.GetAttr(path) for path in ("", ".", "f/..", "a\0b")],
            *[meta.Create("g", mode=mode) for mode in ("8", "-1", "10000", "0o7", "7\n")],
            *[meta.ReadDir("/", page_token=token) for token in ("x", "-1", "0", "7", "9" * 19, "9" * 20, "9" * 5000)],
            *[meta.GetAttr("/", caller=caller) for caller in ({}, {"gid": 1}, ALICE | {"groups": range(1025)})],
            *[meta.SetAcl("f", entries=acl(base + more)) for more in ("OTHER::", "USER::", "MASK:1:", "MASK::7")],
            *[meta.SetAttr("f", access_time=time) for time in ({"nanos": -1}, {"seconds": 1 << 62})],
            meta.SetAcl("f", entries=acl("USER:1:r")),
            meta.SetAcl("f", entries=[{"tag": 99}]),
            meta.SetAttr("f", uid=2**32 - 1),
            meta.GetAttr("f", raw_path=b"g"),
            meta.GetAttr("f", volume="v" * 600),
            meta.Lookup(inode=2),
            meta.RmDir("/"),
            meta.Symlink("g", target="a\0b"),
            meta.Rename("f", new_path="g", no_replace=True, exchange=True),
        ],
        errno.ENAMETOOLONG: [meta.Create("n" * 256), meta.Lookup("n/" * 2049), meta.Symlink("g", target="t" * 5000)],
        errno.ERANGE: [meta.GetXattr("f"), meta.GetXattr("f", name="user." + "n" * 255)],
        errno.E2BIG: [meta.SetXattr("f", name="user.a", value=bytes(65537)), meta.SetAcl("f", entries=acl(base * 171))],
        errno.ENOENT: [meta.GetAttr(inode=2**64 - 1), meta.Create("g", inode=1), meta.GetAttr("/", volume="missing")],
    }.items():
        for call in calls:
            await refused(call, expected_errno)
    assert await meta.names() == ["f"]
    assert list(site.server.leader_state.sessions) == [session]
