"""Workloads, one a file. `WORKLOADS` is the table that `python -m jepsen list` shows."""

from __future__ import annotations

from typing import Final

from jepsen.workloads import junctions, mirrors
from jepsen.workloads.appends import AppendsWorkload
from jepsen.workloads.bank import BankWorkload
from jepsen.workloads.calls import CallsWorkload
from jepsen.workloads.changes import ChangesWorkload
from jepsen.workloads.closed_files import ClosedFilesWorkload
from jepsen.workloads.coherence import CoherenceWorkload
from jepsen.workloads.crash_order import CrashOrderWorkload
from jepsen.workloads.grpc_calls import GrpcWorkload
from jepsen.workloads.lock_names import LockNamesWorkload
from jepsen.workloads.locks import LocksWorkload
from jepsen.workloads.mirrors import MirrorsWorkload
from jepsen.workloads.models import ModelsWorkload
from jepsen.workloads.names import NamesWorkload
from jepsen.workloads.numbers import NumbersWorkload
from jepsen.workloads.register import RegisterWorkload
from jepsen.workloads.renames import RenamesWorkload
from jepsen.workloads.restores import RestoresWorkload
from jepsen.workloads.snapshots import SnapshotsWorkload
from jepsen.workloads.times import TimesWorkload
from jepsen.workloads.unlinked import UnlinkedWorkload
from jepsen.workloads.versions import VersionsWorkload
from jepsen.workloads.workload import Workload

_ALL: Final[tuple[Workload, ...]] = (
    RegisterWorkload(),
    NamesWorkload(),
    RenamesWorkload(),
    AppendsWorkload(),
    LocksWorkload(),
    VersionsWorkload(),
    BankWorkload(),
    NumbersWorkload(),
    UnlinkedWorkload(),
    ChangesWorkload(),
    CallsWorkload(),
    GrpcWorkload(),
    MirrorsWorkload(),
    CoherenceWorkload(),
    CrashOrderWorkload(),
    ClosedFilesWorkload(),
    LockNamesWorkload(),
    ModelsWorkload(),
    TimesWorkload(),
    SnapshotsWorkload(),
    junctions.JunctionsWorkload(),
    RestoresWorkload(),
)
WORKLOADS: Final = {workload.name: workload for workload in _ALL}
#: Those that write more than names and attributes: what happens to the object store matters to them.
WITH_DATA: Final = (
    *("appends", "versions", "unlinked", "coherence", "crash-order"),
    *("closed-files", "models", "snapshots", "junctions", "restores"),
)
#: Those with several volumes, and where each is. They keep directories open, so their mounts must live.
VOLUMES: Final = {"junctions": junctions.PLACES}
#: The fewest processes on a mount, if not one.
PROCESSES: Final = {"junctions": junctions.PROCESSES}
#: Those that depend on the first Raft group's ports or changelog, so their volume stays there.
IN_FIRST_GROUP: Final = ("calls", "changes", "mirrors")
#: Those whose promise holds beyond the end of a session, but only while the mount lives.
WITH_ABSENCES: Final = ("closed-files",)
#: Those whose promise ends when a mount dies.
WITH_LIVE_MOUNTS: Final = ("lock-names",)
#: Those whose checker knows what a restore of the cluster may lose. It also gets the faults that are such losses.
WITH_RESTORES: Final = ("restores",)
#: Those whose mounts are in a cache group.
WITH_GROUP: Final = ("models",)
#: Those whose volume has a trash. They mount all of it.
WITH_TRASH: Final = ("times",)
#: How many mounts a workload has, by the seed, if not two. With four, two share a node.
MOUNTS: Final = {"coherence": (3, 4)}
#: How each mount of a workload reads at the mirror, "" for one at the cluster itself, where not all are that.
CONSISTENCY: Final = {"mirrors": mirrors.CONSISTENCY}
