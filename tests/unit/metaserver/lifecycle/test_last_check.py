"""Races between the leader's decision to remove a job's checkpoint and the commit of that removal."""

from __future__ import annotations

import asyncio
import stat

import pytest

from keelfs.core import codec, reads
from keelfs.core import entry as ops
from keelfs.core.inode.inode_flags import IMMUTABLE
from keelfs.metaserver.lifecycle import expiry
from keelfs.metaserver.lifecycle.expiry import Expirer
from keelfs.metaserver.replica import background_share
from keelfs.protos import meta_pb2 as pb
from tests.kit.servers.stream_peer import ino_of
from tests.kit.waiting import until
from tests.unit.metaserver.fake_cluster import cluster


class Site:
    """A volume whose policy is due to remove the checkpoint c1, which contains the file c1/sub/0."""

    def __init__(self, nodes, peer, monkeypatch):
        self.log, self.leader, self.peer, self._monkeypatch = nodes.log, nodes.leader_state("n1"), peer, monkeypatch
        self.volume = reads.getattr(nodes["n1"].server.store, peer.root).volume

    async def fill(self):
        self.sub = await self.mkdir(await self.mkdir(self.peer.root, b"c1"), b"sub")
        self.shard = await self.add_shard(0)
        await self.call(ops.SetVolume(self.volume, '{"trash_days": 1}'))
        await self.call(ops.SetPolicy(self.peer.root, "remove name=c* keep=0 unmodified=0s"))
        self.leader.background.orphans.end_grace()

    async def call(self, op):
        result = await self.leader.writes.call(op)
        assert not result.errno, result

    async def mkdir(self, parent, name):
        return ino_of(await self.peer.change(mkdir=pb.MkDir(parent=parent, name=name, mode=0o755)))

    async def add_shard(self, number):
        return ino_of(await self.peer.change(mknod=pb.MkNod(parent=self.sub, name=b"%d" % number, mode=stat.S_IFREG | 0o644)))

    def at_inspection(self, when, action):
        """Run `action` around each inspection of a checkpoint. `when` is "before" or "after"."""
        inspect = Expirer._inspect

        async def with_action(*arguments):
            if when == "before":
                await action()
            outcome = await inspect(*arguments)
            if when == "after":
                await action()
            return outcome

        self._monkeypatch.setattr(Expirer, "_inspect", with_action)

    async def run(self):
        """Run a pass. Return the number of removed entries, and the number of skipped entries by reason."""
        policies = self.leader.background.policies
        await policies.run_now(self.volume, {self.peer.root})
        report = policies.last_pass(self.volume, self.peer.root)
        assert not report.failure
        return report.removed, dict(report.skipped)


@pytest.fixture
async def site(tmp_path, monkeypatch):
    async with cluster(tmp_path, ("n1",)) as nodes:
        await (new_site := Site(nodes, await nodes["n1"].peer(), monkeypatch)).fill()
        yield new_site
        nodes.log.heal()


CHANGES = {
    "written": lambda site: site.peer.change(fallocate=pb.Fallocate(ino=site.shard, length=9)),
    "read": lambda site: site.peer.change(note_reads=pb.NoteReads(used=[site.shard])),
    "accessed": lambda site: site.call(ops.NoteReads((site.shard,), site.leader.writes.wall_ns, ())),
    "made immutable": lambda site: site.peer.change(set_flags=pb.SetFlags(ino=site.shard, flags=IMMUTABLE)),
    "added to": lambda site: site.add_shard(1),
    "exempted": lambda site: site.call(ops.SetPolicy(site.sub, "exempt")),
}


@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.parametrize("change", CHANGES)
async def test_a_change_deep_inside_a_checkpoint_cancels_its_removal(site, when, change):
    site.at_inspection(when, lambda: CHANGES[change](site))
    assert await site.run() == (0, {"changed": 1})


async def test_a_change_outside_a_checkpoint_does_not_cancel_its_removal(site):
    site.at_inspection("after", lambda: site.mkdir(site.peer.root, b"logs"))
    assert await site.run() == (1, {})


async def test_a_logged_but_unapplied_change_cancels_the_removal_of_a_checkpoint(site):
    async def change():
        site.log.quorum = False
        await site.peer.send_requests(pb.Request(id=99, seq=99, fallocate=pb.Fallocate(ino=site.shard, length=9)))
        await until(lambda: site.log.pending)

    site.at_inspection("after", change)
    pass_task = asyncio.create_task(site.run())
    await until(lambda: site.leader.writes._draining or len(site.log.pending) > 1)
    site.log.heal()
    assert await pass_task == (0, {"changed": 1})


async def test_an_open_after_the_inspection_cancels_the_removal_of_a_checkpoint(site):
    site.at_inspection("after", lambda: site.peer.read(open=pb.Open(ino=site.shard)))
    assert await site.run() == (0, {"open": 1})


async def test_an_open_waits_for_the_outcome_of_a_proposed_removal(site):
    site.log.quorum = False
    pass_task, removals = asyncio.create_task(site.run()), site.leader.leasing.admission.removals.active
    await until(lambda: removals and removals[0].is_proposed)
    opening = asyncio.create_task(site.peer.read(open=pb.Open(ino=site.shard)))
    await until(lambda: removals[0].waiting_opens or site.log.waiting or opening.done())
    assert removals[0].waiting_opens
    site.log.heal()
    assert (await pass_task, (await opening).removed) == ((1, {}), True)


async def test_a_large_checkpoint_is_inspected_in_bounded_steps(site, monkeypatch):
    shards = {await site.add_shard(number) for number in range(1, 50)}
    decode, steps = codec.decode_inode, [set()]
    monkeypatch.setattr(codec, "decode_inode", lambda ino, value: steps[-1].add(ino) or decode(ino, value))
    monkeypatch.setattr(background_share, "WALK_S", -1)
    monkeypatch.setattr(background_share, "SHARE_MIN", 1)
    monkeypatch.setattr(expiry, "_ROUND_ENTRIES", 8)
    pass_task = asyncio.create_task(site.run())
    while not pass_task.done():
        steps.append(set())
        await asyncio.sleep(0)
    assert await pass_task == (1, {})
    assert 0 < max(len(step & shards) for step in steps) <= 8
