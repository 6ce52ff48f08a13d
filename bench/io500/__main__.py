"""`python -m bench.io500 [PART...]`: the patterns of IO500 on KeelFS, JuiceFS and a local disk, with fio.

Four ranks work on two mounts. KeelFS has three nodes and JuiceFS one Redis; they share one MinIO. Needs root.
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
from pathlib import Path
from typing import Final

from bench import peers
from bench.io500.patterns import PATTERNS, Pattern, Sample, measure
from bench.io500.table import JUICEFS, KEELFS, LOCAL, draw, table
from bench.models.jobs import MIB, write_file
from bench.models.site import CACHE_MIB, Settings, find_minio
from bench.recording import DOCUMENT, record
from bench.systems import JuiceFS, KeelFS3, Local, Setup, System, with_juicefs

TABLE: Final = "io500"
CHART: Final = DOCUMENT.parent / "images/io500.svg"
_SYSTEMS: Final = (KEELFS, JUICEFS, LOCAL)
_BUFFER_MIB: Final = 300


def parse_options() -> argparse.Namespace:
    parser = peers.parser_for("io500", __doc__, [pattern.name for pattern in PATTERNS])
    peers.add_juicefs(parser)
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
    elif name == JUICEFS:
        system = JuiceFS(name, setup, "everysec")
        system.mount_options = (f"--cache-size={CACHE_MIB}", f"--buffer-size={_BUFFER_MIB}")
    stack.callback(system.stop)
    system.start()
    mounts = [system.mount, system.mount if isinstance(system, Local) else system.add_mount("other")]
    for mount in mounts:  # the first transfer loads libraries and makes a connection
        write_file(mount / f"first-{mount.name}", MIB)
    return system, mounts


def _round(
    options: argparse.Namespace, setup: Setup, patterns: Sequence[Pattern]
) -> Iterator[tuple[Pattern, str, dict[str, Sample]]]:
    """Start fresh instances of all systems, and run each pattern on each of them in turn."""
    with ExitStack() as stack:
        home = Path(tempfile.mkdtemp(prefix="io500-", dir=setup.home))
        stack.callback(shutil.rmtree, home, ignore_errors=True)
        setup = setup._replace(
            home=home, store=peers.start_minio(stack, options.minio, home), checkout=options.checkout.resolve()
        )
        systems = [_start(stack, name, setup, options.mount_options) for name in options.systems]
        for pattern in patterns:
            for system, mounts in systems:
                phases = {}
                for phase, sample in measure(system, pattern, [mount / pattern.name for mount in mounts]):
                    phases[phase] = sample
                    print(f"{system.name}, {pattern.name}, {phase}: {sample.seconds:.2f} s", file=sys.stderr)
                yield pattern, system.name, phases


def _conditions(options: argparse.Namespace, setup: Setup, patterns: Sequence[Pattern]) -> str:
    """Describe what a reader needs to repeat the run."""
    sizes = [f"{pattern.title} {pattern.amount:,.0f}{'' if pattern.counts_files else ' MB'}" for pattern in patterns]
    return (
        f"Rounds: {options.rounds}. Sizes: {'; '.join(sizes)}. CPU times are those of the mounts + the metadata servers.\n"
        f"Each mount has a buffer of {_BUFFER_MIB} MiB and a disk cache of {CACHE_MIB >> 10} GiB, "
        f"and each volume {'a' if setup.trash_days else 'no'} trash."
        + (f" KeelFS is mounted with `{shlex.join(options.mount_options)}`." if options.mount_options else "")
        + f"\n{peers.versions(options, setup.juicefs, 'fio')}"
    )


def compare(options: argparse.Namespace) -> None:
    """Run all rounds, and print the table. Raises BenchError, ClientError."""
    home = options.home
    setup = with_juicefs(home, options.juicefs) if JUICEFS in options.systems else Setup(home)
    options.minio = find_minio(Settings(home, minio=options.minio))
    patterns = [
        replace(pattern, count=max(1, round(pattern.count * options.scale)))
        for pattern in PATTERNS
        if pattern.name in options.parts
    ]
    conditions = _conditions(options, setup, patterns)  # fail early if a program is missing
    results: dict[Pattern, dict[str, list[dict[str, Sample]]]] = {pattern: defaultdict(list) for pattern in patterns}
    for _ in range(options.rounds):
        for pattern, name, phases in _round(options, setup, patterns):
            results[pattern][name].append(phases)
        options.systems.reverse()  # no system is always the first
    print(text := f"{table(results)}\n\n{conditions}")
    if options.record:
        record(TABLE, text)
        draw(text, CHART)


if __name__ == "__main__":
    sys.exit(peers.exit_code(compare, parse_options()))
