"""Known causes of trouble: tables of rules about a mount and about the leader, and hints about directories and limits.

A hint has one sentence that says what is wrong, and one that says what to do. docs/reference/json.md lists the causes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Final, Generic, NamedTuple, TypeVar

from keelfs.base.wording import size_text
from keelfs.core.entry import QUOTA_DIRECTORY, QUOTA_GROUP, QUOTA_USER
from keelfs.core.space.quotas import NEARLY_FULL
from keelfs.metaserver.activity.claims import KubernetesMark
from keelfs.metaserver.activity.mount_reports import TEXT_CHARS_MAX, WINDOW_S, Moment, TallySummary, mean_s
from keelfs.metaserver.background.limit_survey import Fullest
from keelfs.metaserver.lease.table import SLOW_RECALL_S
from keelfs.metaserver.serving.leader_activity import ProcessLoad
from keelfs.metaserver.session.sessions import LiveSession
from keelfs.protos.activity_pb2 import Directory, Hint
from keelfs.protos.admin_pb2 import Overhead

_T = TypeVar("_T")

#: If more mounts have the same trouble, they share one hint.
NAMED_MAX: Final = 3
CONTENDED_MOUNTS: Final = 3
CONTENDED_PER_S: Final = 1.0  # changes
_BUSY: Final = 0.9  # of a core
_WAITING: Final = 0.1  # programs wait for at least this share of the time


class Seen(NamedTuple):
    """A mount as the leader sees it at `now_s`. `version` and `ttl_s` are the leader's."""

    session: LiveSession
    moment: Moment
    recent: TallySummary
    now_s: float
    version: str
    ttl_s: float
    claim: str = ""  # of Kubernetes
    blocking_s: float = 0.0  # for how long changes of others have waited for its journal

    @property
    def silent_s(self) -> float:
        return max(self.now_s - self.session.last_contact_s, 0.0)

    @property
    def name(self) -> str:
        moment = self.moment
        place = f"{moment.host}:{moment.mountpoint}" if moment.host else self.session.client[:TEXT_CHARS_MAX]
        return f"{place} of claim {self.claim}" if self.claim else place


class Leader(NamedTuple):
    load: ProcessLoad
    sessions: int
    sessions_max: int
    statistics: bool


class HintRule(NamedTuple, Generic[_T]):
    """A hint that applies if `measure` is at least `limit`. `text` is formatted with that `value` and the subject, `it`."""

    cause: str
    measure: Callable[[_T], float]
    limit: float
    text: str
    advice: str


def _silence_s(it: Seen) -> float:
    if it.session.is_stateless:
        return 0.0
    return it.silent_s if it.session.stream is None or it.silent_s > it.ttl_s / 2 else 0.0


def _store_wait_s(it: Seen) -> float:
    """How long a mount's programs wait for the store. Slow background uploads do not count while no program waits."""
    recent, longest_s = it.recent, it.moment.longest_store_wait_ms / 1000
    usual_s = mean_s(recent.store, recent.store_s) if recent.per_s(recent.operations_s) >= _WAITING else 0.0
    return max(usual_s, longest_s if longest_s >= 2.0 else 0.0)


def _meta_wait_ms(it: Seen) -> float:
    recent = it.recent
    return 1000 * mean_s(recent.meta, recent.meta_s) if recent.per_s(recent.meta_s) >= _WAITING else 0.0


def _recall_s(it: Seen) -> float:
    at_s, seconds = it.session.slow_recall
    return seconds if it.now_s - at_s < 2 * WINDOW_S else 0.0


#: The texts follow the mount's name.
MOUNT_RULES: Final[tuple[HintRule[Seen], ...]] = (
    HintRule(
        "store-errors",
        lambda it: it.recent.store_errors,
        1,
        "gets errors from its object store ({value:.0f} in the last {it.recent.span_s:.0f} s)",
        "Read the error in the mount's log, and check the store, its address, its free space and the mount's credentials.",
    ),
    HintRule(
        "io-errors",
        lambda it: it.recent.errors,
        1,
        "returns I/O errors to programs ({value:.0f} in the last {it.recent.span_s:.0f} s)",
        "Read the reason in the mount's log; `keelfs fsck` finds missing or damaged data.",
    ),
    HintRule(
        "cache-disk-out",
        lambda it: it.moment.cache_disks_out,
        1,
        "has taken out {value:.0f} of its cache disks",
        "Read the reason in the mount's log, and check the disk; the mount uses it again as soon as it works.",
    ),
    HintRule(
        "cache-disk-full",
        lambda it: it.moment.cache_disks_full,
        1,
        "cannot cache on {value:.0f} of its cache disks, for lack of free space",
        "Free space or inodes on the disk, or mount with a lower --cache-free or another --cache-dir.",
    ),
    HintRule(
        "cache-disk-damaged",
        lambda it: it.moment.cache_disks_damaged,
        1,
        "has found damaged blocks on {value:.0f} of its cache disks, and reads them from the store",
        "Check the disk that the mount's log names, unless the machine has lost power.",
    ),
    HintRule(
        "mount-lacks-key",
        lambda it: it.moment.lacks_key,
        1,
        "lacks the volume's new key",
        "Add the key to its key file; the mount reads it again when it next needs the key.",
    ),
    HintRule(
        "cache-member-failing",
        lambda it: bool(it.moment.failing_members),
        1,
        "avoids {it.moment.failing_members} in its cache group",
        "Read the reason in the mount's log, and check that member and the network to it.",
    ),
    HintRule(
        "store-slow",
        _store_wait_s,
        0.2,
        "waits for its object store: requests take {value:.1f} s",
        "Check the store and the network to it: run `keelfs doctor` on the mount's machine.",
    ),
    HintRule(
        "metadata-slow",
        _meta_wait_ms,
        50,
        "waits for the metadata service: requests take {value:.0f} ms",
        "Compare with the latencies at the leader; if those are low, check the network between the two.",
    ),
    HintRule(
        "mount-blocks",
        lambda it: it.blocking_s,
        1,
        "(session {it.session.id}) may have unsent changes, and has blocked other mounts for {value:.0f} s",
        "Bring it back or wait until its session expires; if it is dead, run `keelfs client evict URL SESSION`.",
    ),
    HintRule(
        "mount-silent",
        _silence_s,
        5,
        "has been silent for {value:.0f} s",
        "Check its machine, its process and the network; its locks are freed when its session expires.",
    ),
    HintRule(
        "request-stuck",
        lambda it: it.moment.longest_wait_ms / 1000,
        10,
        "has left a program waiting for {value:.0f} s",
        "Run `keelfs client profile` on its machine, and read the mount's log.",
    ),
    HintRule(
        "recall-slow",
        _recall_s,
        SLOW_RECALL_S,
        "kept another mount waiting for a directory for {value:.1f} s",
        "If it is alive, check its load and its object store, because it stores its changes before it returns a directory.",
    ),
    HintRule(
        "mount-cpu-bound",
        lambda it: it.recent.per_s(it.recent.cpu_s),
        _BUSY,
        "is limited by its CPU: it uses {value:.0%} of a core",
        "Find the busy program with `keelfs client profile`, or spread the work over several mounts.",
    ),
    HintRule(
        "other-version",
        lambda it: it.moment.version not in ("", it.version),
        1,
        "runs version {it.moment.version}, and the leader runs {it.version}",
        "Install the same version everywhere, and mount again.",
    ),
)

LEADER_RULES: Final[tuple[HintRule[Leader], ...]] = (
    HintRule(
        "log-disk-slow",
        lambda it: 1000 * mean_s(it.load.syncs, it.load.syncs_s) if it.load.syncs_s >= _WAITING * it.load.span_s else 0.0,
        20,
        "The leader's disk is slow: a write to the log takes {value:.0f} ms.",
        "Put the data directory on a local SSD that no other program keeps busy.",
    ),
    HintRule(
        "leader-cpu-bound",
        lambda it: it.load.cpu_s / max(it.load.span_s, WINDOW_S),
        _BUSY,
        "The leader is limited by its CPU: it uses {value:.0%} of a core.",
        "Find the busiest mounts with `keelfs top --sort operations`, or move volumes to another cluster.",
    ),
    HintRule(
        "sessions-nearly-full",
        lambda it: it.sessions / it.sessions_max,
        NEARLY_FULL,
        "The leader has {it.sessions} sessions, and accepts {it.sessions_max}.",
        "Restart the servers one by one with a higher --max-sessions.",
    ),
    HintRule(
        "statistics-off",
        lambda it: not it.statistics,
        1,
        "The leader counts nothing, so there are no rates or latencies.",
        "Restart the servers without KEELFS_STATISTICS=0.",
    ),
)


#: The most important first: what fails, what is slow, what will be a problem.
CAUSES: Final = (
    *("mount-blocks", "mount-lacks-key"),
    *("store-errors", "io-errors", "volume-nearly-full", "log-disk-slow", "leader-cpu-bound", "store-slow", "metadata-slow"),
    *("request-stuck", "mount-silent", "quota-nearly-full", "contended-directory", "recall-slow", "mount-cpu-bound"),
    *("cache-disk-out", "cache-disk-full", "cache-disk-damaged", "cache-member-failing", "sessions-nearly-full"),
    *("much-old-data", "other-version", "statistics-off"),
)


class RuleMatch(NamedTuple):
    """A rule that applies to a mount."""

    rule: HintRule[Seen]
    value: float
    seen: Seen


def findings(seen: Seen, rules: Sequence[HintRule[Seen]] = MOUNT_RULES) -> list[RuleMatch]:
    return [RuleMatch(rule, value, seen) for rule in rules if (value := rule.measure(seen)) >= rule.limit]


def about_mount(found: RuleMatch, volume: str, subject: str = "This mount", others: int = 0) -> Hint:
    rule, value, seen = found
    more = f" The same is true of {others} other mounts." if others else ""
    text = f"{subject} {rule.text.format(value=value, it=seen)}.{more}"
    return Hint(cause=rule.cause, text=text, advice=rule.advice, session=seen.session.id, volume=volume)


def about_mounts(found: Sequence[RuleMatch], volume_name: Callable[[int], str]) -> Iterator[Hint]:
    """Yield hints about a few mounts for each cause, or about the worst of many."""
    for rule in MOUNT_RULES:
        same = sorted([one for one in found if one.rule is rule], key=lambda one: one.value, reverse=True)
        others = len(same) - 1 if len(same) > NAMED_MAX else 0
        for one in same[: len(same) - others]:
            yield about_mount(one, volume_name(one.seen.session.volume), f"The mount {one.seen.name}", others)


def about_leader(leader: Leader) -> Iterator[Hint]:
    for rule in LEADER_RULES:
        if (value := rule.measure(leader)) >= rule.limit:
            yield Hint(cause=rule.cause, text=rule.text.format(value=value, it=leader), advice=rule.advice)


def _directory(ino: int, path: bytes) -> str:
    return f"directory {path.decode('utf-8', 'backslashreplace')}" if path else f"directory with inode {ino}"


def _home(one: Directory) -> str:
    if one.claim:
        return f"claim {one.claim}"
    return f"PersistentVolume {one.persistent_volume}" if one.persistent_volume else f"volume {one.volume}"


def about_hot(hot: Sequence[Directory]) -> list[Hint]:
    """The hints about directories that several mounts change, so that none can hold a lease on them."""
    return [
        Hint(
            cause="contended-directory",
            text=f"The {_directory(one.ino, one.path)} in {_home(one)} is changed by {one.mounts} mounts.",
            advice="This is fine for a checkpoint; if the mounts write many small files, give each a directory of its own.",
            volume=one.volume,
            path=one.path,
            persistent_volume=one.persistent_volume,
        )
        for one in hot
        if one.mounts >= CONTENDED_MOUNTS and one.changes_per_s >= CONTENDED_PER_S
    ][:NAMED_MAX]


def about_capacity(volume: str, ratio: float) -> Hint:
    advice = "Delete files, or raise its capacity with `keelfs volume set`."
    return Hint(cause="volume-nearly-full", text=f"The volume {volume} is {ratio:.0%} full.", advice=advice, volume=volume)


def about_overhead(overhead: Overhead, *, shows_names: bool) -> Hint:
    """The hint about a volume that stores several times its live data."""
    path = overhead.path if shows_names else b""
    text = (
        f"The volume {overhead.volume} has {size_text(overhead.live_bytes)} of live data, but also stores about "
        f"{size_text(overhead.trash_bytes)} in the trash and {size_text(overhead.snapshot_bytes)} for snapshots and backups"
    )
    if overhead.directory:
        text += f"; about {size_text(overhead.directory_bytes)} came from the {_directory(overhead.directory, path)}"
    advice = "See `keelfs usage --bucket`; to keep less of a directory, use `chattr +d` and `keelfs quota set --trash-bytes`."
    return Hint(cause="much-old-data", text=f"{text}.", advice=advice, volume=overhead.volume, path=path)


def about_quota(volume: str, fullest: Fullest, path: bytes, mark: KubernetesMark) -> Hint:
    """The hint about a nearly full quota. `mark` names the Kubernetes claim whose size the quota is, if any."""
    (ratio, kind, number), (persistent_volume, claim) = fullest, mark
    who = {QUOTA_DIRECTORY: _directory(number, path), QUOTA_USER: f"user {number}", QUOTA_GROUP: f"group {number}"}[kind]
    text = f"The {who} in volume {volume} uses {ratio:.0%} of its quota."
    advice = "Delete files, or raise the limit with `keelfs quota set`."
    if claim:
        text = f"The claim {claim} is {ratio:.0%} full."
        advice = "Delete files, or raise its storage request with `kubectl -n {} edit pvc {}`.".format(*claim.split("/"))
    elif persistent_volume:
        text = f"The PersistentVolume {persistent_volume} is {ratio:.0%} full."
        advice = f"Delete files, or raise the storage request of the claim that `kubectl get pv {persistent_volume}` names."
    return Hint(
        cause="quota-nearly-full", text=text, advice=advice, volume=volume, path=path, persistent_volume=persistent_volume
    )
