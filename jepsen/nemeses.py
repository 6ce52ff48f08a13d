"""The nemeses: which faults each injects, for how long, and how many at once. The faults themselves are in `faults`.

The run's seed determines targets and durations, but timing depends on the machine. So a seed reproduces the faults, but not the
history.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from jepsen.checkers.checkpoints import SESSION_TTL_S
from jepsen.equipment import Equipment
from jepsen.faults import (
    absences,
    clocks,
    disasters,
    disks,
    groups,
    jobs,
    lookups,
    members,
    mirrors,
    networks,
    nodes,
    raft_groups,
    stores,
)
from jepsen.faults.fault import Injector

_NO_EQUIPMENT: Final = Equipment()
_SHORT_SESSIONS: Final = Equipment(session_ttl_s=20)
_JOB: Final = Equipment(job=True, session_ttl_s=SESSION_TTL_S)
_CLIENT_POWER: Final = (*[jobs.lose_rank_after_publish] * 3, jobs.lose_client_at_any_time)


@dataclass(frozen=True, slots=True)
class Nemesis:
    """A schedule of faults. Each round injects up to `at_once` of `faults`, for a duration in the range `lasts_s`.

    - `spares_programs`: programs on the mounts must see no errors except `allowed_errors`.
    - `delay_max_s`: the latency limit of an operation.
    - `keeps_moving`: volumes move between Raft groups throughout the run, in addition to the faults.
    - `quiet_s`: the shortest and the longest pause between two rounds.
    - `openers`: most rounds begin with one of these faults, which `faults` may then join.
    """

    name: str
    what: str
    faults: tuple[Injector, ...]
    lasts_s: tuple[float, float] = (1.0, 4.0)
    at_once: int = 1
    spares_programs: bool = True
    allowed_errors: tuple[str, ...] = ()
    needs: Equipment = _NO_EQUIPMENT
    delay_max_s: float = math.inf
    keeps_moving: bool = False
    quiet_s: tuple[float, float] = (1.0, 3.0)
    openers: tuple[Injector, ...] = ()


_KILLS: Final = (nodes.kill_follower, nodes.kill_leader, nodes.kill_majority, nodes.kill_all)
_FREEZES: Final = (nodes.freeze_leader, nodes.freeze_follower)
_PARTITIONS: Final = (
    networks.cut_leader,
    networks.cut_leader_with_client,
    networks.cut_follower,
    networks.one_way,
    networks.cut_link,
    networks.flapping,
)
_PACKET_FAULTS: Final = (networks.lose_packets, networks.delay_packets, networks.duplicate_packets)
_POWER: Final = (disks.lose_power_of_one, disks.lose_power_of_majority, disks.lose_power_of_all)
_STALLS: Final = (disks.stall_leader_disk, disks.stall_disks)
_DISK_FAILURES: Final = (disks.fail_leader_disk, disks.fail_follower_disk)
_CLOCKS: Final = (clocks.jump_clocks, clocks.drift_clocks)
_STORE: Final = (stores.store_refuses, stores.store_is_late, stores.store_stalls, stores.store_breaks_off)
_MIXED: Final = (
    *_KILLS,
    nodes.restart_leader,
    *_FREEZES,
    *_PARTITIONS,
    *_PACKET_FAULTS,
    networks.deafen_client,
    networks.cut_client,
    *_POWER,
    *_STALLS,
    *_DISK_FAILURES,
    *_CLOCKS,
)
_DISKS: Final = Equipment(disks=True)
_GROUP: Final = (
    groups.kill_members,
    groups.freeze_members,
    groups.fill_members,
    groups.flip_cached_bits,
    groups.impostor,
    groups.liar,
    groups.trickler,
)
#: A read may wait 2 s for each of two unresponsive members, plus a margin for a busy machine. Freezes last longer than this, so
#: a read that waits for the end of one is detected.
_GROUP_DELAY_S: Final = 7.0
_FREEZE_S: Final = (8.0, 10.0)


def _cache_group_nemesis(
    name: str, description: str, *faults: Injector, lasts_s: tuple[float, float] = (2.0, 5.0), key: bool = False
) -> Nemesis:
    return Nemesis(name, description, faults, lasts_s, needs=Equipment(group=True, key=key), delay_max_s=_GROUP_DELAY_S)


_ALL: Final = (
    Nemesis("none", "nothing fails", ()),
    Nemesis("kill-leader", "SIGKILL to the leader", (nodes.kill_leader,)),
    Nemesis("kill-any", "SIGKILL to a follower, the leader, a majority or all nodes", _KILLS),
    Nemesis("kill-all", "SIGKILL to all nodes at once", (nodes.kill_all,)),
    Nemesis("restart", "SIGTERM to the leader, or to all, one after the other", (nodes.restart_leader, nodes.restart_all)),
    Nemesis("freeze", "SIGSTOP to the leader or a follower, SIGCONT later", _FREEZES),
    Nemesis(
        "cut-leader",
        "the leader is partitioned from the other nodes, with or without a client on its side",
        _PARTITIONS[:2],
        (3.0, 12.0),
    ),
    Nemesis(
        "partition",
        "the leader or a follower is partitioned: completely, in one direction, from one node, or intermittently",
        _PARTITIONS,
    ),
    Nemesis("loss", "2 to 20 % of all packets are dropped", (networks.lose_packets,), (3.0, 6.0)),
    Nemesis("late", "packets are delayed by up to 0.2 s and reordered, or duplicated", _PACKET_FAULTS[1:], (3.0, 6.0)),
    Nemesis(
        "deaf-client", "replies to a client are dropped, then its connection is reset", (networks.deafen_client,), (0.2, 3.0)
    ),
    Nemesis(
        "abort-client", "a client's connections are aborted, and it cannot reconnect", (networks.abort_client,), (0.2, 2.0)
    ),
    Nemesis("cut-client", "a client is partitioned from all nodes", (networks.cut_client,), (3.0, 8.0)),
    Nemesis("kill-client", "SIGKILL to a mount", (networks.kill_client,), spares_programs=False, needs=_SHORT_SESSIONS),
    Nemesis(
        "kill-both",
        "SIGKILL to a mount and the leader at once",
        (networks.kill_client_and_leader,),
        spares_programs=False,
        needs=_SHORT_SESSIONS,
    ),
    Nemesis(
        "client-power",
        "a mount's machine loses power, often right after a job has published a checkpoint",
        _CLIENT_POWER,
        (4.0, 5.0),
        spares_programs=False,
        needs=_JOB,
    ),
    Nemesis(
        "rank-and-leader",
        "a rank's machine loses power and the leader is killed, right after a job has published a checkpoint",
        (jobs.lose_rank_and_leader,),
        spares_programs=False,
        needs=_JOB,
    ),
    Nemesis(
        "mixed-job",
        "the faults of `client-power`, kills of the leader and partitions, alone and together",
        (nodes.kill_leader, nodes.kill_leader, nodes.kill_leader, *_PARTITIONS, networks.cut_client),
        (2.0, 7.0),
        spares_programs=False,
        needs=_JOB,
        openers=(*_CLIENT_POWER, *_CLIENT_POWER, jobs.lose_rank_and_leader),
    ),
    Nemesis(
        "away",
        "a mount is partitioned or paused until its session expires",
        (absences.cut_mount_for_long, absences.freeze_mount_for_long),
        (12.0, 16.0),
        needs=Equipment(session_ttl_s=8, expiry=True),
    ),
    Nemesis("power", "one node, a majority or all lose power: unsynced writes are lost or torn", _POWER, needs=_DISKS),
    Nemesis(
        "slow-disk",
        "the disks of the leader or a majority repeatedly stall for up to a second, or one disk hangs",
        (*_STALLS, disks.hang_leader_disk, disks.hang_follower_disk),
        needs=_DISKS,
    ),
    Nemesis("failed-disk", "a node's disk fails and is read-only", _DISK_FAILURES, needs=_DISKS),
    Nemesis(
        "full-disk",
        "the disks of the leader, a follower or all nodes are full, or nearly",
        (disks.fill_leader, disks.fill_follower, disks.fill_all),
        (2.0, 5.0),
        allowed_errors=("ENOSPC",),
        needs=_DISKS,
    ),
    Nemesis(
        "bit-flip",
        "a bit flips in a follower's log or database: the damage is detected, and the node replaced",
        (disks.flip_log, disks.flip_state),
        (0.1, 1.0),
    ),
    Nemesis(
        "clocks",
        "clocks of nodes jump by up to 20 hours, or run at half to double speed",
        _CLOCKS,
        (2.0, 6.0),
        needs=Equipment(clocks=True),
    ),
    Nemesis(
        "clock-days",
        "the leader's clock jumps by days, ahead or back, or a node with such a clock is elected",
        (clocks.set_leader_days_ahead, clocks.set_leader_days_back, clocks.elect_node_days_off),
        (11.0, 13.0),  # the leader checks the trash every 10 s
        needs=Equipment(clocks=True),
    ),
    Nemesis(
        "members",
        "a node is replaced by an empty one, a fourth one joins, or takes the place of another one",
        (members.replace_node, members.add_node, members.swap_node),
        needs=Equipment(spare=True),
    ),
    Nemesis(
        "name-servers",
        "nodes restart while the first name server is dead, or all are slow or dead: the cluster recovers meanwhile",
        (lookups.first_name_server_dead, lookups.slow_name_servers, lookups.all_name_servers_dead),
        needs=Equipment(names=True),
    ),
    Nemesis(
        "mirror",
        "a mirror is killed, paused, or partitioned from its source",
        (mirrors.kill_mirror, mirrors.freeze_mirror, mirrors.cut_mirror),
        needs=Equipment(mirror=True),
    ),
    Nemesis(
        "store",
        "the S3 server returns errors, is slow, hangs, or drops connections",
        _STORE,
        (2.0, 8.0),
        needs=Equipment(store=True),
    ),
    _cache_group_nemesis("group-kill", "SIGKILL to members of a cache group", groups.kill_members),
    _cache_group_nemesis("group-freeze", "SIGSTOP to members of a cache group", groups.freeze_members, lasts_s=_FREEZE_S),
    _cache_group_nemesis("group-full", "the disks of members are full", groups.fill_members),
    _cache_group_nemesis("group-flip", "bits flip in every block of a member", groups.flip_cached_bits),
    _cache_group_nemesis("group-impostor", "an impostor at a member's address forges blocks", groups.impostor),
    _cache_group_nemesis("group-liar", "a member forges blocks, with valid checksums", groups.liar),
    _cache_group_nemesis("group-trickle", "a member sends its answers byte by byte", groups.trickler, lasts_s=_FREEZE_S),
    _cache_group_nemesis(
        "group-old-key", "the volume gets a new key, and a member keeps the old one", groups.old_key, key=True
    ),
    _cache_group_nemesis("group", "each fault of members, on a plain volume", *_GROUP),
    _cache_group_nemesis("group-encrypted", "each fault of members, on an encrypted volume", *_GROUP, groups.old_key, key=True),
    Nemesis(
        "move",
        "a volume moves to another Raft group; at times the move is aborted, or the source's or target's leader is killed",
        (
            raft_groups.move_volume,
            raft_groups.move_and_kill_source,
            raft_groups.move_and_kill_target,
            raft_groups.move_and_abort,
        ),
        (0.1, 1.0),
        needs=Equipment(raft_groups=True, moves=True),
    ),
    Nemesis(
        "lose-group",
        "one Raft group is killed or paused on all nodes: the volumes of the others keep working",
        (raft_groups.kill_group, raft_groups.freeze_group),
        (12.0, 15.0),  # longer than a lease, and than judge.SPARED_GAP_S
        needs=Equipment(raft_groups=True),
    ),
    Nemesis(
        "lose-cluster",
        "all nodes and mounts die, and the nodes' disks are wiped: the cluster is restored from its store",
        (disasters.lose_cluster,),
        (0.1, 1.0),
        spares_programs=False,
        needs=Equipment(restores=True),
        quiet_s=(13.0, 17.0),  # longer than the period that a restore may lose
    ),
    Nemesis(
        "mixed",
        "up to three faults together that programs must not notice: of nodes, networks, disks and clocks",
        _MIXED,
        (1.0, 5.0),
        at_once=3,
        needs=Equipment(disks=True, clocks=True),
    ),
    Nemesis(
        "mixed-store",
        "the faults of `mixed` and of `store`",
        (*_MIXED, *_STORE),
        (1.0, 5.0),
        at_once=3,
        needs=Equipment(disks=True, clocks=True, store=True),
    ),
    Nemesis(
        "mixed-moves",
        "the faults of `mixed`, while volumes move between Raft groups all the time",
        _MIXED,
        (1.0, 5.0),
        at_once=3,
        needs=Equipment(disks=True, clocks=True, raft_groups=True, moves=True),
        keeps_moving=True,
    ),
)
NEMESES: Final = {nemesis.name: nemesis for nemesis in _ALL}
