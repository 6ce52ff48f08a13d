"""The facts that probes gather. They contain no secrets and no verdicts. Timestamps are seconds since the epoch."""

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
    """Stands in for a fact that could not be gathered.

    With `failed`, the check reports a problem instead of being skipped. `down` means that the cluster is unavailable.
    """

    reason: str
    failed: bool = False
    down: bool = False


class Observation(NamedTuple):
    """A probe's result. `fact` is an instance of `kind`, or Unknown. `subject` is the path, node or store it describes."""

    kind: type
    subject: str
    fact: object


# the machine


@dataclass(frozen=True, slots=True)
class Kernel:
    release: str


@dataclass(frozen=True, slots=True)
class Fuse:
    """The result of a trial mount: the kernel's protocol version and InitFlags, or an `error`.

    `needed` is False if the question is about a mount that exists, or about a server.
    """

    minor: int = 0
    flags: int = 0
    error: str = ""
    needed: bool = True


@dataclass(frozen=True, slots=True)
class MountSettings:
    """Why a mount without options would refuse this user's settings, if it would, and where they are from."""

    error: str = ""
    origin: str = ""


@dataclass(frozen=True, slots=True)
class VolumeKey:
    """Why this user's key, or the lack of one, does not suit a volume. Empty if it does."""

    error: str = ""


@dataclass(frozen=True, slots=True)
class UserMounts:
    """The prerequisites for mounting without root. `fusermount` is the path of that program, or empty if it is missing."""

    is_root: bool
    fusermount: str
    is_setuid: bool
    user_allow_other: bool


@dataclass(frozen=True, slots=True)
class Descriptors:
    """The file descriptor limit and usage of a process. `pid` 0 stands for a server that this user would start."""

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
    """The Python interpreter. `without_c` lists the packages that run without their C extension."""

    version: str
    is_optimised: bool
    without_c: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class SpaceFacts:
    """A disk's space. `use` is "data", "cache" or "store". `free_share` is the fraction that a cache must leave free."""

    use: str
    available_bytes: int
    size_bytes: int
    free_share: float = 0.0


@dataclass(frozen=True, slots=True)
class FsyncFacts:
    median_s: float


@dataclass(frozen=True, slots=True)
class ServerFacts:
    """The server of a data directory.

    `start` is the command that starts it, and `blocker` is the reason why it would refuse to start. `name` is the node's name,
    or empty for a single server.
    """

    pid: int | None
    start: str
    blocker: str = ""
    name: str = ""


# a mount


@dataclass(frozen=True, slots=True)
class Liveness:
    """Whether a mount responds.

    `errno` is the error of statfs(2), 0 on success, or None if the call hangs. `connection` is the number of the FUSE
    connection in sysfs.
    """

    mountpoint: str
    url: str
    errno: int | None
    connection: int
    pid: int | None = None
    is_stopped: bool = False
    reports: bool = False  # the mount process responds on its socket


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
    """A certificate.

    `expires_s` is when it or its CA expires, whichever is first. For a node's certificate, `used_at` is the host through which
    commands reach the node.
    """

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
    wants_mount: bool = False


# a cluster


@dataclass(frozen=True, slots=True)
class HealthFacts:
    view: ClusterView


@dataclass(frozen=True, slots=True)
class SessionFacts:
    """The terms of a session that was opened successfully."""

    terms: Terms


class PortFacts(NamedTuple):
    """A node's port. `use` is "client", "admin" or "peer". `needed` means that this machine must be able to reach it."""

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
    """The route to a node. `arrived` means that the node's machine acknowledged a message of `sent_bytes`."""

    host: str
    mtu: int
    sent_bytes: int
    arrived: bool


@dataclass(frozen=True, slots=True)
class NodeClock:
    """A node's clock, which is `ahead_s` ahead of this machine's, give or take `error_s`."""

    ahead_s: float
    error_s: float


@dataclass(frozen=True, slots=True)
class Versions:
    """The KeelFS versions in use: of this command (`own`), of the nodes, and of each mount that has reported its version."""

    own: str
    nodes: tuple[tuple[str, str], ...]  # name, version
    mounts: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Hints:
    hints: tuple[tuple[str, str], ...]  # text, advice


# a store


@dataclass(frozen=True, slots=True)
class StoreFacts:
    """The result of testing a store.

    `tested` is "write", "read" or "presigned". `foreign` is the error message if another volume owns the objects.
    """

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
