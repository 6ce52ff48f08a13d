"""Calls that a dashboard makes for its visitors: who may make them, under whose grants, and at what cost."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import pytest

from keelfs.core.access.grant import Role
from keelfs.metaserver.access import tokens
from keelfs.metaserver.access.policy import Denied
from keelfs.metaserver.admin import call_rules, gate, summaries
from keelfs.metaserver.admin.trash import listing, scanning
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.visitor import ADDRESS_KEY, LOGIN_KEY
from tests.kit.real.served_dashboard import token_of
from tests.kit.servers.granted import secured
from tests.kit.servers.stream_peer import ino_of
from tests.unit.metaserver.admin_calls import METHODS, admin_connection, is_denied, outcome_of

VOL = {"volume": "vol"}


@pytest.fixture
async def site(tmp_path):
    async with secured(tmp_path) as new_site:
        await new_site.admin.make_volume()
        await new_site.grant("ops", Role.OPERATOR)
        yield new_site


@asynccontextmanager
async def visiting(site, name, *, through="ops", address="10.1.2.3", actions=False):
    async with admin_connection(site.client(through)) as call:
        call.metadata = ((ADDRESS_KEY, address), (LOGIN_KEY, token_of(site.certs, name, actions=actions)))
        yield call


async def mkdir(peer, parent, name):
    return ino_of(await peer.change(mkdir=pb.MkDir(parent=parent, name=name, mode=0o755)))


@pytest.mark.full
async def test_a_login_allows_only_dashboard_calls(site):
    assert METHODS.keys() >= call_rules.VISITS | call_rules.ACTIONS
    for actions, allowed in ((False, call_rules.VISITS), (True, call_rules.VISITS | call_rules.ACTIONS)):
        async with visiting(site, "admin", actions=actions) as call:
            assert {method for method in METHODS if not is_denied(await call(method))} == allowed


@pytest.mark.full
async def test_dashboard_calls_are_checked_against_the_visitors_grants(site):
    peer = await site.admin.peer()
    await mkdir(peer, peer.root, b"team")
    await site.grant("team", path=b"team", networks=("10.0.0.0/8",))
    async with visiting(site, "ops", through="admin") as call:
        assert is_denied(await call("Admin.Summary", **VOL))
    async with visiting(site, "team", through="admin") as call:
        await call.ok("Admin.Summary", **VOL, path=b"team")
        assert is_denied(await call("Admin.Summary", **VOL))
        assert is_denied(await call("Admin.Status"))
    async with visiting(site, "team", address="192.168.0.1") as call:
        assert is_denied(await call("Admin.Summary", **VOL, path=b"team"))
    assert site.server.policy.refusals == {"ops": 1, "team": 3}


async def test_the_call_of_a_visitor_requires_both_a_login_and_an_authorized_dashboard(site):
    await site.grant("team")
    await site.grant("far", Role.MIRROR)
    for through in ("team", "far", "nobody"):
        async with visiting(site, "admin", through=through) as call:
            assert is_denied(await call("Admin.Status"))
    async with admin_connection(site.admin) as call:
        call.metadata = ((ADDRESS_KEY, "10.1.2.3"),)
        assert is_denied(await call("Admin.Status"))
    with pytest.raises(Denied, match="another service"):
        tokens.parse(token_of(site.certs, "admin"))


@pytest.mark.full
@pytest.mark.parametrize("end", ["visitor", "ops", "time"])
async def test_the_stream_of_a_visitor_closes_when_a_grant_is_revoked_or_the_login_expires(site, monkeypatch, end):
    monkeypatch.setattr(gate, "REVIEW_S", 0.01)
    monkeypatch.setattr("keelfs.metaserver.admin.freshness.HEARTBEAT_S", 0.01)
    await site.grant("visitor", Role.ADMIN)
    async with visiting(site, "visitor") as call:
        stream = call.start("Changelog.Watch", from_now=True)
        await stream.read()
        if end == "time":
            later_s = site.server.policy.clock() + 86400
            monkeypatch.setattr(site.server.policy, "clock", lambda: later_s)
        else:
            await site.revoke(end)
        assert is_denied(await outcome_of(stream))


@pytest.mark.full
async def test_dashboard_calls_neither_wait_for_leaseholders_nor_list_sessions(site, monkeypatch):
    await site.admin.peer()
    lease_waits = []
    monkeypatch.setattr(
        site.server.leader_state.leases, "await_recalls", lambda targets: asyncio.sleep(0, lease_waits.append(targets))
    )
    async with visiting(site, "admin") as call, admin_connection(site.admin) as direct:
        for method in call_rules.VISITS:
            fields = {field.name for field in METHODS[method].input_type.fields}
            await call.ok(method, **{name: value for name, value in (VOL | {"once": True}).items() if name in fields})
        assert (lease_waits, list((await call.ok("Admin.Status")).sessions)) == ([], [])
        await direct.ok("Admin.ListVolumes")
        assert lease_waits


async def test_a_dashboard_summary_reads_only_part_of_a_huge_directory(site, monkeypatch):
    monkeypatch.setattr("keelfs.metaserver.admin.call.POLLING_ENTRIES", 4)
    monkeypatch.setattr(summaries, "PAGE", 2)
    peer = await site.admin.peer()
    for number in range(10):
        await mkdir(peer, peer.root, b"d%d" % number)
    async with visiting(site, "admin") as call, admin_connection(site.admin) as direct:
        whole, part = [await caller.ok("Admin.Summary", **VOL, depth=1, entries=100) for caller in (direct, call)]
    assert (whole.partial, len(whole.nodes)) == (False, 11)
    assert (part.partial, len(part.nodes), part.nodes[-1].type, part.nodes[-1].dirs) == (True, 6, 0, 6)


async def test_recent_trash_is_paged_and_lists_the_roots_of_removed_trees(site, monkeypatch):
    monkeypatch.setattr(listing, "READ_MAX", 4)
    monkeypatch.setattr(scanning, "STEP", 3)
    peer = await site.admin.peer()
    async with admin_connection(site.admin) as call:
        await call.ok("Admin.SetVolume", name="vol", settings_json='{"trash_days": 1}')
        tree = await mkdir(peer, peer.root, b"tree")
        removed = [(peer.root, b"first"), *((tree, b"Leaf%d" % number) for number in range(9))]
        for parent, name in removed:
            await mkdir(peer, parent, name)
        for parent, name in (*removed, (peer.root, b"tree")):
            assert not (await peer.change(rmdir=pb.RmDir(parent=parent, name=name))).errno

        async def pages(search):
            replies = [await call.ok("Admin.RecentTrash", **VOL, search=search)]
            while replies[-1].next:
                replies.append(await call.ok("Admin.RecentTrash", **VOL, search=search, start=replies[-1].next))
            return [[entry.name for entry in page.entries] for page in replies]

        tops = await pages(b"")
        assert (len(tops), sum(tops, [])) == (3, [b"tree", b"first"])  # noqa: RUF017
        assert [name for page in await pages(b"leaf") for name in page] == [name for _, name in removed[:0:-1]]
