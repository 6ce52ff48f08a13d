"""Joins the records of a Kubernetes cluster into the rows of the page. The work is linear in the number of objects."""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Generic, NamedTuple, TypeVar

from keelfs.csi.view.rules import RULES, Case, Problem, diagnose

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence

    from keelfs.csi.view.records import Claim, Event, Mounted, Node, Pod, StorageClass, Volume

T = TypeVar("T")

#: The tables of the page, and their titles.
TABLES: Final = {"pods": "Pods", "claims": "Claims", "mounts": "Mount pods", "nodes": "Nodes", "events": "Events"}
#: Problems of a pod's own that explain more than those of its claims and mount pods.
_OWN_FIRST: Final = ("node-down", "pod-stuck")
_RANKS: Final = {rule.key: (rule.level != "down", at) for at, rule in enumerate(RULES)}
_NO_PROBLEM: Final = (True, len(RULES))

#: A volume of KeelFS, and a directory in it.
Place = tuple[str, str]


class Records(NamedTuple):
    pods: Collection[Pod] = ()
    claims: Collection[Claim] = ()
    volumes: Collection[Volume] = ()
    classes: Collection[StorageClass] = ()
    nodes: Collection[Node] = ()
    with_driver: Collection[str] = ()  # names of nodes
    events: Collection[Event] = ()


@dataclass(slots=True)
class Row(Generic[T]):
    """Of any table. The fields that do not apply to it keep their defaults."""

    table: str
    namespace: str
    name: str
    node: str
    record: T
    problem: Problem | None = None
    source: Row[Any] | None = None  # of the problem, if that is another row
    claims: Sequence[Row[Claim]] = ()  # of a pod
    mounts: Sequence[Row[Pod]] = ()  # of a pod or a node
    pods: int = 0  # that use the claim, the mount pod or the node
    volume: Volume | None = None  # of a claim
    has_driver: bool = False  # of a node

    @property
    def rank(self) -> tuple[bool, int]:
        return _RANKS[self.problem.rule.key] if self.problem else _NO_PROBLEM

    def mentions(self, text: str) -> bool:
        names = (self.name, self.node, *(one.name for one in self.claims), *(one.name for one in self.mounts))
        return any(text in name for name in names)


class Finding(NamedTuple):
    """All rows with one problem."""

    example: Row[Any]
    counts: Counter[str]  # by table


class Survey:
    """`tables`: the rows of each, those with problems first. `full`: the places whose quotas are used up. `driver`: the
    driver's namespace; pods elsewhere only pretend to be mount pods."""

    def __init__(self, records: Records, full: Collection[Place], driver: str, now_s: float) -> None:
        self.now_s: Final = now_s
        self._nodes = {one.name: one for one in records.nodes}
        self._with_driver = set(records.with_driver)
        self._events: defaultdict[str, list[Event]] = defaultdict(list)
        for event in sorted(records.events, key=lambda one: -one.last_s):
            self._events[event.about].append(event)
        self._shown_events: list[Row[Event]] = []
        applications = [pod for pod in records.pods if pod.mounted is None or pod.namespace != driver]
        claims = self._claims(records, applications, full)
        mounts = [self._pod("mounts", pod) for pod in records.pods if pod.mounted and pod.namespace == driver]
        on_nodes: defaultdict[str, list[Row[Pod]]] = defaultdict(list)
        for row in mounts:
            on_nodes[row.node].append(row)
        pods = list(self._applications(applications, claims, mounts))
        tables: dict[str, list[Row[Any]]] = {"pods": pods, "claims": [*claims.values()], "mounts": mounts}
        tables["nodes"] = self._node_rows(pods, on_nodes)
        for rows in tables.values():
            rows.sort(key=lambda row: (row.rank, row.namespace, row.name))
        newest = sorted(self._shown_events, key=lambda row: -row.record.last_s)
        self.tables: Final = tables | {"events": newest}

    def findings(self, namespace: str) -> list[Finding]:
        """The most serious first. `namespace`: "" for all."""
        found: dict[tuple[bool, int], Finding] = {}
        for table, rows in self.tables.items():
            for row in rows:
                if row.problem is None:
                    break
                if namespace in ("", row.namespace):
                    found.setdefault(row.rank, Finding(row.source or row, Counter())).counts[table] += 1
        return [found[rank] for rank in sorted(found)]

    def select(self, table: str, namespace: str, text: str, problem: str) -> list[Row[Any]]:
        """`text`: a part of a name. `problem`: the key of a rule. Empty filters match everything."""
        rows = self.tables[table]
        if namespace:
            rows = [row for row in rows if row.namespace == namespace or table in ("mounts", "nodes")]
        if problem:
            rows = [row for row in rows if row.problem and row.problem.rule.key == problem]
        return [row for row in rows if row.mentions(text)] if text else rows

    def _claims(self, records: Records, pods: list[Pod], full: Collection[Place]) -> dict[tuple[str, str], Row[Claim]]:
        """Those of KeelFS, and pending ones without an existing class, which may be meant for it."""
        volumes, classes = {one.name: one for one in records.volumes}, {one.name: one for one in records.classes}
        users = Counter((pod.namespace, name) for pod in pods if pod.phase != "Failed" for name in pod.claims)
        rows = {}
        for claim in records.claims:
            key, volume, kind = (claim.namespace, claim.name), volumes.get(claim.volume), classes.get(claim.storage_class)
            if volume or (claim.phase != "Bound" and (kind.is_ours if kind else claim.storage_class)):
                is_full = volume is not None and ((volume.volume, volume.path) in full or (volume.volume, "") in full)
                events = self._events_of(claim, "")
                case = Case(self.now_s, events, claim=claim, storage_class=kind, users=users[key], is_full=is_full)
                rows[key] = Row("claims", *key, "", claim, diagnose(case), pods=users[key], volume=volume)
        return rows

    def _pod(self, table: str, pod: Pod) -> Row[Pod]:
        case = Case(self.now_s, self._events_of(pod, pod.node), pod, self._nodes.get(pod.node), pod.node in self._with_driver)
        return Row(table, pod.namespace, pod.name, pod.node, pod, diagnose(case))

    def _applications(
        self, pods: list[Pod], claims: dict[tuple[str, str], Row[Claim]], mounts: list[Row[Pod]]
    ) -> Iterable[Row[Pod]]:
        by_handle: defaultdict[tuple[str, str], list[tuple[Mounted, Row[Pod]]]] = defaultdict(list)
        for row in mounts:
            if (mounted := row.record.mounted) is not None:
                by_handle[row.node, mounted.handle].append((mounted, row))
        for pod in pods:
            if not (used := [claims[key] for name in pod.claims if (key := (pod.namespace, name)) in claims]):
                continue
            row = self._pod("pods", pod._replace(mounted=None, containers=()) if pod.mounted else pod)
            volumes = [] if pod.has_sidecars else [one.volume for one in used if one.volume]
            serving = {
                one.name: one
                for volume in volumes
                for handle in (volume.handle, "")
                for mounted, one in by_handle.get((pod.node, handle), ())
                if volume.is_served_by(mounted)
            }
            row.claims, row.mounts = used, list(serving.values())
            for one in row.mounts:
                one.pods += 1
            if not (row.problem and row.problem.rule.key in _OWN_FIRST):
                related: list[Row[Any]] = [*row.mounts, *used, row]
                worst = min(related, key=lambda one: one.rank)
                row.problem, row.source = worst.problem, None if worst is row else worst
            yield row

    def _node_rows(self, pods: list[Row[Pod]], mounts: dict[str, list[Row[Pod]]]) -> list[Row[Node]]:
        counts = Counter(row.node for row in pods)
        victims = {row.node: row for row in pods if row.problem and row.problem.rule.key in ("node-down", "no-driver")}
        return [
            Row(
                table="nodes",
                namespace="",
                name=name,
                node=name,
                record=node,
                problem=victims[name].problem if name in victims else None,
                source=victims.get(name),
                mounts=mounts.get(name, ()),
                pods=counts[name],
                has_driver=name in self._with_driver,
            )
            for name, node in self._nodes.items()
        ]

    def _events_of(self, about: Pod | Claim, node: str) -> Sequence[Event]:
        events = self._events.get(about.uid, ())
        own = [one for one in events if one.namespace == about.namespace]  # anyone can write events in their own namespace
        self._shown_events += (Row("events", about.namespace, about.name, node, one) for one in own)
        return own
