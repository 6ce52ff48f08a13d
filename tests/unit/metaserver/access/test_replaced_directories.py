"""A grant or a token is for one directory, and not for a later one at its path."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path

import pytest

from keelfs.core import entry as ops
from keelfs.core import keys
from keelfs.core.access import grant as grants
from keelfs.core.access import grant_table
from keelfs.core.access.grant import Grant, Role
from keelfs.core.cluster import formats
from keelfs.metaserver.access import binding, tokens
from keelfs.protocol.client_stream import Disconnected
from keelfs.protos import meta_pb2 as pb
from keelfs.tls.certificates import load_certificates
from tests.kit.servers.granted import Site, secured
from tests.kit.servers.raft_groups import groups
from tests.kit.servers.stream_peer import Peer, ino_of
from tests.kit.waiting import until
from tests.unit.metaserver.access.token_site import signed_token

TEAM = Grant("team", Role.MOUNT, "vol", b"team")


async def mkdir(peer: Peer, name: bytes) -> int:
    return ino_of(await peer.change(mkdir=pb.MkDir(parent=peer.root, name=name, mode=0o777)))


async def rename(peer: Peer, old: bytes, new: bytes) -> None:
    assert not (await peer.change(rename=pb.Rename(parent=peer.root, name=old, parent2=peer.root, name2=new))).errno


async def refusal(site: Site, name: str = "team", **attach: object) -> str:
    """Return why an attach to `team` is refused, or ""."""
    try:
        await site.client(name).peer(**{"subdir": b"team"} | attach)
    except Disconnected as refused:
        return refused.end.detail if refused.end else "no reason"
    return ""


def stored_binding(site: Site, name: str = "team") -> str:
    return grant_table.of_name(site.server.store, name)[0].binding


async def test_a_grant_stays_with_the_first_directory_that_gets_its_path(tmp_path: Path) -> None:
    async with secured(tmp_path) as site:
        await site.admin.make_volume()
        admin = await site.admin.peer()
        await mkdir(admin, b"older")
        await site.grant("team", path=b"team")
        await mkdir(admin, b"team")
        await until(lambda: stored_binding(site) != binding.AWAITED)  # although nobody has used the grant
        await rename(admin, b"team", b"away")
        await rename(admin, b"older", b"team")
        assert "earlier directory" in await refusal(site)
        await rename(admin, b"away", b"team")
        assert not await refusal(site)
        await rename(admin, b"team", b"away")
        await mkdir(admin, b"team")
        site.admin.fail_over()
        assert "earlier directory" in await refusal(site)


async def test_a_token_that_names_no_directory_covers_none_that_is_younger(tmp_path: Path) -> None:
    async with secured(tmp_path) as site:
        await site.admin.make_volume()
        admin = await site.admin.peer()
        await site.grant("team")
        site.client("team")

        def token() -> str:
            chain, key = load_certificates(site.certs / "team.crt"), (site.certs / "team.key").read_bytes()
            return tokens.create(TEAM, "job", time.time(), 600, chain, key)

        await mkdir(admin, b"team")
        old, of_last_release = token(), signed_token(site.certs, nbf=int(time.time()) - 1)
        assert not await refusal(site, token=old)
        await rename(admin, b"team", b"away")
        await mkdir(admin, b"team")
        for text in (old, of_last_release):
            assert "create a new token" in await refusal(site, token=text)
        assert not await refusal(site, token=token())


async def test_grants_of_the_old_format_are_bound_when_it_is_raised(tmp_path: Path) -> None:
    async with secured(tmp_path) as site:
        await site.apply(ops.RaiseFormat(formats.OLDEST))
        await site.admin.make_volume()
        admin = await site.admin.peer()
        await mkdir(admin, b"team")
        for grant in (TEAM, replace(TEAM, name="former", path=b"removed")):
            await site.apply(ops.AddGrant(grants.encode(grant)))
        assert not await refusal(site)
        await rename(admin, b"team", b"away")
        await mkdir(admin, b"team")
        assert "earlier directory" in await refusal(site)
        assert site.server.store.get(keys.grants("team")) == b"\x01" + grants.encode(TEAM).encode()

        await site.apply(ops.RaiseFormat(formats.NEWEST))
        await until(lambda: stored_binding(site) and stored_binding(site, "former"))
        await mkdir(admin, b"removed")
        site.admin.fail_over()
        assert "earlier directory" in await refusal(site)
        assert "earlier directory" in await refusal(site, "former", subdir=b"removed")


@pytest.mark.full
async def test_another_raft_group_binds_the_grants_of_its_volumes_also_while_the_first_is_down(tmp_path: Path) -> None:
    async with groups(tmp_path, 2) as cluster:
        await cluster.create("vol", 2)
        await cluster.admin(lambda client: client.add_grant(grants.encode(TEAM)))
        await cluster.stop(1)
        site = cluster.sites[2]
        admin = await site.admin.peer()
        await mkdir(admin, b"team")
        assert not await refusal(site)
        await rename(admin, b"team", b"away")
        await mkdir(admin, b"team")
        assert "earlier directory" in await refusal(site)

        await cluster.start(1)
        await until(lambda: stored_binding(cluster.sites[1]) == stored_binding(site) != binding.AWAITED)
        site.admin.fail_over()
        assert "earlier directory" in await refusal(site)
        await cluster.admin(lambda client: client.add_grant(grants.encode(TEAM)))
        assert not await refusal(site)
        await until(lambda: stored_binding(site) != binding.AWAITED)

        await cluster.admin(lambda client: client.destroy_volume("vol", force=True))
        await cluster.create("vol", 1)
        await mkdir(await cluster.sites[1].admin.peer(), b"team")
        assert "earlier directory" in await refusal(cluster.sites[1])
