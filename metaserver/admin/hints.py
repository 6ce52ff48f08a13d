"""Hints about known problems of mounts, the leader, directories and limits.

A hint has one sentence that says what is wrong, and one that says what to do. docs/reference/json.md lists the causes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Final, Literal, NamedTuple

from keelfs.base.printable import quoted
from keelfs.base.wording import counted, size_text
from keelfs.core.entry import QUOTA_DIRECTORY, QUOTA_GROUP, QUOTA_USER
from keelfs.core.space.fullness import NEARLY_FULL, Fullness
from keelfs.metaserver.activity.claims import KubernetesMark
from keelfs.metaserver.activity.mount_reports import TEXT_CHARS_MAX, WINDOW_S, MountGauges, TallySummary, mean_s
from keelfs.metaserver.background.limit_survey import Fullest
from keelfs.metaserver.lease.table import SLOW_RECALL_S
from keelfs.metaserver.serving.leader_activity import ProcessLoad
from keelfs.metaserver.session.sessions import LiveSession
from keelfs.protos.activity_pb2 import Directory, Hint
from keelfs.protos.admin_pb2 import Overhead

#: If more mounts than this have the same problem, they share one hint.
NAMED_MAX: Final = 3
CONTENDED_MOUNTS: Final = 3
CONTENDED_PER_S: Final = 1.0  # changes per second
_BUSY: Final = 0.9  # the share of a core from which a process counts as CPU-bound
_WAITING: Final = 0.1  # a latency counts only if programs wait for at least this share of the time


class MountView(NamedTuple):
    """A mount as the leader sees it at `now_s`. `version` is the leader's release, and `ttl_s` is its session timeout."""

    session: LiveSession
    moment: MountGauges
    recent: TallySummary
    now_s: float
    version: str
    ttl_s: float
    claim: str = ""  # the mount's Kubernetes claim, if any
    blocking_s: float = 0.0  # how long the changes of other mounts have waited for its journal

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


class HintRule[T](NamedTuple):
    """A hint that applies if `measure` is at least `limit`.

    `text` is formatted with the measured `value` and with the subject, which is `mount` or `leader`.
    """

    cause: str
    measure: Callable[[T], float]
    limit: float
    text: str
    advice: str


def _silence_s(mount: MountView) -> float:
    if mount.session.is_stateless:
        return 0.0
    return mount.silent_s if mount.session.stream is None or mount.silent_s > mount.ttl_s / 2 else 0.0


def _store_wait_s(mount: MountView) -> float:
    """How long a mount's programs wait for the store. Slow background uploads do not count while no program waits."""
    recent, longest_s = mount.recent, mount.moment.longest_store_wait_ms / 1000
    usual_s = mean_s(recent.store, recent.store_s) if recent.per_s(recent.operations_s) >= _WAITING else 0.0
    return max(usual_s, longest_s if longest_s >= 2.0 else 0.0)


def _meta_wait_ms(mount: MountView) -> float:
    recent = mount.recent
    return 1000 * mean_s(recent.meta, recent.meta_s) if recent.per_s(recent.meta_s) >= _WAITING else 0.0


def _recall_s(mount: MountView) -> float:
    at_s, seconds = mount.session.slow_recall
    return seconds if mount.now_s - at_s < 2 * WINDOW_S else 0.0


#: Each text completes a sentence that begins with the mount's name.
MOUNT_RULES: Final[tuple[HintRule[MountView], ...]] = (
    HintRule(
        "store-errors",
        lambda mount: mount.recent.store_errors,
        1,
        "gets errors from its object store ({value:.0f} in the last {mount.recent.span_s:.0f} s)",
        "Read the error in the mount's log, and check the store, its address, its free space and the mount's credentials.",
    ),
    HintRule(
        "io-errors",
        lambda mount: mount.recent.errors,
        1,
        "returns I/O errors to programs ({value:.0f} in the last {mount.recent.span_s:.0f} s)",
        "Read the reason in the mount's log; `keelfs fsck` finds missing or damaged data.",
    ),
    HintRule(
        "cache-disk-out",
        lambda mount: mount.moment.cache_disks_out,
        1,
        "has taken out {value:.0f} of its cache disks",
        "Read the reason in the mount's log, and check the disk; the mount uses it again as soon as it works.",
    ),
    HintRule(
        "cache-disk-full",
        lambda mount: mount.moment.cache_disks_full,
        1,
        "cannot cache on {value:.0f} of its cache disks, for lack of free space",
        "Free space or inodes on the disk, or mount with a lower --cache-free or another --cache-dir.",
    ),
    HintRule(
        "cache-disk-damaged",
        lambda mount: mount.moment.cache_disks_damaged,
        1,
        "has found damaged blocks on {value:.0f} of its cache disks, and reads them from the store",
        "Check the disk that the mount's log names, unless the machine has lost power.",
    ),
    HintRule(
        "mount-lacks-key",
        lambda mount: mount.moment.lacks_key,
        1,
        "lacks the volume's new key",
        "Add the key to its key file; the mount reads it again when it next needs the key.",
    ),
    HintRule(
        "cache-member-failing",
        lambda mount: bool(mount.moment.failing_members),
        1,
        "avoids {mount.moment.failing_members} in its cache group",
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
        lambda mount: mount.blocking_s,
        1,
        "(session {mount.session.id}) may have unsent changes, and has blocked other mounts for {value:.0f} s",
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
        lambda mount: mount.moment.longest_wait_ms / 1000,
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
        lambda mount: mount.recent.per_s(mount.recent.cpu_s),
        _BUSY,
        "is limited by its CPU: it uses {value:.0%} of a core",
        "Find the busy program with `keelfs client profile`, or spread the work over several mounts.",
    ),
    HintRule(
        "other-version",
        lambda mount: mount.moment.version not in ("", mount.version),
        1,
        "runs version {mount.moment.version}, and the leader runs {mount.version}",
        "Install the same version everywhere, and mount again.",
    ),
)

LEADER_RULES: Final[tuple[HintRule[Leader], ...]] = (
    HintRule(
        "log-disk-slow",
        lambda leader: (
            1000 * mean_s(leader.load.syncs, leader.load.syncs_s)
            if leader.load.syncs_s >= _WAITING * leader.load.span_s
            else 0.0
        ),
        20,
        "The leader's disk is slow: a write to the log takes {value:.0f} ms.",
        "Put the data directory on a local SSD that no other program keeps busy.",
    ),
    HintRule(
        "leader-cpu-bound",
        lambda leader: leader.load.cpu_s / max(leader.load.span_s, WINDOW_S),
        _BUSY,
        "The leader is limited by its CPU: it uses {value:.0%} of a core.",
        "Find the busiest mounts with `keelfs top --sort operations`, or move volumes to another cluster.",
    ),
    HintRule(
        "sessions-nearly-full",
        lambda leader: leader.sessions / leader.sessions_max,
        NEARLY_FULL,
        "The leader has {leader.sessions} sessions, and accepts {leader.sessions_max}.",
        "Restart the servers one by one with a higher --max-sessions.",
    ),
    HintRule(
        "statistics-off",
        lambda leader: not leader.statistics,
        1,
        "The leader collects no statistics, so there are no rates or latencies.",
        "Restart the servers without KEELFS_STATISTICS=0.",
    ),
)


#: All causes in order of importance: failures, then slowness, then future problems.
CAUSES: Final = (
    *("mount-blocks", "mount-lacks-key"),
    *("store-errors", "io-errors", "volume-nearly-full", "log-disk-slow", "leader-cpu-bound", "store-slow", "metadata-slow"),
    *("request-stuck", "mount-silent", "quota-nearly-full", "contended-directory", "recall-slow", "mount-cpu-bound"),
    *("cache-disk-out", "cache-disk-full", "cache-disk-damaged", "cache-member-failing", "sessions-nearly-full"),
    *("much-old-data", "other-version", "statistics-off"),
)


def rank(hint: Hint) -> int:
    return CAUSES.index(hint.cause)


class RuleMatch(NamedTuple):
    """A rule that applies to a mount."""

    rule: HintRule[MountView]
    value: float
    mount: MountView


def findings(mount: MountView, rules: Sequence[HintRule[MountView]] = MOUNT_RULES) -> list[RuleMatch]:
    return [RuleMatch(rule, value, mount) for rule in rules if (value := rule.measure(mount)) >= rule.limit]


def about_mount(match: RuleMatch, volume: str, subject: str = "This mount", others: int = 0) -> Hint:
    rule, value, mount = match
    suffix = f" The same is true of {others} other mounts." if others else ""
    text = f"{subject} {rule.text.format(value=value, mount=mount)}.{suffix}"
    return Hint(cause=rule.cause, text=text, advice=rule.advice, session=mount.session.id, volume=volume)


def about_mounts(matches: Sequence[RuleMatch], volume_name: Callable[[int], str]) -> Iterator[Hint]:
    """For each cause, yield one hint per affected mount, or only a hint about the worst mount if there are many."""
    for rule in MOUNT_RULES:
        rule_matches = sorted([match for match in matches if match.rule is rule], key=lambda match: match.value, reverse=True)
        others = len(rule_matches) - 1 if len(rule_matches) > NAMED_MAX else 0
        for match in rule_matches[: len(rule_matches) - others]:
            yield about_mount(match, volume_name(match.mount.session.volume), f"The mount {match.mount.name}", others)


def about_leader(leader: Leader) -> Iterator[Hint]:
    for rule in LEADER_RULES:
        if (value := rule.measure(leader)) >= rule.limit:
            yield Hint(cause=rule.cause, text=rule.text.format(value=value, leader=leader), advice=rule.advice)


def _directory(ino: int, path: bytes) -> str:
    return f"directory {path.decode('utf-8', 'backslashreplace')}" if path else f"directory with inode {ino}"


def _claim_or_volume(directory: Directory) -> str:
    if directory.claim:
        return f"claim {directory.claim}"
    return f"PersistentVolume {directory.persistent_volume}" if directory.persistent_volume else f"volume {directory.volume}"


def about_hot(hot: Sequence[Directory]) -> list[Hint]:
    """Return hints about contended directories. Several mounts change these, so no mount can keep an exclusive lease."""
    return [
        Hint(
            cause="contended-directory",
            text=(
                f"The {_directory(directory.ino, directory.path)} in {_claim_or_volume(directory)} "
                f"is changed by {directory.mounts} mounts."
            ),
            advice="This is fine for a checkpoint; if the mounts write many small files, give each a directory of its own.",
            volume=directory.volume,
            path=directory.path,
            persistent_volume=directory.persistent_volume,
        )
        for directory in hot
        if directory.mounts >= CONTENDED_MOUNTS and directory.changes_per_s >= CONTENDED_PER_S
    ][:NAMED_MAX]


def about_capacity(volume: str, fullness: Fullness) -> Hint:
    return Hint(
        cause="volume-nearly-full",
        text=f"The volume {volume} is {fullness.share:.0%} full.",
        advice="Delete files, or raise its capacity with `keelfs volume set`.",
        volume=volume,
        is_full=fullness.reached is not None,
    )


def about_more(noun: Literal["volume", "quota"], count: int) -> list[Hint]:
    """Return the hint about the nearly full volumes or quotas that no other hint names, if there are any."""
    text = f"The last survey found {counted(count, f'more {noun}', f'more {noun}s')} nearly full."
    return [Hint(cause=f"{noun}-nearly-full", text=text, advice=f"See them with `keelfs {noun} list`.")] if count else []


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
    """Return the hint about a nearly full quota. If the quota enforces a Kubernetes claim's size, `mark` names that claim."""
    (ratio, kind, number), (persistent_volume, claim) = fullest, mark
    subject = {QUOTA_DIRECTORY: _directory(number, path), QUOTA_USER: f"user {number}", QUOTA_GROUP: f"group {number}"}[kind]
    text = f"The {subject} in volume {volume} uses {ratio:.0%} of its quota."
    advice = "Delete files, or raise the limit with `keelfs quota set`."
    if claim:
        text = f"The claim {claim} is {ratio:.0%} full."
        advice = "Delete files, or raise its storage request with `kubectl -n {} edit pvc {}`.".format(*claim.split("/"))
    elif persistent_volume:
        text = f"The PersistentVolume {persistent_volume} is {ratio:.0%} full."
        advice = (
            f"Delete files, or raise the storage request of the claim that `kubectl get pv {quoted(persistent_volume)}` names."
        )
    return Hint(
        cause="quota-nearly-full", text=text, advice=advice, volume=volume, path=path, persistent_volume=persistent_volume
    )
