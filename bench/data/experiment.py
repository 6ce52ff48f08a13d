"""The cases of the benchmark. All mounts run on the store's host, so no link limits them."""

from __future__ import annotations

import contextlib
import os
import random
import shutil
import sys
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final
from unittest.mock import patch

from bench import colleague
from bench.data.lock_time import LockTime
from bench.data.meter import Meter, Sample, profiled
from bench.models import jobs
from bench.models.figures import number
from bench.models.juicefs import start_juicefs
from bench.models.link import STORE
from bench.models.site import Site
from bench.programs import BenchError, run
from keelfs.fuseclient.kernel.mount import PAGES_LIMIT
from keelfs.fuseclient.kernel.negotiation import MAX_READ_BYTES, PAGE_BYTES

KEELFS, JUICEFS = "keelfs", "juicefs"
LOCKED: Final = "lock"  # KeelFS on a store with TLS, with lock_time.c
LARGE: Final = "large"  # LOCKED, with READs of 4 MiB
CASES: Final = ("write", "cold", "uncached", "random", "cached", "single")
STREAMS: Final = 4
SHARD_STREAMS: Final = (16, 64)
_FILE_MIB: Final = 192  # per stream; together the files are much larger than a mount's buffer
_SHARD_MIB: Final = 32
_RANDOM_READS: Final = 1500  # per stream
_FILLS_MAX: Final = 8
#: A read came from the disk cache if the store sent less than this share of the files.
_MISS_SHARE_MAX: Final = 0.02

Samples = dict[tuple[str, str], list[Sample]]  # by system and case


@dataclass(frozen=True, slots=True)
class System:
    name: str
    mount: Callable[..., list[Path]]  # takes the cache directory, and further options
    objects: Path  # MinIO's directory
    lock: LockTime | None = None


class Experiment:
    """Runs cases and collects `samples`. If `profiles` is set, py-spy's stacks for each KeelFS case go into that directory."""

    def __init__(self, site: Site, profiles: Path | None) -> None:
        self._site, self._profiles = site, profiles
        self._size = site.settings.size(_FILE_MIB)
        self.samples: Samples = defaultdict(list)

    def keelfs(self, *options: str) -> System:
        return System(KEELFS, lambda cache, *more: self._site.mount([STORE], *options, *more, cache=cache), self._site.objects)

    def juicefs(self, *options: str) -> tuple[str, System]:
        """Start JuiceFS. Return its name with its version, and the System."""
        title, mount = start_juicefs(self._site, *options)
        return title, System(JUICEFS, partial(mount, [STORE]), self._site.objects)

    @contextlib.contextmanager
    def locked(self) -> Iterator[dict[str, System]]:
        """Yield the systems LOCKED and LARGE, which share a volume on a second MinIO with TLS."""
        site, lock = self._site, LockTime(self._site.fresh("lock"))

        def mount(cache: Path, *options: str) -> list[Path]:
            with patch.dict(os.environ, lock.environment):
                return site.mount([STORE], *options, volume=LOCKED, cache=cache)

        def large(cache: Path) -> list[Path]:
            before = PAGES_LIMIT.read_text()  # a machine-wide setting that affects only new mounts
            try:
                PAGES_LIMIT.write_text(str(MAX_READ_BYTES // PAGE_BYTES))
                (root,) = mount(cache)
                site.await_log(root, "mounted")
                return [root]
            finally:
                PAGES_LIMIT.write_text(before)

        with site.scope(), patch.dict(os.environ, AWS_CA_BUNDLE=os.environ["KEELFS_TLS_CA"]):
            endpoint, objects = site.start_store(9443, tls=True)
            site.format(LOCKED, endpoint=endpoint)
            yield {name: System(name, mounter, objects, lock) for name, mounter in ((LOCKED, mount), (LARGE, large))}

    def turn(self, system: System, cases: Collection[str]) -> None:
        """Write new files and read them. Each case gets a new mount, so that none finds the data in memory."""
        folder = self._site.fresh("streams").name
        results = {}
        with self._storage(system) as cache:
            with self._mounted(system, cache) as (root, meter):
                colleague.make_directory(root / folder)
                results["write"] = self._run(system, "write", meter, root / folder, is_wanted="write" in cases)
            shutil.rmtree(cache, ignore_errors=True)
            if "uncached" in cases:
                with self._mounted(system, cache, "--cache-size=0") as (root, meter):
                    results["uncached"] = self._run(system, "uncached", meter, root / folder)
            cached = [case for case in ("random", "cached", "single") if case in cases]
            if cached or "cold" in cases:
                with self._mounted(system, cache) as (root, meter):
                    cold = self._run(system, "cold", meter, root / folder, is_wanted="cold" in cases)
                    results["cold"] = replace(cold, kept_mb=int(run(["du", "-s", "-B1", str(cache)]).split()[0]) / 1e6)
                    if cached:
                        self._fill(meter, root / folder)
            results |= {case: self._from_cache(system, case, cache, folder) for case in cached}
        for case in cases:
            self.samples[system.name, case].append(results[case])

    def _from_cache(self, system: System, case: str, cache: Path, folder: str) -> Sample:
        for _ in range(_FILLS_MAX):
            with self._mounted(system, cache) as (root, meter):
                if self._is_cached(sample := self._run(system, case, meter, root / folder)):
                    return sample
                self._fill(meter, root / folder)
        raise BenchError(f"{system.name} does not keep the files in its disk cache; check the free space of --home")

    def _fill(self, meter: Meter, folder: Path) -> None:
        """Reread the files until they are in the disk cache.

        Both systems skip caching while the disk is slower than the store.
        """
        for _ in range(_FILLS_MAX):
            if self._is_cached(meter.measure(*self._work("cold", folder))):
                return

    def _is_cached(self, sample: Sample) -> bool:
        return sample.store_mb < _MISS_SHARE_MAX * self._size * STREAMS / 1e6

    def _run(self, system: System, case: str, meter: Meter, folder: Path, *, is_wanted: bool = True) -> Sample:
        work = self._work(case, folder)
        return self._measure_and_print(system, case, meter, *work) if is_wanted else meter.measure(*work)

    def _work(self, case: str, folder: Path) -> tuple[Sequence[jobs.Job], int]:
        """Return a case's jobs and the bytes that they transfer. Files to be read are first evicted from the page cache."""
        size, paths = self._size, [folder / str(index) for index in range(STREAMS)]
        if case == "write":
            return [partial(jobs.write_file, path, size) for path in paths], STREAMS * size
        for path in paths:
            jobs.drop_pages(path)
        if case == "random":
            pages = range(0, size, jobs.PAGE_BYTES)
            offsets = random.Random(0).sample(pages, min(_RANDOM_READS, len(pages) // 16))
            return [partial(jobs.read_pages, path, offsets) for path in paths], STREAMS * len(offsets) * jobs.PAGE_BYTES
        readers = [partial(jobs.read_model, path, size) for path in paths]
        return [partial(_in_sequence, readers)] if case == "single" else readers, STREAMS * size

    def shards(self) -> None:
        """Measure a data loader that reads several shards at a time.

        The disk cache is off, as it would hide repeated fetches.
        """
        system, size = self.keelfs("--cache-size=0"), self._site.settings.size(_SHARD_MIB)
        names = [f"shard{index}" for index in range(max(SHARD_STREAMS))]
        with self._storage(system) as cache:
            writers = [partial(jobs.write_file, self._site.source / name, size) for name in names]
            jobs.run_in_parallel([partial(_in_sequence, writers[index::STREAMS]) for index in range(STREAMS)])
            for count in SHARD_STREAMS:
                with self._mounted(system, cache) as (root, meter):
                    groups = [[root / name for name in names[start : start + count]] for start in range(0, len(names), count)]
                    loader = partial(_in_sequence, [partial(jobs.read_in_turns, paths, size) for paths in groups])
                    case = f"streams{count}"
                    self.samples[KEELFS, case].append(self._measure_and_print(system, case, meter, [loader], size * len(names)))

    def _measure_and_print(self, system: System, case: str, meter: Meter, work: Sequence[jobs.Job], size: int) -> Sample:
        with contextlib.ExitStack() as stack:
            if self._profiles and system.name != JUICEFS:
                stack.enter_context(profiled(meter.pid, self._profiles / f"stacks-{system.name}-{case}.txt"))
            sample = meter.measure(work, size)
            summary = " ".join(f"{name}={number(value)}" for name, value in asdict(sample).items() if value)
            print(f"{system.name} {case}: {summary}", file=sys.stderr)
        return sample

    @contextlib.contextmanager
    def _storage(self, system: System) -> Iterator[Path]:
        """Yield a cache directory. Afterwards, delete it and MinIO's blocks, which would otherwise fill the memory."""
        cache = self._site.fresh("cache")
        try:
            yield cache
        finally:
            for directory in (cache, *system.objects.glob("*/*/chunks")):
                shutil.rmtree(directory, ignore_errors=True)

    @contextlib.contextmanager
    def _mounted(self, system: System, cache: Path, *options: str) -> Iterator[tuple[Path, Meter]]:
        with self._site.scope():
            (root,) = system.mount(cache, *options)
            # Warm up: the first transfer loads libraries and opens a connection, which must not count toward any case.
            warmup_dir = root / self._site.fresh("first").name
            warmup_dir.mkdir()
            jobs.write_file(warmup_dir / "file", jobs.MIB)
            yield root, Meter(self._site, system.lock)


def _in_sequence(work: Sequence[jobs.Job]) -> None:
    for job in work:
        job()
