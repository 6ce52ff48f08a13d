"""The faults of a random run. They are drawn from the seed before the run begins, so that a failure can print them.

Each fault starts at a planned time, acts on the cluster's state at that moment, and lasts for a limited time. At most a
minority of the disks is lost, because Raft guarantees nothing after the loss of a majority.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from keelfs.raft import membership as members
from tests.kit.servers.faulty_disk import Fault
from tests.sim.cluster import Cluster
from tests.sim.network import NetworkConditions
from tests.sim.seat import Seat
from tests.sim.setting import Answer


@dataclass(frozen=True, slots=True)
class Planned:
    at: float
    name: str
    seconds: float  # the duration, for faults that have one
    seed: int  # each fault has its own seed, so that removing one does not change the others

    def __str__(self) -> str:
        return f"{self.at:7.3f}  {self.name} ({self.seconds:.3f} s)"


def plan(rng: random.Random, until: float, only: Sequence[str] = ()) -> list[Planned]:
    """Draw a schedule of faults that start before `until`, sorted by time.

    The faults are of the kinds in `only`. By default a few kinds are chosen at random, because too many kinds mask each other.
    """
    kinds = only or rng.sample(sorted(FAULTS), rng.randint(2, 6))
    count = rng.randint(3, 14)
    faults = [
        Planned(
            rng.uniform(0.5, until),
            rng.choice(kinds),
            rng.choice((0.05, 0.3, 1.0, 3.0)) * rng.uniform(0.5, 1.5),
            rng.getrandbits(32),
        )
        for _ in range(count)
    ]
    return sorted(faults, key=lambda fault: fault.at)


def network_conditions(rng: random.Random) -> NetworkConditions:
    """Draw the message delays and failure rates for a whole run."""
    if rng.random() < 0.3:
        return NetworkConditions()
    return NetworkConditions(
        delay_s=(0.0002, rng.choice((0.002, 0.01, 0.06))),
        slow=rng.choice((0.0, 0.01, 0.05)),
        refuse=rng.choice((0.0, 0.0, 0.01, 0.05)),
        duplicate=rng.choice((0.0, 0.02, 0.1)),
        breaks=rng.choice((0.0, 0.0, 0.002, 0.01)),
    )


def begin(cluster: Cluster, fault: Planned) -> None:
    cluster.world.trace(f"fault: {fault.name} for {fault.seconds:.3f} s")
    FAULTS[fault.name](cluster, random.Random(fault.seed), fault.seconds)


# -- the network -------------------------------------------------------------------------------------------------------------


def _partition(cluster: Cluster, rng: random.Random, seconds: float) -> None:
    names = sorted(cluster.seats)
    rng.shuffle(names)
    cut = rng.randint(1, len(names) - 1)
    cluster.network.partition(names[:cut], names[cut:])
    cluster.world.after(seconds, cluster.network.heal)


def _isolate_leader(cluster: Cluster, rng: random.Random, seconds: float) -> None:
    leader = cluster.leader()
    if leader is not None:
        cluster.network.isolate(leader.name)
        cluster.world.after(seconds, cluster.network.heal)


def _one_way(cluster: Cluster, rng: random.Random, seconds: float) -> None:
    """Drop either the incoming or the outgoing messages of one node, for all of its peers or for just one."""
    names = sorted(cluster.seats)
    victim = rng.choice(names)
    others = [name for name in names if name != victim]
    peers = others if rng.random() < 0.5 else [rng.choice(others)]
    drops_incoming = rng.random() < 0.5
    cluster.network.cut |= {(other, victim) if drops_incoming else (victim, other) for other in peers}
    cluster.world.after(seconds, cluster.network.heal)


def _break_connections(cluster: Cluster, rng: random.Random, seconds: float) -> None:
    names = sorted(cluster.seats)
    for _ in range(rng.randint(1, 8)):
        a, b = rng.sample(names, 2)
        cluster.world.after(rng.random() * seconds, lambda a=a, b=b: cluster.network.break_connection(a, b))  # type: ignore[misc]


# -- processes and machines ----------------------------------------------------------------------------------------------------


def _crash(cluster: Cluster, name: str, rng: random.Random, seconds: float) -> None:
    seat = cluster.seats[name]
    seat.crash(rng.choice(("kill", "power")))
    seat.restart_after(seconds)


def _crash_one(cluster: Cluster, rng: random.Random, seconds: float) -> None:
    _crash(cluster, rng.choice(sorted(cluster.seats)), rng, seconds)


def _crash_leader(cluster: Cluster, rng: random.Random, seconds: float) -> None:
    leader = cluster.leader()
    if leader is not None:
        _crash(cluster, leader.name, rng, seconds)


def _crash_all(cluster: Cluster, rng: random.Random, seconds: float) -> None:
    for name in sorted(cluster.seats):
        _crash(cluster, name, rng, seconds * rng.random())


def _power_during_write(cluster: Cluster, rng: random.Random, seconds: float) -> None:
    """Cut a machine's power in the middle of a future write. Its process restarts automatically."""
    process = cluster.seats[rng.choice(sorted(cluster.seats))].process
    if process is not None:
        process.seat.disk.plan(rng.randint(1, 30), Fault.POWER)


def _stop(cluster: Cluster, rng: random.Random, seconds: float) -> None:
    leader = cluster.leader()
    seat = cluster.seats[rng.choice(sorted(cluster.seats))]
    process = leader if leader is not None and rng.random() < 0.5 else seat.process
    if process is not None and not process.paused:
        process.pause(seconds)


def _clock(cluster: Cluster, rng: random.Random, seconds: float) -> None:
    seat = cluster.seats[rng.choice(sorted(cluster.seats))]
    jump = rng.choice((-3600.0, 3600.0, -1.0, 1.0, 0.1))
    cluster.world.trace(f"{seat.name}: its clock jumps by {jump} s")
    seat.clock_offset += jump


# -- disks -------------------------------------------------------------------------------------------------------------------


def _full_disk(cluster: Cluster, rng: random.Random, seconds: float) -> None:
    seat = cluster.seats[rng.choice(sorted(cluster.seats))]
    seat.disk.full = True

    def free() -> None:
        seat.disk.full = False

    cluster.world.after(seconds, free)


def _write_fails(cluster: Cluster, rng: random.Random, seconds: float) -> None:
    seat = cluster.seats[rng.choice(sorted(cluster.seats))]
    seat.disk.plan(rng.randint(1, 10), rng.choice((Fault.SYNC_FAILS, Fault.NO_SPACE)), rng.random())


def _lose_disk(cluster: Cluster, rng: random.Random, seconds: float) -> None:
    """Replace a follower's disk with an empty one. Its peers refuse the node until the operator removes and re-adds it."""
    seat = _dispensable(cluster, rng)
    if seat is None:
        return
    seat.crash("kill")
    seat.unplugged = True

    def come_back() -> None:
        if seat.process is None:
            seat.unplugged = False
            _replace(cluster, seat)

    cluster.world.after(seconds, come_back)


def _flip_bit(cluster: Cluster, rng: random.Random, seconds: float) -> None:
    """Flip one bit in a follower's files while it is down. The damage must be either detected or harmless.

    The last log segment is exempt, because a damaged final record is indistinguishable from a torn write.
    """
    seat = _dispensable(cluster, rng)
    if seat is None:
        return
    seat.crash("kill")
    names = seat.disk.names
    segments = sorted(path for path in names if path.endswith(".wal"))
    small = [path for path in names if "." not in path.rpartition("/")[2] and names[path].cached]
    path = rng.choice([*segments[:-1], *sorted(small)])
    seat.disk.flip_bit(rng, path, 0, len(names[path].cached))
    seat.damaged = f"a bit of {path} is flipped"
    cluster.world.trace(f"{seat.name}: {seat.damaged}")
    seat.restart_after(seconds)
    _replace_if_refused(cluster, seat, seconds + 0.5)


def _replace_if_refused(cluster: Cluster, seat: Seat, seconds: float, checks_left: int = 10) -> None:
    """Act as the operator: check periodically whether the node is down because of its damaged disk, and replace the disk."""

    def check() -> None:
        if seat.process is None and seat.refusal:
            _replace(cluster, seat)
        elif checks_left:
            _replace_if_refused(cluster, seat, 1.0, checks_left - 1)

    cluster.world.after(seconds, check)


def _dispensable(cluster: Cluster, rng: random.Random) -> Seat | None:
    """Choose a follower whose disk the cluster can afford to lose, or return None. A run loses at most one disk."""
    leader = cluster.leader()
    if leader is None or cluster.has_lost_disk:
        return None
    voters = leader.raft_log.membership.voters
    if (change := leader.node._unconfirmed) is not None:
        voters &= change.after.voters  # a voter may have confirmed this change already, and cannot take that back
    candidates = [name for name in sorted(voters) if name != leader.name and cluster.seats[name].fresh]
    if len(voters) < 3 or not candidates:
        return None
    cluster.has_lost_disk = True
    return cluster.seats[rng.choice(candidates)]


def _replace(cluster: Cluster, seat: Seat) -> None:
    seat.replace_disk()
    seat.start()
    _rejoin(cluster, seat)


# -- members -----------------------------------------------------------------------------------------------------------------


def _rejoin(cluster: Cluster, seat: Seat, tries: int = 60) -> None:
    """Act as the operator: remove the node's old incarnation, add the new one and promote it, one step after the other."""
    if cluster.running():
        member = cluster.members().get(seat.name)
        if member is None:
            cluster.admin.change(lambda membership: members.add(membership, seat.member))
        elif member.incarnation != seat.incarnation:
            cluster.admin.change(lambda membership: members.remove(membership, seat.name))
        elif not member.voter:
            cluster.admin.change(lambda membership: members.promote(membership, seat.name))
        else:
            return
    if tries:
        cluster.world.after(0.3, lambda: _rejoin(cluster, seat, tries - 1))


def _change_members(cluster: Cluster, rng: random.Random, seconds: float) -> None:
    """Promote a learner, add a spare node, or remove one of at least three voters, as far as possible."""
    leader = cluster.leader()
    if leader is None:
        return
    membership = leader.raft_log.membership
    outside = [name for name in sorted(cluster.seats) if name not in membership and cluster.seats[name].fresh]
    learners = [member.name for member in membership.members if not member.voter]
    if learners and rng.random() < 0.7:
        name = rng.choice(learners)
        cluster.admin.change(lambda m: members.promote(m, name))
    elif outside and rng.random() < 0.7:
        member = cluster.seats[rng.choice(outside)].member
        cluster.admin.change(lambda m: members.add(m, member))
    elif len(membership.voters) > 2:
        name = rng.choice(sorted(membership.voters))
        cluster.admin.change(lambda m: members.remove(m, name), then=lambda answer: _retire_if_removed(cluster, name, answer))


def _retire_if_removed(cluster: Cluster, name: str, answer: Answer) -> None:
    """Shut a node down permanently if its removal has succeeded, as an operator would."""
    if answer == "changed":
        seat = cluster.seats[name]
        seat.fresh = False
        seat.retire()
        cluster.world.after(1.0, lambda: seat.crash("kill"))


def _transfer(cluster: Cluster, rng: random.Random, seconds: float) -> None:
    cluster.admin.transfer(rng.choice(["", *sorted(cluster.seats)]))


def _image(cluster: Cluster, rng: random.Random, seconds: float) -> None:
    for process in cluster.running():
        process.checkpoint_now()
        process.start_creating()


FAULTS: dict[str, Callable[[Cluster, random.Random, float], None]] = {
    "a partition": _partition,
    "the leader is cut off": _isolate_leader,
    "one direction is cut": _one_way,
    "connections break": _break_connections,
    "a node dies": _crash_one,
    "the leader dies": _crash_leader,
    "all nodes die": _crash_all,
    "power is lost during a write": _power_during_write,
    "a process is stopped": _stop,
    "a clock jumps": _clock,
    "a disk is full": _full_disk,
    "a write fails": _write_fails,
    "a disk is lost": _lose_disk,
    "a bit is flipped": _flip_bit,
    "the members change": _change_members,
    "leadership is handed over": _transfer,
    "state images are made": _image,
}
