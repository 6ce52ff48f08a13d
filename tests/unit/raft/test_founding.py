"""How directories become cluster nodes, and what is refused."""

from __future__ import annotations

import copy
import uuid
from pathlib import Path

import pytest

from keelfs.raft.errors import LogCorrupt, Refused
from keelfs.raft.log.base import is_cluster_node
from keelfs.raft.log.disk import RealDisk
from keelfs.raft.log.identity import NodeIdentity, create, load_identity, load_or_create
from keelfs.raft.log.wal import Wal
from keelfs.raft.membership import Member, Membership, initial, single
from keelfs.raft.offline.founding import found_cluster, join_cluster
from tests.kit.servers.faulty_disk import FaultyDisk, InlineHousekeeper
from tests.unit.raft.raft_log_harness import (
    DIRECTORY,
    OPTIONS,
    WAL,
    add,
    change,
    contents,
    entry,
    fill,
    member,
    opened,
    power_losses,
)

CLUSTER = str(uuid.UUID(int=5))


def uuids(first: int = 70) -> object:
    return iter(uuid.UUID(int=number) for number in range(first, first + 9)).__next__


def bootstrap(disk: FaultyDisk, state_index: int = 0, state_term: int = 1) -> Membership:
    me = member_for(load_or_create(disk, DIRECTORY, uuids()))  # type: ignore[arg-type]
    return found_cluster(
        disk,
        DIRECTORY,
        me,
        state_index=state_index,
        state_term=state_term,
        options=WAL,
        housekeeper=InlineHousekeeper(),
    )


def ensure_founded(disk: FaultyDisk, state_index: int = 0, state_term: int = 1) -> bool:
    """Found the cluster unless the directory already belongs to one. Return whether this call founded it."""
    if is_cluster_node(disk, DIRECTORY):
        with pytest.raises(Refused, match="belongs to a cluster"):
            bootstrap(disk, state_index, state_term)
        return False
    bootstrap(disk, state_index, state_term)
    return True


def join(disk: FaultyDisk, cluster_id: str = CLUSTER) -> NodeIdentity:
    return join_cluster(disk, DIRECTORY, cluster_id, uuids())  # type: ignore[arg-type]


def identity_of(disk: FaultyDisk) -> NodeIdentity:
    identity = load_identity(disk, DIRECTORY)
    assert identity is not None
    return identity


def member_for(identity: NodeIdentity) -> Member:
    return Member("n1", identity.node_id, "a:1", "a:2", "a:3")


def single_node(disk: FaultyDisk, entries: int) -> None:
    """Create the directory of a single server whose log has `entries` entries."""
    owner = load_or_create(disk, DIRECTORY, uuids()).owner  # type: ignore[arg-type]
    found_cluster(disk, DIRECTORY, single(identity_of(disk).node_id), options=WAL, housekeeper=InlineHousekeeper())
    wal = Wal.open(f"{DIRECTORY}/wal", WAL, disk=disk, owner=owner, housekeeper=InlineHousekeeper())
    for index in range(1, entries + 1):
        wal.append([(index, 1, entry(index).payload)])
        wal.sync()
    wal.close()


# -- founding ----------------------------------------------------------------------------------------------------------------


def test_an_empty_directory_becomes_a_cluster_of_one() -> None:
    disk = FaultyDisk()
    membership = bootstrap(disk)
    assert membership == initial(member_for(identity_of(disk)))
    raft_log = opened(disk, identity=identity_of(disk))
    assert raft_log.membership == membership
    assert (raft_log.last_index, raft_log.term, raft_log.voted_for) == (0, 1, "n1")


def test_founding_keeps_the_log_of_a_single_node() -> None:
    disk = FaultyDisk()
    single_node(disk, 30)
    membership = bootstrap(disk)
    raft_log = opened(disk, 12, identity=identity_of(disk))
    assert contents(raft_log) == [entry(index) for index in range(1, 31)]
    assert (raft_log.membership, raft_log.membership_at(12)) == (membership, membership)
    assert (raft_log.term, raft_log.voted_for, raft_log.last_term) == (1, "n1", 1)
    raft_log.save_vote(2, "n1")
    add(raft_log, entry(31, 2))


def test_founding_drops_a_log_that_the_state_fully_covers() -> None:
    """Nodes that join later then start from a state image."""
    disk = FaultyDisk()
    single_node(disk, 30)
    bootstrap(disk, 30)
    raft_log = opened(disk, 30, identity=identity_of(disk))
    assert (raft_log.base_index, raft_log.base_term, raft_log.last_index) == (30, 1, 30)


def test_founding_on_a_restored_state_uses_the_index_and_term_of_the_image() -> None:
    disk = FaultyDisk()
    bootstrap(disk, 5000, 17)
    raft_log = opened(disk, 5000, identity=identity_of(disk))
    assert (raft_log.base_index, raft_log.base_term, raft_log.last_index) == (5000, 17, 5000)
    assert (raft_log.term, raft_log.voted_for) == (17, "n1")


def test_founding_is_refused_in_the_directory_of_a_cluster_node() -> None:
    disk = FaultyDisk()
    bootstrap(disk)
    with pytest.raises(Refused, match="belongs to a cluster"):
        bootstrap(disk)
    disk = FaultyDisk()
    join(disk)
    with pytest.raises(Refused, match="belongs to a cluster"):
        bootstrap(disk)
    for entries in ([entry(1)], [entry(1, 2)], [change(1, 1, "n1")]):
        disk = FaultyDisk()
        raft_log = opened(disk, identity=load_or_create(disk, DIRECTORY))
        raft_log.save_vote(2, "")
        add(raft_log, *entries)
        raft_log.close()
        with pytest.raises(LogCorrupt, match="has a log, but the file `base`"):
            bootstrap(disk)
    assert not disk._locks
    assert not disk._handles


def test_the_founding_member_needs_the_id_of_this_disk_and_a_valid_name() -> None:
    disk = FaultyDisk()
    with pytest.raises(Refused, match="is the disk"):
        found_cluster(disk, DIRECTORY, member("n1"), options=WAL, housekeeper=InlineHousekeeper())
    me = identity_of(disk)
    with pytest.raises(Refused, match="not a node name"):
        found_cluster(disk, DIRECTORY, Member("N 1", me.node_id, "a:1", "a:2", "a:3"), options=WAL)


def test_founding_and_joining_are_refused_while_a_server_is_running() -> None:
    disk = FaultyDisk()
    bootstrap(disk)
    raft_log = opened(disk, identity=identity_of(disk))
    for call in (lambda: bootstrap(disk), lambda: join(disk)):
        with pytest.raises(OSError, match="in use"):
            call()
    raft_log.close()


@pytest.mark.full
@pytest.mark.parametrize(("state_index", "state_term"), [(0, 1), (40, 6)])
def test_founding_survives_a_power_loss_at_any_step(state_index: int, state_term: int) -> None:
    """The result is the same cluster, whether or not founding has to be repeated."""
    repeats = 0
    for scenario, disk in power_losses(FaultyDisk, lambda disk: bootstrap(disk, state_index, state_term)):
        repeats += ensure_founded(disk, state_index, state_term)
        raft_log = opened(disk, state_index, identity=identity_of(disk))
        assert raft_log.membership == initial(member_for(identity_of(disk))), scenario
        assert (raft_log.last_index, raft_log.term, raft_log.voted_for) == (state_index, state_term, "n1"), scenario
    assert repeats


@pytest.mark.full
def test_the_log_of_a_single_node_survives_a_power_loss_while_a_cluster_is_founded() -> None:
    def make() -> FaultyDisk:
        disk = FaultyDisk()
        single_node(disk, 9)
        return disk

    for scenario, disk in power_losses(make, bootstrap):
        ensure_founded(disk)
        assert contents(opened(disk, 4, identity=identity_of(disk))) == [entry(index) for index in range(1, 10)], scenario


# -- joining -----------------------------------------------------------------------------------------------------------------


def test_a_joining_node_gets_the_cluster_id_and_its_own_node_id(tmp_path: Path) -> None:
    first, second = (join_cluster(RealDisk(), str(tmp_path / name), CLUSTER.upper()) for name in ("a", "b"))
    assert first.cluster_id == second.cluster_id == CLUSTER
    assert first.node_id != second.node_id
    assert join_cluster(RealDisk(), str(tmp_path / "a"), CLUSTER) == first
    (tmp_path / "a" / "state").mkdir()
    with pytest.raises(Refused, match="a log or a state"):
        join_cluster(RealDisk(), str(tmp_path / "a"), CLUSTER)


def test_a_directory_prepared_for_joining_starts_without_members() -> None:
    disk = FaultyDisk()
    raft_log = opened(disk, identity=join(disk))
    assert (raft_log.membership, raft_log.last_index, raft_log.term) == (Membership(), 0, 0)


def test_joining_needs_an_unused_directory_and_a_valid_cluster_id() -> None:
    disk = FaultyDisk()
    create(disk, DIRECTORY, str(uuid.UUID(int=6)))
    with pytest.raises(Refused, match="belongs to cluster"):
        join(disk)
    disk = FaultyDisk()
    opened(disk, identity=join(disk)).close()
    with pytest.raises(Refused, match="a log or a state"):
        join(disk)
    disk = FaultyDisk()
    disk.open(f"{DIRECTORY}/state/data.mdb", create=True)
    with pytest.raises(Refused, match="a log or a state"):
        join(disk)
    with pytest.raises(Refused, match="not a cluster ID"):
        join(FaultyDisk(), "../../etc")


def test_a_joined_node_that_lost_its_log_or_vote_refuses_to_start() -> None:
    origin = FaultyDisk()
    identity = join(origin)
    raft_log = opened(origin, identity=identity)
    raft_log.save_vote(4, "n2")
    fill(raft_log, 20)
    raft_log.close()
    disk = copy.deepcopy(origin)
    for path in [path for path in disk.names if "/wal/" in path]:
        del disk.names[path]
    with pytest.raises(LogCorrupt, match="an old copy"):
        opened(disk, 20, identity=identity)
    del origin.names[f"{DIRECTORY}/hard_state"]
    with pytest.raises(LogCorrupt, match="hard_state: the file is missing"):
        opened(origin, 20, identity=identity)


@pytest.mark.full
def test_joining_survives_a_power_loss_at_any_step() -> None:
    for scenario, disk in power_losses(FaultyDisk, join):
        identity = join(disk)
        assert identity.cluster_id == CLUSTER, scenario
        assert opened(disk, identity=identity).membership == Membership()


def test_the_harness_log_uses_the_small_wal_options() -> None:
    assert OPTIONS.wal is WAL
