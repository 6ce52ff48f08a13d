"""A Meta call has the same rights as a mount with the same credentials, whatever its input."""

from __future__ import annotations

import errno
import random
import time
from typing import Any

import grpc
import pytest

from keelfs.core import entry as ops
from keelfs.core import invariants
from keelfs.core.access.grant import Mode
from keelfs.metaserver.meta_api import batches
from keelfs.protos import meta_service_pb2 as api
from tests.kit.budget import Budget
from tests.kit.servers.granted import Site
from tests.kit.servers.meta_calls import MetaCalls, meta_calls, refused
from tests.unit.metaserver.access.token_site import LIMIT, signed_token


@pytest.fixture(autouse=True)
async def _tree(meta: MetaCalls) -> None:
    for directory in ("team", "teammate"):
        await meta.MkDir(directory, mode="777")
        await meta.Create(f"{directory}/f", mode="666")


@pytest.mark.parametrize("issuer", ["team", "admin"])
async def test_a_confined_token_cannot_escape_its_directory(site: Site, meta: MetaCalls, issuer: str) -> None:
    await site.grant("team")
    await site.apply(ops.CreateSnapshot(await meta.inode("/"), b"s", ops.ROOT))
    trashed = (await meta.Create("teammate/removed")).attributes.inode
    await meta.Unlink("teammate/removed")
    outside = ["/", "teammate", "teammate/f", ".trash", ".snapshots/s", ".snapshots/s/teammate/f"]
    async with meta_calls(site.client(issuer), signed_token(site.certs, issuer, limit=LIMIT | {"name": issuer})) as token:
        for path in (*outside, "missing"):
            await refused(token.GetAttr(path), errno.EACCES)
            await refused(token.Link(path, new_path="team/stolen"), errno.EACCES)
            await refused(token.Rename("team/f", new_path=f"{path}/planted"), errno.EACCES)
        for inode in (*[await meta.inode(path) for path in outside], trashed, 999):
            assert (await refused(token.GetAttr(inode=inode), errno.ENOENT)).details() == f"ENOENT: inode {inode} is gone"
            await refused(token.Link(inode=inode, new_path="team/stolen"), errno.ENOENT)
            await refused(token.Rename("team/f", new_inode=inode, new_path="planted"), errno.ENOENT)
        await token.Symlink("team/up", target="..")
        await refused(token.Lookup("team/up/teammate"), errno.ENOTDIR)
        await refused(token.Lookup("..", inode=await token.inode("team")), errno.EINVAL)
        await refused(token.Rename("team", new_path="team/x"), errno.EACCES)
        await refused(token.GetAttr("team", volume="other"), errno.EACCES)
        assert await token.names("team") == ["f", "up"]


async def test_a_renewed_token_keeps_its_request_ids(site: Site) -> None:
    await site.grant("team")
    client, renewed = site.client("team"), signed_token(site.certs, exp=int(time.time()) + 3600)
    async with meta_calls(client, signed_token(site.certs)) as old, meta_calls(client, renewed) as new:
        assert await old.MkDir("team/d", request_id="1") == await new.MkDir("team/d", request_id="1")
    async with meta_calls(client, signed_token(site.certs, limit=LIMIT | {"path": "teammate"})) as sibling:
        await sibling.MkDir("teammate/d", request_id="1")


@pytest.mark.parametrize("event", ["wider grant", "moved to another grant", "replaced directory"])
async def test_the_request_id_of_a_token_stays_valid_when_the_directory_of_its_grant_changes(
    site: Site, meta: MetaCalls, event: str
) -> None:
    await site.grant("team", path=b"team")
    async with meta_calls(site.client("team"), signed_token(site.certs, limit=LIMIT | {"path": ""})) as token:
        inode = await token.inode("team/f")
        first = await token.SetAttr(inode=inode, mode="777", request_id="1")
        await meta.SetAttr(inode=inode, mode="600")
        if event == "wider grant":
            await site.grant("team")
        elif event == "moved to another grant":
            await site.grant("team", path=b"teammate")
            await meta.Rename("team/f", new_path="teammate/g")
        else:
            await meta.Rename("team", new_path="teammate", exchange=True)
            await site.grant("team", path=b"team")
        assert await token.SetAttr(inode=inode, mode="777", request_id="1") == first
        assert (await meta.GetAttr(inode=inode)).attributes.mode == "0600"


async def test_a_token_can_use_a_writable_grant_inside_a_read_only_one(site: Site) -> None:
    await site.grant("team", mode=Mode.READ_ONLY)
    await site.grant("team", path=b"team")
    async with meta_calls(site.client("team"), signed_token(site.certs, limit=LIMIT | {"path": ""})) as token:
        await token.Create("team/g")
        await refused(token.Create("teammate/g"), errno.EROFS)


async def test_a_retried_rename_uses_the_grant_of_its_target_if_the_source_directory_is_gone(site: Site) -> None:
    await site.grant("team", path=b"team")
    await site.grant("team", path=b"teammate")
    async with meta_calls(site.client("team")) as team:
        for top in ("team", "teammate"):
            inode = (await team.MkDir(f"{top}/d")).attributes.inode
            await team.Create("g", inode=inode)
            first = await team.Rename("g", inode=inode, new_path=f"{top}/g", request_id=top)
            await team.RmDir(f"{top}/d")
            assert await team.Rename("g", inode=inode, new_path=f"{top}/g", request_id=top) == first


async def test_meta_calls_do_not_prevent_the_deletion_of_a_snapshot(site: Site, meta: MetaCalls) -> None:
    snapshot = await site.server.leader_state.writes.call(ops.CreateSnapshot(await meta.inode("team"), b"s", ops.ROOT))
    await site.grant("team", path=b"team/.snapshots/s")
    async with meta_calls(site.client("team")) as team:
        assert await team.names("team/.snapshots/s") == ["f"]
        await site.apply(ops.DeleteSnapshot(volume=1, number=snapshot.first, cred=ops.ROOT))
        assert not invariants.check(site.server.store)
        await refused(team.names("team/.snapshots/s"), errno.ENOENT)


async def test_an_append_only_grant_allows_creates_but_no_modifications(site: Site) -> None:
    await site.grant("team", path=b"team", mode=Mode.APPEND_ONLY)
    async with meta_calls(site.client("team")) as team:
        assert await team.Create("team/g", request_id="1") == await team.Create("team/g", request_id="1")
        await refused(team.Unlink("team/f", request_id="2"), errno.EPERM)
        await refused(team.Rename("team/g", new_path="team/f"), errno.EPERM)
        await refused(team.SetAttr("team/f", mode="0"), errno.EPERM)
        await refused(team.SetAcl("team/f"), errno.EPERM)


async def test_reads_and_changes_act_as_the_users_of_the_grant(site: Site, meta: MetaCalls) -> None:
    await site.grant("team", path=b"team", users=(1000, 1001), groups=(100,))
    await meta.MkDir("team/private", mode="770", caller={"uid": 1001, "gid": 7})
    async with meta_calls(site.client("team")) as team:
        attributes = (await team.Create("team/g")).attributes
        assert (attributes.uid, attributes.gid) == (1000, 100)
        await team.ReadDir("team/private", caller={"uid": 1001, "gid": 100})
        for caller in (None, {"uid": 0, "gid": 0}, {"uid": 1000, "gid": 7, "groups": [7]}):
            await refused(team.ReadDir("team/private", caller=caller), errno.EACCES)
        await site.grant("team", path=b"team", users=(1000,), groups=(100,), squash=True)
        assert (await team.Create("team/h", caller={"uid": 0, "gid": 0})).attributes.uid == 1000


async def test_each_file_is_accessed_under_the_grant_that_covers_it(site: Site, meta: MetaCalls) -> None:
    await site.grant("team", path=b"team")
    await site.grant("team", path=b"teammate", mode=Mode.READ_ONLY)
    async with meta_calls(site.client("team")) as team:
        writable, readable = await team.inode("team/f"), await team.inode("teammate/f")
        await team.GetAttr(inode=readable)
        await refused(team.SetAttr(inode=readable, mode="600"), errno.EROFS)
        await refused(team.Link(inode=readable, new_path="team/g"), errno.EACCES)
        first = await team.SetAttr(inode=writable, mode="600", request_id="1")
        await meta.Rename("team/f", new_path="outside")
        assert await team.SetAttr(inode=writable, mode="600", request_id="1") == first


async def test_meta_calls_notice_a_replaced_directory_or_revoked_grant_immediately(site: Site, meta: MetaCalls) -> None:
    await site.grant("team", path=b"team")
    async with meta_calls(site.client("team")) as team:
        assert await team.names("team") == ["f"]
        await meta.Rename("team", new_path="archive")
        await refused(team.names("team"), errno.ENOENT)
        await meta.MkDir("team")
        await refused(team.names("team"), errno.EACCES)
        await site.grant("team", path=b"team")
        assert await team.names("team") == []
        await site.revoke("team")
        await refused(team.names("team"), errno.EACCES)


_TEXTS = ("", "/", "team", "team/f", "team/g", "team/.snapshots", "f", "777", "user.a", "system.posix_acl_access", "\0", "é")
_REFUSALS = ("refused", "denied", "request-id-reused")
_NUMBERS = (*range(9), 2**31 - 1)


def _random_fields(rng: random.Random, message: Any) -> dict[str, Any]:
    def value(field: Any) -> Any:
        if field.message_type:
            return _random_fields(rng, field.message_type)
        if field.type in (field.TYPE_STRING, field.TYPE_BYTES):
            text = rng.choice(_TEXTS)
            return text if field.type == field.TYPE_STRING else text.encode("latin-1")
        if field.type == field.TYPE_UINT64:
            return rng.choice(_NUMBERS) | rng.choice((0, 0, 1, 0xFFFF)) << 48  # the upper bits select a snapshot
        return True if field.type == field.TYPE_BOOL else rng.choice(_NUMBERS)

    chosen_fields = [field for field in message.fields if field.name in ("path", "new_path", "name") or rng.random() < 0.15]
    return {field.name: [value(field), value(field)] if field.is_repeated else value(field) for field in chosen_fields}


async def test_random_requests_fail_cleanly_and_change_nothing_outside_the_grant(
    site: Site, meta: MetaCalls, budget: Budget
) -> None:
    await site.grant("team", path=b"team")
    before, kinds = await meta.ReadDir("teammate", with_attributes=True), list(api.AnyRequest.DESCRIPTOR.fields)
    async with meta_calls(site.client("team")) as team:
        for rng in map(random.Random, budget.seeds()):
            for kind in kinds:
                call = getattr(team, batches.METHODS[kind.name])(**(fields := _random_fields(rng, kind.message_type)))
                code, trailers = await call.code(), await call.trailing_metadata()
                assert code == grpc.StatusCode.OK or trailers.get("keelfs-reason") in _REFUSALS, (kind.name, fields)
            requests = [{kind.name: _random_fields(rng, kind.message_type)} for kind in rng.choices(kinds, k=64)]
            for request, response in zip(requests, (await team.batch(*requests)).responses, strict=True):
                is_replaced = "during the call" in response.error.message  # by another request of the batch
                assert response.WhichOneof("outcome") in request or response.error.reason in _REFUSALS or is_replaced, request
    assert await meta.ReadDir("teammate", with_attributes=True) == before
    assert await meta.names() == ["team", "teammate"]
    assert not invariants.check(site.server.store)
