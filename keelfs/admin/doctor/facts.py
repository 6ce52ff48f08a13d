"""What the probes find out. Facts contain no secrets and no judgement. Times of day are seconds since the epoch."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from keelfs.admin.node.cluster_view import ClusterView
    from keelfs.client.session.terms import Terms
    from keelfs.core.access.grant import Grant
    from keelfs.objects import policies


@dataclass(frozen=True, slots=True)
class Unknown:
    """Takes the place of a fact. `failed`: that is a problem, not only a skipped check. `down`: the cluster does not serve."""

    why: str
    failed: bool = False
    down: bool = False


class Observation(NamedTuple):
    """A probe's result. `fact` is of the class `kind`, or Unknown. `subject`: the path, node or store that it describes."""

    kind: type
    subject: str
    fact: object


# the machine


@dataclass(frozen=True, slots=True)
class Kernel:
    release: str


@dataclass(frozen=True, slots=True)
class Fuse:
    """The result of a trial mount: the kernel's protocol version and InitFlags, or an `error`."""

    minor: int = 0
    flags: int = 0
    error: str = ""
    needed: bool = True


@dataclass(frozen=True, slots=True)
class UserMounts:
    """What users other than root need. `fusermount`: its path, or empty."""

    is_root: bool
    fusermount: str
    is_setuid: bool
    user_allow_other: bool


@dataclass(frozen=True, slots=True)
class Descriptors:
    """The descriptors of a running process, or with `pid` 0 of a server that this user would start."""

    pid: int
    is_server: bool
    limit: int
    used: int = 0


@dataclass(frozen=True, slots=True)
class MemoryFacts:
    available_bytes: int
    total_bytes: int


@dataclass(frozen=True, slots=True)
class ClockSync:
    is_synchronised: bool


@dataclass(frozen=True, slots=True)
class Python:
    """The interpreter. `without_c`: packages that run without their C extension."""

    version: str
    is_optimised: bool
    without_c: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class SpaceFacts:
    """A disk's space. `use`: "data", "cache" or "store". `free_share`: what a cache leaves free."""

    use: str
    available_bytes: int
    size_bytes: int
    free_share: float = 0.0


@dataclass(frozen=True, slots=True)
class FsyncFacts:
    median_s: float


@dataclass(frozen=True, slots=True)
class ServerFacts:
    """The server of a data directory. `start`: the command that starts it. `blocker`: why it would refuse to start. `name`: of
    the node; empty for a single server."""

    pid: int | None
    start: str
    blocker: str = ""
    name: str = ""


# a mount


@dataclass(frozen=True, slots=True)
class Liveness:
    """Whether a mount answers. `errno`: of statfs(2), or 0; None if it hangs. `connection`: its number in sysfs."""

    mountpoint: str
    url: str
    errno: int | None
    connection: int
    pid: int | None = None
    is_stopped: bool = False
    reports: bool = False  # its process answers on its socket


@dataclass(frozen=True, slots=True)
class MountState:
    """A mount's state, from its own report (protos/report.proto)."""

    version: str
    own_version: str
    connected: bool = True
    dirty_bytes: int = 0
    journal_changes: int = 0
    requests_waiting: int = 0
    longest_wait_ms: int = 0
    longest_store_wait_ms: int = 0
    errors: int = 0


# credentials


@dataclass(frozen=True, slots=True)
class CertificateFacts:
    """A certificate. `expires_s`: of it or its CA. `used_at`: the host at which commands reach the node, if it is a node's."""

    owner: str
    ca: str
    starts_s: int
    expires_s: int
    now_s: float
    is_trusted: bool = True
    hosts: tuple[str, ...] = ()
    used_at: str = ""


@dataclass(frozen=True, slots=True)
class KeyFile:
    path: str
    mode: int


@dataclass(frozen=True, slots=True)
class TokenFacts:
    identity: str
    starts_s: int
    expires_s: int
    now_s: float


@dataclass(frozen=True, slots=True)
class Grants:
    name: str
    grants: tuple[Grant, ...]
    now_s: float


# a cluster


@dataclass(frozen=True, slots=True)
class HealthFacts:
    view: ClusterView


@dataclass(frozen=True, slots=True)
class SessionFacts:
    """A session was opened on these terms."""

    terms: Terms


class PortFacts(NamedTuple):
    """A node's port. `use`: "client", "admin" or "peer". `needed`: this machine must reach it."""

    use: str
    address: str
    needed: bool
    round_trip_s: float = 0.0
    error: str = ""


@dataclass(frozen=True, slots=True)
class ReachabilityFacts:
    ports: tuple[PortFacts, ...]


@dataclass(frozen=True, slots=True)
class RouteFacts:
    """The route to a node. `arrived`: its machine has acknowledged a message of `sent_bytes`."""

    host: str
    mtu: int
    sent_bytes: int
    arrived: bool


@dataclass(frozen=True, slots=True)
class NodeClock:
    """The other clock is `ahead_s` ahead of this machine's, give or take `error_s`."""

    ahead_s: float
    error_s: float


@dataclass(frozen=True, slots=True)
class Versions:
    """The releases in use. `mounts`: the version of each mount that has reported one."""

    own: str
    nodes: tuple[tuple[str, str], ...]  # name, version
    mounts: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Hints:
    hints: tuple[tuple[str, str], ...]  # text, advice


# a store


@dataclass(frozen=True, slots=True)
class StoreFacts:
    """A store's test. `tested`: "write", "read" or "presigned". `foreign`: the message if another volume owns the objects."""

    tested: str
    latency_s: float
    foreign: str = ""


@dataclass(frozen=True, slots=True)
class StorePolicies:
    findings: tuple[policies.PolicyFinding, ...]


@dataclass(frozen=True, slots=True)
class StoreClock:
    """A store's clock, measured as for NodeClock."""

    ahead_s: float
    error_s: float
