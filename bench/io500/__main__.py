"""`python -m bench.io500 [PART...]`: the patterns of IO500 on KeelFS, JuiceFS and a local disk, with fio.

Four ranks work on two mounts. KeelFS has three nodes and JuiceFS one Redis or three of etcd; they share one MinIO. Needs root.
Exit code 0: everything was measured and verified, whatever the ratios are. See docs/benchmarks.md.
"""

from __future__ import annotations

import argparse
import shlex
import shutil
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import Final

from bench import distances, peers
from bench.distances import DISTANT, LOOPBACK, Network
from bench.io500.patterns import PATTERNS, Pattern, Sample, measure
from bench.io500.table import LOCAL, cpu_table, draw, table
from bench.models.jobs import MIB, write_file
from bench.models.site import CACHE_MIB, Settings, find_minio
from bench.programs import interleaved
from bench.recording import DOCUMENT, record
from bench.systems import AGAINST, ETCD, KEELFS, JuiceFS, KeelFS3, Local, Setup, System, juicefs_on

TABLES: Final = {LOOPBACK: "io500", DISTANT: "io500-distant"}
CHART: Final = DOCUMENT.parent / "images/io500.svg"
_SYSTEMS: Final = (KEELFS, *AGAINST, LOCAL)
#: Slow cases do only a share of the work, so that a run takes minutes: all with the delays, and etcd with many files.
_DISTANT_SHARE, _ETCD_SHARE = 0.2, 0.12
_BUFFER_MIB: Final = 300


def parse_options() -> argparse.Namespace:
    parser = peers.parser_for("io500", __doc__, [pattern.name for pattern in PATTERNS])
    peers.add_juicefs(parser)
    distances.add_option(parser, LOOPBACK)
    add = parser.add_argument
    add("--rounds", type=int, default=3, help="number of rounds; the median is reported")
    options = peers.parse_comparison(parser, _SYSTEMS)
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    return options


def _start(stack: ExitStack, name: str, setup: Setup, keelfs_options: Sequence[str]) -> tuple[System, list[Path]]:
    """Start a system with two mounts. `keelfs_options` are extra mount options for KeelFS."""
    system: Local | KeelFS3 | JuiceFS = Local(name, setup)
    if name == KEELFS:
        system = KeelFS3(name, setup)
        system.mount_options = (f"--cache-size={CACHE_MIB}MiB", f"--buffer-size={_BUFFER_MIB}MiB", *keelfs_options)
    elif name in AGAINST:
        system = juicefs_on(name, setup)
        system.mount_options = (f"--cache-size={CACHE_MIB}", f"--buffer-size={_BUFFER_MIB}")
    stack.callback(system.stop)
    system.start()
    return system, [system.mount, system.mount if isinstance(system, Local) else system.add_mount("other")]


def _scaled(pattern: Pattern, factor: float) -> Pattern:
    return replace(pattern, count=max(1, round(pattern.count * factor)))


def _round(
    options: argparse.Namespace, setup: Setup, patterns: Sequence[Pattern], names: Sequence[str], network: Network | None
) -> Iterator[tuple[Pattern, str, dict[str, Sample]]]:
    """Start fresh instances of these systems, and run each pattern on each of them in turn."""
    with ExitStack() as stack:
        home = Path(tempfile.mkdtemp(prefix="io500-", dir=setup.home))
        stack.callback(shutil.rmtree, home, ignore_errors=True)
        setup = setup._replace(
            home=home, store=peers.start_minio(stack, options.minio, home), checkout=options.checkout.resolve()
        )
        systems = dict(_start(stack, name, setup, options.mount_options) for name in names)
        if network:
            stack.enter_context(network.distant(systems, setup.store))
        for mount in {mount for mounts in systems.values() for mount in mounts}:
            write_file(mount / f"first-{mount.name}", MIB)  # the first transfer loads libraries and makes a connection
        for pattern in patterns:
            for system, mounts in systems.items():
                work = _scaled(pattern, _ETCD_SHARE if system.name == ETCD and pattern.counts_files else 1)
                phases = {}
                for phase, sample in measure(system, work, [mount / pattern.name for mount in mounts]):
                    phases[phase] = sample
                    cpu = f"CPU of the mounts {sample.mounts_cpu_s:.2f} s, of the servers {sample.servers_cpu_s:.2f} s"
                    print(f"{system.name}, {pattern.name}, {phase}: {sample.seconds:.2f} s; {cpu}", file=sys.stderr)
                yield pattern, system.name, phases


def _conditions(options: argparse.Namespace, patterns: Sequence[Pattern]) -> str:
    """Describe what a reader needs to repeat the run."""
    sizes = [f"{pattern.title} {pattern.amount:,.0f}{'' if pattern.counts_files else ' MB'}" for pattern in patterns]
    return (
        f"Rounds: {options.rounds}. Sizes: {'; '.join(sizes)}."
        + (f" On etcd, JuiceFS has {_ETCD_SHARE:.0%} as many empty and small files." if ETCD in options.systems else "")
        + (f" KeelFS is mounted with `{shlex.join(options.mount_options)}`." if options.mount_options else "")
    )


def _tables(options: argparse.Namespace, setup: Setup, network: Network | None) -> str:
    """Run all rounds at one distance."""
    scale = options.scale * (_DISTANT_SHARE if network else 1)
    patterns = [_scaled(pattern, scale) for pattern in PATTERNS if pattern.name in options.parts]
    names = [name for name in options.systems if not (network and name == LOCAL)]
    results: dict[Pattern, dict[str, list[dict[str, Sample]]]] = {pattern: defaultdict(list) for pattern in patterns}
    for _, turns in groupby(interleaved(names, options.rounds), itemgetter(0)):
        for pattern, name, phases in _round(options, setup, patterns, [name for _, name in turns], network):
            results[pattern][name].append(phases)
    if network:
        return f"{table(results)}\n\n{_conditions(options, patterns)} {network.describe()}"
    return "\n\n".join(filter(None, (table(results), cpu_table(results), _conditions(options, patterns))))


def compare(options: argparse.Namespace) -> None:
    """Run all rounds, and print the tables. Raises BenchError, ClientError."""
    options.minio = find_minio(Settings(options.home, minio=options.minio))
    setup, versions = peers.setup_for(options, "fio")
    for distance in options.distances:
        with ExitStack() as stack:
            print(text := f"{_tables(options, setup, Network(stack) if distance == DISTANT else None)}\n{versions}\n")
        if options.record:
            record(TABLES[distance], text.strip())
            if distance == LOOPBACK:
                draw(text, CHART)


if __name__ == "__main__":
    sys.exit(peers.exit_code(compare, parse_options()))
