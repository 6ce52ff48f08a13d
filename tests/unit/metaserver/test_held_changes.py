"""The leader holds a change before it gives an early reply, and logs it if the mount does not (invariant L14)."""

from __future__ import annotations

import errno
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from keelfs.base.process_ids import machine_number
from keelfs.core import entry as ops
from keelfs.core import reads
from keelfs.core.cluster import formats
from keelfs.core.lock import claims
from keelfs.metaserver.lease import held_changes
from keelfs.metaserver.lease.machines import Machines
from keelfs.metaserver.session import open_files, turns
from keelfs.protocol import wire
from keelfs.protos import admin_pb2
from keelfs.protos import meta_pb2 as pb
from tests.kit.servers.stream_peer import Harness, ino_of, serving
from tests.kit.waiting import let_pass, until
from tests.unit.metaserver import fake_cluster
from tests.unit.metaserver.leased_scene import Mount, lose_with_leader, mount
from tests.unit.metaserver.raft_nodes import grown_cluster

FAR = 77  # a machine without a server


class Holder(Mount):
    """A mount that sends changes for early replies, but no batches."""

    held = logged = declined = overdue = last = 0

    def frame(self, frame):
        self.held, self.logged = max(self.held, frame.held), max(self.logged, frame.logged)
        self.declined += frame.declined
        self.overdue += frame.overdue
        super().frame(frame)

    async def lease(self, name=b"d"):
        self.directory, is_leased = await self.mkdir(name)
        assert is_leased
        self.first_ino = (await self.change(allocate_ids=pb.AllocateIds(kind=ops.INODE_IDS, count=100))).first_id
        return self

    def creation(self, name, **fields):
        create = {"parent": self.directory, "name": name, "mode": 0o644, "ino": self.first_ino + self.last, "exclusive": True}
        return self.numbered(create=create | fields)

    def numbered(self, **op):
        self.last += 1
        return pb.Request(at_ns=time.time_ns(), first_change=self.last, last_change=self.last, after=self.last - 1, **op)

    async def is_held(self, *changes):
        """Send changes in one frame. Return whether the last gets an early reply."""
        declined = self.declined
        await self.send(pb.ClientFrame(early=[change.SerializeToString() for change in changes]))
        await self.until(lambda: self.held >= changes[-1].last_change or self.declined > declined)
        return self.held >= changes[-1].last_change

    async def write_back(self, change):
        """Send a change as the journal does, and return the errno."""
        self.seq += 1
        change.seq, change.after = self.seq, 0
        return (await self.ask([change]))[0].errno


async def holder_at(harness, name=b"d", **attach):
    return await (await harness.stranger(Holder).attach(leases=True, acknowledges=True, **attach)).lease(name)


def logged_names(harness, holder):
    return sorted(entry[0] for entry in reads.readdir(harness.server.store, holder.directory, 0, 1 << 20).entries)


def held_bytes(harness):
    return harness.server.leader_state.leasing.held.memory_bytes


@pytest.fixture(autouse=True)
def patient_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the timer from doing what a test expects of another cause."""
    monkeypatch.setattr(held_changes, "HOLD_S", 3600)


@pytest.fixture
async def harness(tmp_path: Path) -> AsyncIterator[Harness]:
    async with serving(tmp_path) as running:
        yield running


async def test_a_change_is_held_until_the_mount_logs_it(harness):
    holder = await holder_at(harness)
    assert await holder.is_held(change := holder.creation(b"f"))
    assert logged_names(harness, holder) == []
    assert held_bytes(harness) > 0
    assert await holder.write_back(change) == 0
    assert (logged_names(harness, holder), held_bytes(harness)) == ([b"f"], 0)


async def test_a_frame_that_takes_longer_than_a_turn_to_decode_is_handled(harness, monkeypatch):
    holder, decode_frame = await holder_at(harness), wire.decode_frame

    def decode_slowly(raw):
        let_pass((turns.BURST + 1) * turns.ALONE.turn_s, "as for a frame with thousands of changes")
        return decode_frame(raw)

    monkeypatch.setattr(wire, "decode_frame", decode_slowly)
    assert await holder.is_held(holder.creation(b"f"))


async def test_the_leader_logs_an_overdue_change_and_the_mount_cannot_repeat_it(harness, monkeypatch):
    holder = await holder_at(harness)
    create, unlink = holder.creation(b"f"), holder.numbered(unlink={"parent": holder.directory, "name": b"f"})
    assert await holder.is_held(create, unlink, holder.creation(b"g"))
    monkeypatch.setattr(held_changes, "HOLD_S", 0)
    await holder.until(lambda: holder.logged == 3)
    assert holder.overdue
    assert await holder.write_back(create) == errno.EALREADY
    assert (logged_names(harness, holder), held_bytes(harness)) == ([b"g"], 0)


async def test_the_changes_of_a_dead_mount_are_logged_before_another_gets_its_directory(short_lease, harness):
    other, holder = await mount(harness, leases=False), await holder_at(harness)
    assert await holder.is_held(holder.creation(b"f"))
    await holder.close()
    assert ino_of(await other.lookup(b"f", holder.directory)) == holder.first_ino
    assert (await other.create(b"new", holder.directory)).errno == 0
    assert (await other.change(rename={"parent": other.root, "name": b"d", "parent2": other.root, "name2": b"e"})).errno == 0
    assert harness.server.leader_state.sessions.get(holder.attached.session), "nobody has waited for the session to expire"


@pytest.mark.parametrize("end", ["eviction", "expiry"])
async def test_held_changes_are_logged_before_their_session_ends(harness, end):
    holder, sessions = await holder_at(harness), harness.server.leader_state.sessions
    assert await holder.is_held(holder.creation(b"f"))
    await holder.close()
    if end == "expiry":
        await sessions.close(sessions.get(holder.attached.session), expired=True)
    else:
        async with harness.admin_stub() as stub:
            await stub.EvictSession(admin_pb2.EvictSessionRequest(volume="vol", session=holder.attached.session))
    assert (logged_names(harness, holder), held_bytes(harness)) == ([b"f"], 0)


async def test_held_changes_are_logged_before_the_server_stops(tmp_path):
    async with serving(tmp_path) as harness:
        holder = await holder_at(harness)
        assert await holder.is_held(holder.creation(b"f"))
    async with serving(tmp_path, volume=False) as harness:
        assert logged_names(harness, holder) == [b"f"]


@pytest.mark.full
async def test_held_changes_are_logged_before_the_leadership_is_transferred(tmp_path):
    async with grown_cluster(tmp_path) as (first, second, _):
        await until(lambda: not first.server.leader_state.leases.any_grace())
        holder = await holder_at(first.harness, machine=FAR)
        assert await holder.is_held(holder.creation(b"f"))
        await holder.close()
        async with first.harness.admin_stub() as stub:
            await stub.TransferLeadership(admin_pb2.TransferLeadershipRequest(name=second.name))
        await until(lambda: second.leads)
        assert logged_names(second.harness, holder) == [b"f"]


@pytest.mark.full
async def test_a_mount_on_the_next_leaders_machine_has_no_claims_after_a_handover(tmp_path):
    """Regression: if that machine then failed, others waited for the session's end, and a loss was reported."""
    async with grown_cluster(tmp_path, machines=(1, 2, 3)) as (first, second, _):
        await until(lambda: not first.server.leader_state.leases.any_grace())
        near, far = await holder_at(first.harness, machine=2), await holder_at(first.harness, b"far", machine=FAR)
        near.frozen = True
        assert await near.is_held(near.creation(b"f"))
        async with first.harness.admin_stub() as stub:
            await stub.TransferLeadership(admin_pb2.TransferLeadershipRequest(name=second.name))
        await until(lambda: second.leads)
        assert logged_names(second.harness, near) == [b"f"]
        assert second.server.leader_state.leases.claims.sessions() == [far.attached.session]


async def test_a_lease_that_has_lost_its_claim_to_a_failed_handover_gives_no_early_reply(harness, monkeypatch):
    monkeypatch.setattr(Machines, "may_lead_next", lambda *_: True)
    holder, leasing = await holder_at(harness), harness.server.leader_state.leasing
    holder.frozen = True
    assert await holder.is_held(holder.creation(b"f"))
    await leasing.hand_over()
    assert logged_names(harness, holder) == [b"f"]
    assert not list(claims.of_session(harness.server.store, holder.attached.session))
    assert leasing.hand_over() is None  # or an unfit leader could never resign
    leasing.held._leaving_until_s.clear()
    assert not await holder.is_held(holder.creation(b"g"))


async def test_a_leader_that_hands_over_grants_no_lease(harness):
    assert harness.server.leader_state.leasing.hand_over() is None
    assert not (await (await mount(harness)).mkdir(b"d"))[1]


async def test_a_new_leader_deletes_the_claims_of_a_mount_as_soon_as_it_has_written_back(harness, monkeypatch):
    monkeypatch.setattr("keelfs.metaserver.leader.leasing.CLAIMS_INTERVAL_S", 3600)
    holder = await holder_at(harness)
    await lose_with_leader(harness, holder)
    await mount(harness, session=holder.attached.session, secret=holder.attached.secret)
    await until(lambda: not list(claims.of_session(harness.server.store, holder.attached.session)))


async def test_a_leader_whose_log_is_stuck_stops_giving_early_replies(tmp_path, monkeypatch):
    """The mount and its leader are on the same side of a partition."""
    async with fake_cluster.cluster(tmp_path) as cluster:
        holder = await holder_at(cluster["n1"], machine=FAR)
        cluster.log.quorum = False
        assert await holder.is_held(holder.creation(b"f"))
        monkeypatch.setattr(held_changes, "HOLD_S", 0)
        await until(lambda: cluster.log.pending)
        monkeypatch.setattr(held_changes, "HOLD_S", 3600)
        assert not await holder.is_held(holder.creation(b"g"))
        cluster.log.heal()
        await holder.until(lambda: holder.logged == 1)
        assert logged_names(cluster["n2"], holder) == [b"f"]


@pytest.mark.parametrize("bound", ["CHANGES_MAX", "SESSION_BYTES_MAX", "BYTES_MAX"])
async def test_at_a_bound_the_mount_waits_for_the_log(harness, monkeypatch, bound):
    holder, other = await holder_at(harness), await holder_at(harness, b"other")
    first, second = holder.creation(b"f"), holder.creation(b"g")
    assert await holder.is_held(first)
    monkeypatch.setattr(held_changes, bound, 1 if bound == "CHANGES_MAX" else held_bytes(harness) + 99)
    assert not await holder.is_held(second)
    assert await other.is_held(other.creation(b"f")) == (bound != "BYTES_MAX")
    assert [await holder.write_back(change) for change in (first, second)] == [0, 0]
    assert await holder.is_held(holder.creation(b"h"))


async def test_a_caller_with_many_groups_reaches_the_bound_sooner(harness):
    holder = await holder_at(harness)
    cred = {"groups": [1] * 65_000}
    changes = [holder.numbered(setattr={"ino": holder.directory, "valid": 1, "mode": 0o755, "cred": cred}) for _ in range(10)]
    assert [await holder.is_held(change) for change in changes] == [True] * 7 + [False] * 3


async def test_a_request_that_only_claims_to_carry_held_changes_does_not_keep_them_out_of_the_log(harness, monkeypatch):
    holder = await holder_at(harness)
    assert await holder.is_held(holder.creation(b"f"))
    assert not (await holder.change(mkdir={"parent": holder.root, "name": b"other"}, last_change=1 << 40)).errno
    monkeypatch.setattr(held_changes, "HOLD_S", 0)
    await holder.until(lambda: holder.logged == 1)


async def test_the_move_of_a_volume_leaves_the_early_replies_of_others_alone(harness):
    holder = await holder_at(harness)
    held, volume = harness.server.leader_state.leasing.held, reads.getattr(harness.server.store, holder.root).volume
    assert await holder.is_held(holder.creation(b"f"))
    assert held.hand_over(volume + 1) is None
    assert await holder.is_held(holder.creation(b"g"))
    await held.hand_over(volume)
    assert logged_names(harness, holder) == [b"f", b"g"]
    assert not await holder.is_held(holder.creation(b"h"))


async def test_no_change_is_held_after_a_gap(harness):
    holder = await holder_at(harness)
    holder.creation(b"missing")
    assert not await holder.is_held(holder.creation(b"f"))
    assert held_bytes(harness) == 0


@pytest.mark.parametrize("flaw", ["not leased", "invalid name", "not journaled", "foreign slice", "too many open files"])
async def test_a_change_that_could_not_be_logged_gets_no_early_reply(harness, monkeypatch, flaw):
    holder = await holder_at(harness)
    file = ino_of(await holder.create(b"file", holder.directory))
    monkeypatch.setattr(open_files, "HELD_MAX", 1 if flaw == "too many open files" else 99)
    change = {
        "not leased": lambda: holder.creation(b"f", parent=holder.root),
        "invalid name": lambda: holder.creation(b"x" * 5000),
        "not journaled": lambda: holder.numbered(allocate_ids={"kind": ops.INODE_IDS, "count": 1}),
        "foreign slice": lambda: holder.numbered(commit_slices={"ino": file, "slices": [{"slice": 9, "size": 1, "len": 1}]}),
        "too many open files": lambda: holder.creation(b"f"),
    }[flaw]()
    assert not await holder.is_held(change)
    assert held_bytes(harness) == 0


# --- who gets leases ---


async def gets_lease(harness, machine):
    peer = await mount(harness, machine=machine)
    _, is_leased = await peer.mkdir(b"%d" % peer.attached.session)
    await peer.send(pb.ClientFrame(detach=True, returned_all=True))
    await until(lambda: harness.server.leader_state.sessions.get(peer.attached.session) is None)
    return is_leased


async def test_a_mount_that_does_not_name_its_machine_gets_no_lease(harness):
    assert not await gets_lease(harness, 0)


async def test_no_mount_gets_a_lease_before_the_upgrade_is_finalized(tmp_path, monkeypatch):
    monkeypatch.setattr(formats, "NEWEST", formats.NUMBERED - 1)
    async with serving(tmp_path) as harness:
        assert not await gets_lease(harness, FAR)


async def test_a_mount_beside_the_only_server_has_leases_until_another_machine_mounts(harness):
    beside = await holder_at(harness, machine=machine_number())
    far = await mount(harness, machine=FAR)
    await beside.until(lambda: beside.recalled)
    assert [(await peer.mkdir(name))[1] for peer, name in ((beside, b"a"), (far, b"b"))] == [False, True]


@pytest.mark.full
@pytest.mark.parametrize(
    ("machines", "leased"),
    [((1, 2, 3), {2, 3, FAR}), ((1, 2, 2), {FAR}), ((1, 1, 2), {2, FAR}), ((1, 1, 1), {1, FAR})],
    ids=str,
)
async def test_leases_go_to_machines_whose_loss_the_leader_survives(tmp_path, machines, leased):
    async with grown_cluster(tmp_path, machines=machines) as nodes:
        leader = nodes[0]
        await until(lambda: not leader.server.leader_state.leases.any_grace())
        assert leader.leads
        assert {machine for machine in {*machines, FAR} if await gets_lease(leader.harness, machine)} == leased


@pytest.mark.full
async def test_a_lease_is_recalled_when_its_machine_becomes_necessary_for_a_majority(tmp_path):
    async with grown_cluster(tmp_path, machines=(1, 2, 3)) as (leader, _, third):
        await until(lambda: not leader.server.leader_state.leases.any_grace())
        holder = await holder_at(leader.harness, machine=2)
        await third.stop()
        await holder.until(lambda: holder.recalled)
        assert not await gets_lease(leader.harness, 2)
