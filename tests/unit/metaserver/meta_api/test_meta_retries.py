"""Request IDs: every attempt gets the same outcome, whatever has happened in between."""

from __future__ import annotations

import asyncio
import errno
from pathlib import Path

import pytest

from keelfs.core import keys, receipts
from keelfs.core.cluster import moves
from keelfs.metaserver.lease import table
from keelfs.metaserver.meta_api.user import User
from keelfs.protos import admin_pb2
from keelfs.raft.errors import Refused
from tests.kit.servers.granted import Site
from tests.kit.servers.meta_calls import MetaCalls, meta_calls, refused
from tests.kit.servers.mirrored import equal, promote, sites
from tests.kit.servers.raft_groups import groups
from tests.kit.waiting import until
from tests.unit.metaserver.fake_cluster import cluster
from tests.unit.metaserver.leased_scene import mount


async def test_a_retried_change_returns_its_first_outcome_after_its_path_is_gone(site: Site, meta: MetaCalls) -> None:
    async def attempts() -> list[object]:
        return [
            await meta.MkDir("d", request_id="1"),
            await meta.Create("d/f", request_id="2"),
            await meta.Symlink("d/s", target="f", request_id="3"),
            await meta.Link("d/f", new_path="d/g", request_id="4"),
            await meta.SetAttr("d/f", mode="600", request_id="5"),
            await meta.SetXattr("d/f", name="user.a", request_id="6"),
            await meta.RemoveXattr("d/f", name="user.a", request_id="7"),
            await meta.SetAcl("d/f", request_id="8"),
            await meta.Unlink("d/f", request_id="9"),
            await meta.MkDir("d/e", request_id="10"),
            await meta.RmDir("d/e", request_id="11"),
            await meta.Rename("d", new_path="moved", request_id="12"),
        ]

    first = await attempts()
    site.admin.fail_over()
    assert await attempts() == first
    assert await meta.names() == ["moved"]


async def test_a_request_id_replays_its_failure_and_cannot_be_reused(meta: MetaCalls) -> None:
    first = await refused(meta.Create("d/f", request_id="1"), errno.ENOENT)
    await meta.MkDir("d")
    assert (await refused(meta.Create("d/f", request_id="1"), errno.ENOENT)).details() == first.details()
    await refused(meta.Create("d/g", request_id="1"), errno.EINVAL, "request-id-reused")
    await refused(meta.MkDir("d/f", request_id="1"), errno.EINVAL, "request-id-reused")
    await refused(meta.Create("d/f", request_id="x" * 129), errno.EINVAL)
    assert await meta.names("d") == []


async def test_concurrent_attempts_with_one_request_id_take_effect_once(meta: MetaCalls) -> None:
    file = (await meta.Create("a")).attributes.inode
    await meta.Create("b")
    answers = await asyncio.gather(*[meta.Rename("a", new_path="b", exchange=True, request_id="1") for _ in range(8)])
    assert answers == answers[:1] * 8
    assert await meta.inode("b") == file


@pytest.mark.parametrize("was_logged", [False, True])
async def test_a_change_with_an_unknown_outcome_is_retried_at_the_next_leader(tmp_path: Path, was_logged: bool) -> None:
    async with cluster(tmp_path) as nodes, meta_calls(nodes["n1"]) as old, meta_calls(nodes["n2"]) as new:
        await old.names()
        nodes.log.quorum = False
        call = old.MkDir("unsure", request_id="1")
        await until(lambda: any(b"unsure" in payload for _, payload, *_ in nodes.log.pending))
        nodes.log.lead("n2", keep=was_logged)
        nodes.log.heal()
        await refused(call, errno.EAGAIN)
        assert await new.names() == ["unsure"] * was_logged
        assert (await new.MkDir("unsure", request_id="1")).attributes.inode == await new.inode("unsure")
        assert len(nodes.digests) == 1


async def test_a_retry_waits_until_no_mount_shows_the_old_state(site: Site, meta: MetaCalls) -> None:
    await meta.MkDir("a")
    directory = (await meta.MkDir("a/d")).attributes.inode
    slow = await mount(site.admin, leases=False)
    await slow.lookup(b"f", directory)
    slow.frozen = True
    site.server.leader_state.sessions.get(slow.attached.session).stream.lease_ends_s += 3600
    first = meta.Create("a/d/f", request_id="1")
    await slow.until(lambda: slow.notes)
    [change] = site.server.leader_state.tables.acknowledgements._changes.values()
    await meta.Rename("a", new_path="moved")  # the retry now fails during path lookup, where nothing delays it
    retry = meta.Create("a/d/f", request_id="1")
    await until(lambda: len(change.answers) == 2 or retry.done())
    assert not retry.done()
    slow.thaw()
    assert await retry == await first


async def test_a_retried_meta_call_after_a_failover_waits_for_mounts_that_have_not_reconnected(
    site: Site, meta: MetaCalls, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(table, "LEASE_S", 3600)
    await meta.MkDir("team")
    await site.grant("team", users=(0,), groups=(0,))
    absent = await mount(site.admin, leases=False)
    async with meta_calls(site.client("team")) as team:
        first = await team.MkDir("team/d", caller={"uid": 0, "gid": 0}, request_id="1")
        await site.grant("team", users=(1,), groups=(1,))  # so that the retry sends nothing but Settle
        site.admin.fail_over()
        leader, waits = site.server.leader_state, []
        wait = leader.leases.wait
        monkeypatch.setattr(leader.leases, "wait", lambda *args: waits.append(wait(*args)))
        retry = team.MkDir("team/d", caller={"uid": 0, "gid": 0}, request_id="1")
        await until(lambda: waits or retry.done())
        assert not retry.done()
        await leader.sessions.close(leader.sessions.get(absent.attached.session), expired=False)
        assert await retry == first


async def test_a_retry_gets_eagain_while_the_log_is_full_and_its_first_outcome_later(site: Site, meta: MetaCalls) -> None:
    first = await meta.MkDir("d", request_id="1")
    log_full, call_soon = Refused(errno.ENOSPC, "no space"), asyncio.get_running_loop().call_soon
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(site.server._replicator, "submit", lambda _payload, _hint, done: call_soon(done, log_full))
        assert "no space" in (await refused(meta.MkDir("d", request_id="1"), errno.EAGAIN)).details()
    assert await meta.MkDir("d", request_id="1") == first


async def test_the_leader_deletes_expired_receipts(site: Site, meta: MetaCalls, monkeypatch: pytest.MonkeyPatch) -> None:
    await meta.MkDir("d", request_id="1")
    assert any(site.server.store.scan(keys.RECEIPT))
    monkeypatch.setattr(receipts, "GENERATION_NS", 0)
    site.server.leader_state.background.sweeper.allow()
    await until(lambda: not any(site.server.store.scan(keys.RECEIPT)))
    await refused(meta.MkDir("d", request_id="1"), errno.EEXIST)


@pytest.mark.full
async def test_a_mirror_forwards_changes_and_keeps_their_receipts_after_promotion(tmp_path: Path) -> None:
    async with sites(tmp_path, "far") as (source, mirror), meta_calls(source) as home, meta_calls(mirror) as far:
        first_reply = await far.MkDir("d", request_id="1")
        assert [session.is_stateless for session in source.server.leader_state.sessions] == [True]
        assert await far.names() == ["d"]
        assert await far.MkDir("d", request_id="1") == await home.MkDir("d", request_id="1") == first_reply
        await equal(source, mirror)
        await source.server.stop()
        await until(lambda: not mirror.server.leader_state.tables.forwarded)
        await refused(far.MkDir("e", request_id="2"), errno.EAGAIN, "source-away")
        assert await far.names() == ["d"]
        await promote(mirror, force=True)
        assert await far.MkDir("d", request_id="1") == first_reply
        await far.MkDir("e", request_id="2")


@pytest.mark.full
async def test_receipts_move_with_their_volume(tmp_path: Path) -> None:
    async with groups(tmp_path, 2) as nodes, meta_calls(nodes.sites[1].admin) as meta:
        volume = await nodes.create("vol", 1)
        first_reply = await meta.MkDir("d", request_id="1")
        async with nodes.sites[1].admin.admin_stub() as stub:
            await stub.MoveVolume(admin_pb2.MoveVolumeRequest(volume="vol", group=2))
        await until(lambda: not any(nodes.sites[1].server.store.scan(keys.RECEIPT)))
        await until(lambda: not moves.is_frozen(nodes.sites[2].server.store, volume.id))
        assert await meta.MkDir("d", request_id="1") == first_reply


@pytest.mark.parametrize(
    ("method", "fields"),
    [
        ("ReadLink", {}),
        ("ListXattr", {}),
        ("SetAttr", {"uid": 7, "request_id": "1"}),
        ("Link", {"new_path": "second", "request_id": "1"}),
    ],
)
async def test_a_name_replaced_during_a_call_gives_eagain_and_not_enoent(
    site: Site, meta: MetaCalls, monkeypatch: pytest.MonkeyPatch, method: str, fields: dict[str, object]
) -> None:
    await site.admin.make_volume("no-trash", trash_days=0)
    for name in ("current", "next"):
        await meta.Symlink(name, "no-trash", target=name)
    lookup, replacements = User._lookup, ["next"]

    async def look_up_and_replace(*arguments):
        attr = await lookup(*arguments)
        if replacements:
            await meta.Rename(replacements.pop(), "no-trash", new_path="current")
            await meta.MkDir("the next entry reaps the old link")
            await until(lambda: site.server.store.get(keys.inode(attr.ino)) is None)
        return attr

    monkeypatch.setattr(User, "_lookup", look_up_and_replace)
    await refused(getattr(meta, method)("current", "no-trash", **fields), errno.EAGAIN)
    await getattr(meta, method)("current", "no-trash", **fields)
