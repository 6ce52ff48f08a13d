"""One run: a fresh cluster, one workload, one nemesis, and what came of it, in a folder of its own.

    start, prepare -> programs on every mount, faults -> everything mended, programs end -> last questions -> states compared

    RESULTS/<time>-<workload>-<nemesis>-<seed>/    history.jsonl, summary.json, report.html, logs/

The history is written as it happens; a run that ends badly leaves what there is.
"""

from __future__ import annotations

import contextlib
import datetime
import itertools
import os
import platform
import random
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from jepsen import disk, group, network, worker
from jepsen.cluster import STORE, Cluster, ClusterError, Hosts, Placed, wait_for
from jepsen.faults import raft_groups
from jepsen.faults.fault import NoEffect, told
from jepsen.history import FAIL, INVOKE, NEMESIS, OK, Event, Kind, read_events, write
from jepsen.janitor import Janitor, clean
from jepsen.mending import mend
from jepsen.nemeses import NEMESES
from jepsen.programs import KEELFS, ProgramError
from jepsen.workloads import (
    CONSISTENCY,
    IN_FIRST_GROUP,
    MOUNTS,
    PROCESSES,
    VOLUMES,
    WITH_ABSENCES,
    WITH_DATA,
    WITH_GROUP,
    WITH_LIVE_MOUNTS,
    WITH_RESTORES,
    WITH_TRASH,
)
from keelfs import __version__
from keelfs.admin.node.local_plan import VOLUME
from keelfs.base.errors import ClientError
from keelfs.protos.lease_times import CLOCK_RATE_MAX

HISTORY: Final = "history.jsonl"
ALL_NODES: Final = "all"
CROWD: Final = "crowd"  # all nodes, and the mounts act as if they were thousands (crowd.py)
LEADER: Final = "leader"
_FOLDER: Final = "jepsen"
_CALM_S: Final = 2.0  # before the first fault: what is normal
_AFTER_S: Final = 2.0  # after the last one
_STAGE_S: Final = 120.0
#: A server that has stopped at an exception that no fault explains.
_CRASH: Final = re.compile(r"the server failed: (?:Assertion|Attribute|Index|Key|Name|Runtime|Type|Value)Error.*")
_GROUPS: Final = 3  # Raft groups, if several are needed


@dataclass(frozen=True, slots=True)
class Plan:
    """What is run. The same plan gives the same faults."""

    workload: str
    nemesis: str = "none"
    seed: int = 0
    seconds: float = 30.0
    nodes: int = 3
    clients: int = 0  # 0: the workload and the seed decide
    mounts_at: str = ALL_NODES
    processes: int = 3  # on each client
    pause_ms: float = 5.0  # of a process between two operations, on average
    defect: str = ""  # of all nodes, or of all mounts: defects.py
    subdir: str = ""  # see Hosts
    groups: int = 0  # Raft groups. 0: the workload and the nemesis decide
    attached: str = ""  # the workload's directory is a junction to a volume of this name

    def command(self) -> str:
        """That runs it again."""
        words = ["python -m jepsen run", self.workload, self.nemesis]
        for name, usual in asdict(Plan("")).items():
            value = getattr(self, name)
            if name not in ("workload", "nemesis") and (value != usual or name == "seed"):
                words.append(f"--{name.replace('_', '-')} {value}")
        return " ".join(words)


def why_not(plan: Plan) -> str:
    """Why it cannot be run on this machine, or at all; "" when it can."""
    needs = NEMESES[plan.nemesis].needs
    if os.geteuid() != 0:
        return "needs root: for mounts and network namespaces"
    if not os.path.exists("/dev/fuse"):
        return "needs /dev/fuse"
    if not _is_promised(plan.workload, plan.nemesis):
        return f"{plan.workload} promises nothing under {plan.nemesis}"
    if not suits(plan.workload, plan.nemesis):
        lack = "mirror" if needs.mirror else "cache group" if needs.group else "data in a store"
        return f"{plan.nemesis} does nothing to {plan.workload}, which has no {lack}"
    if plan.subdir and plan.workload in ("calls", "changes", "snapshots", *WITH_GROUP, *VOLUMES):
        return f"{plan.workload} needs mounts of the whole volume"
    if plan.attached and (
        plan.subdir or plan.workload in (*IN_FIRST_GROUP, *WITH_ABSENCES, *WITH_GROUP, *WITH_TRASH, *VOLUMES)
    ):
        return f"--attached does not work with {'--subdir' if plan.subdir else plan.workload}"
    if needs.raft_groups and plan.groups == 1:
        return f"{plan.nemesis} needs several Raft groups"
    return network.why_not() or needs.why_not() or (disk.why_not() if plan.workload in WITH_GROUP else "")


def _is_promised(workload: str, nemesis: str) -> bool:
    spares_programs, needs = NEMESES[nemesis].spares_programs, NEMESES[nemesis].needs
    if (needs.moves and workload in IN_FIRST_GROUP) or (workload in (*VOLUMES, *WITH_LIVE_MOUNTS) and not spares_programs):
        return False
    if needs.restores:
        return workload in WITH_RESTORES
    return spares_programs if workload in WITH_ABSENCES else not needs.expiry


def suits(workload: str, nemesis: str) -> bool:
    """Whether the one can notice the other."""
    needs = NEMESES[nemesis].needs
    wanted = ((needs.store, WITH_DATA), (needs.mirror, CONSISTENCY), (needs.group, WITH_GROUP))
    return _is_promised(workload, nemesis) and all(workload in suitable for is_needed, suitable in wanted if is_needed)


def hosts(plan: Plan) -> Hosts:
    """Whom the lab has to have."""
    usual = MOUNTS.get(plan.workload, (2,))
    consistency = CONSISTENCY.get(plan.workload, ("",) * (plan.clients or usual[plan.seed % len(usual)]))
    nodes = tuple(f"n{number}" for number in range(1, plan.nodes + 1))
    # The first node leads at the start, so the first mount prefers another one.
    turns = itertools.islice(itertools.cycle(nodes), 1 + plan.seed % max(plan.nodes - 1, 1), None)
    # A proxy would delay a writer's answer until a mirror has the change anyway.
    spreads = plan.mounts_at != LEADER and plan.nodes > 1 and not any(consistency)
    needs_groups = NEMESES[plan.nemesis].needs.raft_groups or plan.workload in VOLUMES or plan.attached
    groups = plan.groups or (_GROUPS if needs_groups else 1)
    places = VOLUMES.get(plan.workload, {VOLUME: ""} | ({plan.attached: _FOLDER} if plan.attached else {}))
    first = 0 if plan.workload in IN_FIRST_GROUP else 1 + plan.seed
    return Hosts(
        nodes=nodes,
        clients=tuple(f"client{number}" for number in range(len(consistency))),
        consistency=consistency,
        preferred=tuple(next(turns) if spreads else "" for _ in consistency),
        spare=f"n{plan.nodes + 1}" if NEMESES[plan.nemesis].needs.spare else "",
        mirror="m1" if any(consistency) else "",
        subdir="" if plan.workload in WITH_TRASH else plan.subdir,
        trash_days=int(plan.workload in WITH_TRASH),
        caches=group.HOSTS if plan.workload in WITH_GROUP else (),
        raft_groups=groups,
        volumes=tuple(Placed(name, 1 + at % groups, path) for at, (name, path) in enumerate(places.items(), first)),
    )


@dataclass
class Course:
    """What the harness itself adds to the history. Times are of the monotonic clock."""

    began: float = field(default_factory=time.monotonic)
    events: list[Event] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    proxied: list[tuple[float, int, str]] = field(default_factory=list)  # when which mount was seen at which proxy

    def note_proxies(self, cluster: Cluster) -> None:
        at_s, found = round(time.monotonic() - self.began, 3), cluster.proxied()
        self.proxied += [(at_s, number, found[name]) for number, name in enumerate(cluster.mounts) if name in found]

    def note(self, kind: Any, op: str, value: Any, process: int = 0) -> Event:
        self.events.append(event := Event(NEMESIS, process, kind, op, "", value, time.monotonic() - self.began))
        return event


def run(plan: Plan, results: Path, tell: Callable[[str], None], work: Callable[..., None] | None = None) -> Path:
    """The folder with the history. `work` replaces `_work`. Raises HarnessError, ClientError if there was nothing to judge."""
    stamp = datetime.datetime.now(datetime.UTC).strftime("%Y%m%dT%H%M%S")
    folder = results / f"{stamp}-{plan.workload}-{plan.nemesis}-{plan.seed}{'-' if plan.defect else ''}{plan.defect}"
    folder.mkdir(parents=True)
    home = Path(tempfile.mkdtemp(prefix="jepsen-", dir=os.environ.get("KEELFS_TEST_DIR", "/var/tmp")))
    janitor = Janitor(home)
    course = Course()
    try:
        names, needs = hosts(plan), NEMESES[plan.nemesis].needs
        servers = [*names.nodes, *names.caches, *filter(None, (names.spare, names.mirror)), *([STORE] if needs.store else [])]
        with network.Lab(servers, names.clients) as lab, _in_hub(lab):
            cluster = Cluster(home, lab, names, needs, _module(plan))
            if plan.workload in ("coherence", "snapshots") and NEMESES[plan.nemesis].at_once > 1:
                cluster.clock_rate_max = CLOCK_RATE_MAX  # a faster leader ends the lease of a mount that is cut off too early
            with cluster:
                tell("starting the cluster")
                cluster.start()
                (work or _work)(plan, cluster, course, tell)
    finally:
        try:
            _keep(plan, home, folder, course)
        finally:
            clean(home, os.getpid())
            janitor.dismiss()
    return folder


@contextlib.contextmanager
def _in_hub(lab: network.Lab) -> Iterator[None]:
    """This thread, and what it starts, is in the lab's network; afterwards in the machine's again."""
    with open("/proc/thread-self/ns/net", "rb") as home:
        lab.enter()
        try:
            yield
        finally:
            network.enter(home.fileno())


def _module(plan: Plan) -> tuple[str, ...]:
    """What runs as `keelfs`."""
    if plan.defect:
        return "-m", "jepsen.defects", plan.defect
    return ("-m", "jepsen.crowd") if plan.mounts_at == CROWD else KEELFS


def _work(plan: Plan, cluster: Cluster, course: Course, tell: Callable[[str], None]) -> None:
    """Everything between a cluster that has started and one that is to be stopped."""
    stages = Stages(plan, cluster, course)
    stages.call(worker.PREPARE, 0)
    course.began = time.monotonic()
    tell(f"{plan.workload} under {plan.nemesis} for {plan.seconds:g} s")
    try:
        with stages.programs(), _moving(plan, cluster, course, tell):
            _break(plan, cluster, course, tell)
        tell("everything is mended; last questions")
        for client in range(len(cluster.mounts)):
            stages.call(worker.FINISH, client)
        cluster.require_same_state()
        if len(cluster.raft_groups) > 1:
            cluster.require_clean_fsck()
    except (
        ClusterError,
        ProgramError,
        network.LabError,
        ClientError,
    ) as error:  # it worked at the start
        tell(f"it cannot be mended: {error}")
        course.problems.append(str(error))
    course.problems += crashes(cluster.home)


def crashes(logs: Path) -> list[str]:
    """The bugs at which servers have stopped. Nothing else shows them, because the harness starts every node again."""
    found = {f"{path.stem}: {said}" for path in logs.glob("*.log") for said in _CRASH.findall(path.read_text(errors="replace"))}
    return sorted(found)


def _moving(
    plan: Plan, cluster: Cluster, course: Course, tell: Callable[[str], None]
) -> contextlib.AbstractContextManager[None]:
    def note(kind: Kind, what: str) -> None:
        course.note(kind, raft_groups.MOVE, what, process=1)
        if kind != INVOKE:
            tell(f"  move: {what}")

    if not NEMESES[plan.nemesis].keeps_moving:
        return contextlib.nullcontext()
    return raft_groups.moving(cluster, random.Random(f"{plan.seed}/moves"), note)


def _break(plan: Plan, cluster: Cluster, course: Course, tell: Callable[[str], None]) -> None:
    """Faults, each mended before the next one, until time is up."""
    nemesis, rng = NEMESES[plan.nemesis], random.Random(plan.seed)
    until = time.monotonic() + plan.seconds
    course.note_proxies(cluster)
    time.sleep(min(max(_CALM_S, nemesis.quiet_s[0]), plan.seconds))
    course.note_proxies(cluster)
    while nemesis.faults and time.monotonic() + nemesis.lasts_s[0] + _AFTER_S < until:
        chosen = rng.sample(nemesis.faults, min(rng.randint(1, nemesis.at_once), len(nemesis.faults)))
        names = " + ".join(fault.__name__.replace("_", " ") for fault in chosen)
        lasts = min(rng.uniform(*nemesis.lasts_s), until - _AFTER_S - time.monotonic())
        leader = cluster.await_leader(cluster.some_raft_group(rng))
        invoked = course.note(INVOKE, names, None)
        kind: Kind = OK
        try:
            begun = [fault(cluster, leader, rng) for fault in chosen]
            if len(begun) == 1 and (lost := begun[0].lost) is not None:
                course.events[course.events.index(invoked)] = replace(invoked, value=list(lost))
            elif (began_s := begun[0].began_s) is not None:
                course.events[course.events.index(invoked)] = replace(invoked, at=began_s - course.began)
            time.sleep(max(0.0, lasts))
            done = told(begun)
        except NoEffect as error:
            kind, done = FAIL, str(error)
        mend(cluster)
        course.note(kind, names, done)
        tell(f"  {names}: {done}, {lasts:.1f} s")
        for raft_group in cluster.raft_groups:
            cluster.await_leader(raft_group)  # or the next fault comes before anybody has noticed the end of this one
        time.sleep(rng.uniform(*nemesis.quiet_s))
        course.note_proxies(cluster)
    time.sleep(max(0.0, until - time.monotonic()))
    course.note_proxies(cluster)


class Stages:
    """The worker processes of a run."""

    def __init__(self, plan: Plan, cluster: Cluster, course: Course) -> None:
        self._plan = plan
        self._cluster = cluster
        self._course = course

    def _start(self, stage: str, client: int) -> subprocess.Popen[bytes]:
        plan, cluster = self._plan, self._cluster
        task = worker.Task(
            stage=stage,
            workload=plan.workload,
            root=str(cluster.mountpoint(f"client{client}") / _FOLDER),
            history=str(self._history(stage, client)),
            client=client,
            processes=max(plan.processes, PROCESSES.get(plan.workload, 1)),
            seed=plan.seed,
            began=self._course.began,
            pause_s=plan.pause_ms / 1000,
        )
        with open(cluster.home / f"worker{client}.log", "ab") as log:
            return subprocess.Popen(
                [*cluster.lab.prefix(f"client{client}"), sys.executable, *task.words()],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                env={**os.environ, **cluster.plan.client_env},
                start_new_session=True,
            )

    def _history(self, stage: str, client: int) -> Path:
        return self._cluster.home / f"{stage}{client}.events"

    def call(self, stage: str, client: int) -> None:
        """One that ends by itself. Raises ClusterError."""
        child = self._start(stage, client)
        try:
            code = child.wait(_STAGE_S)
        except subprocess.TimeoutExpired:
            code = worker.HANGS
            child.kill()
        if code:
            log = (self._cluster.home / f"worker{client}.log").read_text()[-2000:]
            raise ClusterError(f"'{stage}' on client{client} ended with exit code {code}\n{log}")

    @contextlib.contextmanager
    def programs(self) -> Iterator[None]:
        """They work until the block ends, and then end what is under way."""
        clients = range(len(self._cluster.mounts))
        children = [self._start(worker.WORK, client) for client in clients]
        said = [self._history(worker.WORK, client) for client in clients]
        try:
            # On a busy machine a fault could be over before anybody asks anything.
            wait_for(lambda: all(path.exists() and path.stat().st_size for path in said), "programs on every mount")
            yield
        except BaseException:
            for child in children:
                child.kill()
            raise
        finally:
            for child in children:
                assert child.stdin is not None
                with contextlib.suppress(BrokenPipeError):
                    child.stdin.close()
            for number, child in enumerate(children):
                try:
                    code = child.wait(2 * worker.LEAVE_S)
                except subprocess.TimeoutExpired:
                    child.kill()
                    code = worker.HANGS
                if code > 0:
                    self._course.problems.append(f"the programs on client{number} ended with exit code {code}")


def _keep(plan: Plan, home: Path, folder: Path, course: Course) -> None:
    """What is worth keeping of a run, however it ended."""
    events = [*course.events]
    for path in sorted(home.glob("*.events")):
        with open(path, encoding="utf-8") as lines:
            events += read_events(lines, path.name)
    about = {
        **asdict(plan),
        "command": plan.command(),
        "problems": course.problems,
        **({"proxied": course.proxied} if any(hosts(plan).preferred) else {}),
        "at": datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
        "versions": {
            "keelfs": __version__,
            "revision": _revision(),
            "python": platform.python_version(),
            "linux": os.uname().release,
        },
    }
    write(folder / HISTORY, about, events)
    (folder / "logs").mkdir()
    for path in home.glob("*.log"):
        shutil.copyfile(path, folder / "logs" / path.name)


def _revision() -> str:
    """Of the checkout that is tried; "" where there is none."""
    command = ["git", "-C", str(Path(__file__).parent), "describe", "--always", "--dirty", "--abbrev=10"]
    with contextlib.suppress(OSError):
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
    return ""
