"""Runs workloads on one file system, and measures them from outside, so that all systems and versions are counted alike."""

from __future__ import annotations

import contextlib
import re
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from bench import colleague
from bench.models.link import META, STORE
from bench.models.site import Settings, Site, running
from bench.programs import run
from bench.tools.workloads import Workload, make_inputs

SERVER_ROUND_TRIP_S: Final = 0.002
STORE_ROUND_TRIP_S: Final = 0.020
DISTANCES: Final = f"The server is {SERVER_ROUND_TRIP_S * 1e3:g} ms away, and the store {STORE_ROUND_TRIP_S * 1e3:g} ms."
_LINK_MBIT: Final = 10_000
#: A mount has returned its leases after this time, so a workload neither inherits them nor pays for their return.
_REST_S: Final = 2.5

#: Mounts a file system on a host until the site's scope ends. The flag asks for durable changes.
Mount = Callable[[str, bool], Path]


class Cost(NamedTuple):
    seconds: float  # including a final sync
    messages: int  # that the mount has sent to the metadata server
    uploads: int


def median(costs: Sequence[Cost]) -> Cost:
    """Return the median of each figure."""
    seconds, messages, uploads = zip(*costs, strict=True)
    return Cost(statistics.median(seconds), statistics.median_low(messages), statistics.median_low(uploads))


@contextlib.contextmanager
def inputs_for(workloads: Sequence[Workload], settings: Settings) -> Iterator[Path]:
    """Make the inputs, and remove them when the context exits. Raises BenchError."""
    with tempfile.TemporaryDirectory(prefix="tools-", dir=settings.home) as name:
        make_inputs(Path(name), settings.scale, {workload.tool for workload in workloads})
        yield Path(name)


def distant(home: Path, minio: str, scale: float) -> Settings:
    """Return the settings of a site with one host for mounts."""
    return Settings(
        home,
        mounts=1,
        link_mbit=_LINK_MBIT,
        scale=scale,
        minio=minio,
        store_round_trip_s=STORE_ROUND_TRIP_S,
        server_round_trip_s=SERVER_ROUND_TRIP_S,
    )


def keelfs(site: Site) -> Mount:
    """Return the function that mounts the site's own volume."""
    return lambda host, is_durable: site.mount([host], *(["-o", "dirsync"] if is_durable else []))[0]


def measure(settings: Settings, system: Callable[[Site], Mount], workloads: Sequence[Workload], inputs: Path) -> list[Cost]:
    """Start a site, and return each workload's cost. Raises BenchError if a command fails or leaves the wrong files."""
    directories = [workload.directory or f"work-{number}" for number, workload in enumerate(workloads)]
    steps = list(zip(workloads, directories, strict=True))
    with running(settings) as site:
        mount, (host,) = system(site), site.hosts
        with site.scope():
            nearby = mount(STORE, False)
            for workload, directory in steps:
                colleague.make_directory(nearby / directory)
                _run(workload.prepare, nearby / directory, inputs)
        meter = _Meter(site, host)
        costs = []
        with site.scope():
            roots = {is_durable: mount(host, is_durable) for is_durable in {workload.is_durable for workload in workloads}}
            for root in roots.values():  # the first upload loads libraries and makes a connection
                _run("cp $IN/tree.tar .", root, inputs)
            for workload, directory in steps:
                time.sleep(_REST_S)
                costs.append(meter.cost_of(workload.command, roots[workload.is_durable] / directory, inputs))
                print(f"{workload.title}: {costs[-1]}", file=sys.stderr)
        nearby = mount(STORE, False)
        for workload, directory in steps:
            _run(workload.verify, nearby / directory, inputs)
    return costs


def _run(line: str, directory: Path, inputs: Path) -> None:
    """Run a line of the shell as the colleague, and wait until its changes are stored."""
    environment = ["env", "-i", f"--chdir={directory}", "PATH=/usr/bin:/bin", f"IN={inputs}", f"HOME={inputs}"]
    run([*colleague.PREFIX, *environment, "bash", "-ec", f"umask 002; {line}; sync ."])


class _Meter:
    """Counts the messages that a host sends to the metadata server, and the store's new objects."""

    def __init__(self, site: Site, host: str) -> None:
        self._objects = site.objects
        self._iptables = [*site.lab.prefix(META), "iptables", "-w"]
        # TCP sets PSH in the last packet of each write. A rule without a target only counts.
        run([*self._iptables, "-I", "INPUT", "-s", site.lab.address[host], "-p", "tcp", "--tcp-flags", "PSH", "PSH"])

    def cost_of(self, line: str, directory: Path, inputs: Path) -> Cost:
        """Run a line of the shell, and return what it has cost."""
        blocks, messages, began_s = self._blocks(), self._messages(), time.monotonic()
        _run(line, directory, inputs)
        return Cost(time.monotonic() - began_s, self._messages() - messages, len(self._blocks() - blocks))

    def _messages(self) -> int:
        return int(re.findall(r"\d+", run([*self._iptables, "-nvxL", "INPUT", "1"]))[0])

    def _blocks(self) -> set[Path]:
        """Return MinIO's record of each object that holds file data."""
        return set(self._objects.glob("*/*/chunks/**/xl.meta"))
