"""The workloads, one per module. `WORKLOADS` is the table that `python -m jepsen list` shows."""

from __future__ import annotations

from typing import Final

from jepsen.workloads import junctions, mirrors
from jepsen.workloads.appends import AppendsWorkload
from jepsen.workloads.bank import BankWorkload
from jepsen.workloads.calls import CallsWorkload
from jepsen.workloads.changes import ChangesWorkload
from jepsen.workloads.checkpoints import CheckpointsWorkload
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
    CheckpointsWorkload(),
)
WORKLOADS: Final = {workload.name: workload for workload in _ALL}
#: Workloads that write file data, and so are affected by faults of the object store.
WITH_DATA: Final = (
    *("appends", "versions", "unlinked", "coherence", "crash-order"),
    *("closed-files", "models", "snapshots", "junctions", "restores", "checkpoints"),
)
#: Workloads with several volumes, and each volume's path. They keep directories open, so their mounts must not be killed.
VOLUMES: Final = {"junctions": junctions.PLACES}
#: The minimum number of processes per mount. The default is one.
PROCESSES: Final = {"junctions": junctions.PROCESSES, "checkpoints": 2}
#: Workloads that depend on the first Raft group's ports or changelog, so their volume stays there.
IN_FIRST_GROUP: Final = ("calls", "changes", "mirrors")
#: Workloads whose guarantee survives the expiry of a session, but not the death of a mount.
WITH_ABSENCES: Final = ("closed-files",)
#: Workloads whose guarantee does not survive the death of a mount.
WITH_LIVE_MOUNTS: Final = ("lock-names",)
#: Workloads whose checker allows for the data loss of a restore. It also receives the nemesis's operations.
WITH_RESTORES: Final = ("restores",)
#: Workloads whose checker excuses the failure of a mount together with its leader. It also receives the elections.
WITH_ELECTIONS: Final = ("coherence", "crash-order", "snapshots", "checkpoints")
#: Workloads with a job that publishes checkpoints. Their checker also receives the nemesis's operations.
WITH_JOB: Final = ("checkpoints",)
#: Workloads whose mounts are in a cache group.
WITH_GROUP: Final = ("models",)
#: Workloads that need the administrator's certificate, or directories that the team does not have.
AS_ROOT: Final = ("calls", "changes", "grpc", "snapshots", "junctions", "closed-files")
#: Workloads whose volume has a trash. They mount the whole volume.
WITH_TRASH: Final = ("times",)
#: The numbers of mounts from which the seed chooses. The default is two. With four mounts, two share a node.
MOUNTS: Final = {"coherence": (3, 4), "checkpoints": (3,)}
#: For workloads with a mirror, each mount's consistency level. "" is a mount of the source cluster.
CONSISTENCY: Final = {"mirrors": mirrors.CONSISTENCY}
