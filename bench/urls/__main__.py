"""`python -m bench.urls`: a Parquet data set and a safetensors file by URL, through a mount, and with s3fs.

Needs root and s3fs: `make bench-urls`. Exit code 0: everything was measured.
"""

from __future__ import annotations

import argparse
import importlib.util
import shutil
import statistics
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

import fsspec

from bench import peers
from bench.models import jobs
from bench.models.figures import Figure, mb_per_s, table
from bench.models.link import STORE
from bench.models.site import VOLUME, Settings, Site, running
from bench.programs import BenchError, run
from bench.urls import readers

_MIB: Final = 192  # of the data set, and of the model
#: In a virtual machine, memory that was free for some seconds is slow to use again. That slows the first warm reader.
_WARM_ROUNDS: Final = 3
_DATA_SET, _MODEL = "table", "model.safetensors"
_PROGRAMS: Final = {_DATA_SET: ("Parquet", readers.read_data_set), _MODEL: ("safetensors", readers.read_model)}
_BUCKET: Final = "plain"
_URL, _MOUNT, _PAGES, _S3FS = "by URL", "a mount", "a mount's pages in the kernel", "s3fs"
_FAR, _NEAR, _WARM = "cold, over the link", "cold, without the link", "warm"
#: The figures of each program: the case, the baseline, and the baseline's case. s3fs has no cache.
_COMPARED: Final = (
    *((_FAR, _MOUNT, _FAR), (_FAR, _S3FS, _FAR), (_NEAR, _MOUNT, _NEAR), (_NEAR, _S3FS, _NEAR)),
    *((_WARM, _MOUNT, _WARM), (_WARM, _PAGES, _WARM), (_WARM, _S3FS, _FAR)),
)


def _connect(url: str, **options: str) -> tuple[fsspec.AbstractFileSystem, str]:
    fs, top = fsspec.url_to_fs(url, **options)
    fs.ls(top)
    return fs, top


def _files(path: Path) -> list[Path]:
    return sorted(path.iterdir()) if path.is_dir() else [path]


class Experiment:
    """Creates the same files in the volume and as plain objects, and collects the times of their readers."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._readings: dict[tuple[str, str, str], list[readers.Reading]] = defaultdict(list)  # by name, case and method
        self._checksums: dict[str, int] = {}
        readers.preload()
        readers.in_process(site.lab.file(STORE), self._write)
        self._sizes = {name: sum(path.stat().st_size for path in _files(site.source / name)) for name in _PROGRAMS}

    def _write(self) -> None:
        site, size = self._site, self._site.settings.size(_MIB)
        readers.write_data_set(site.source / _DATA_SET, size)
        jobs.write_model(site.source / _MODEL, size)
        plain = fsspec.filesystem("s3", endpoint_url=site.endpoint)
        plain.mkdir(_BUCKET)
        for name in _PROGRAMS:
            plain.put(str(site.source / name), f"{_BUCKET}/{name}", recursive=True)

    def turn(self, case: str) -> None:
        """Run each reader with each access method, with cold caches. Over the link, then repeat with warm caches."""
        site = self._site
        host = site.hosts[0] if case == _FAR else STORE
        cache = site.fresh("cache")
        with site.scope():
            (mount,) = site.mount([host])
            methods: dict[str, Callable[[], Any]] = {
                _URL: partial(_connect, site.url(VOLUME), cache_dir=str(cache)),
                _MOUNT: lambda: (None, str(mount)),
                _S3FS: partial(_connect, f"s3://{_BUCKET}", endpoint_url=site.endpoint),
            }
            for name in _PROGRAMS:
                for method, connect in methods.items():
                    self._read(host, name, case, method, connect)
                for _ in range(_WARM_ROUNDS if case == _FAR else 0):
                    self._read(host, name, _WARM, _URL, methods[_URL])
                    self._read(host, name, _WARM, _PAGES, methods[_MOUNT])
                    for path in _files(mount / name):
                        jobs.drop_pages(path)
                    self._read(host, name, _WARM, _MOUNT, methods[_MOUNT])
        shutil.rmtree(cache)

    def _read(self, host: str, name: str, case: str, method: str, connect: Callable[[], Any]) -> None:
        title, read = _PROGRAMS[name]
        run(["sync", "--file-system", str(self._site.home)])
        sent = self._site.link.sent_bytes()
        reading = readers.Reading(*readers.in_process(self._site.lab.file(host), partial(readers.measure, read, connect, name)))
        if reading.checksum != self._checksums.setdefault(name, reading.checksum):
            raise BenchError(f"{name} differs between two readers; the last one read {method}")
        self._readings[name, case, method].append(reading)
        sent_mb = (self._site.link.sent_bytes() - sent) / 1e6
        print(f"{title}, {case}, {method}: {reading.seconds:.3f} s; the link carried {sent_mb:.0f} MB", file=sys.stderr)

    def figures(self) -> Iterator[Figure]:
        def rate(name: str, case: str, method: str) -> float:
            return mb_per_s(
                self._sizes[name], statistics.median(reading.seconds for reading in self._readings[name, case, method])
            )

        for name, (title, _) in _PROGRAMS.items():
            for case, method, baseline_case in _COMPARED:
                label = f"{title}, {self._sizes[name] >> 20} MiB, {case}"
                yield Figure(label, "MB/s", rate(name, case, _URL), rate(name, baseline_case, method), method)


def parse_options() -> argparse.Namespace:
    parser = peers.parser_for("urls", __doc__, can_record=False)
    add = parser.add_argument
    add("--turns", type=int, default=3, help="number of rounds; the median is reported")
    add("--link-mbit", type=float, default=1000, help="rate of the link to the store, in each direction")
    options = parser.parse_args()
    if importlib.util.find_spec("s3fs") is None:
        parser.error("needs s3fs; run `make bench-urls`")
    return options


def compare(options: argparse.Namespace) -> None:
    with running(Settings(options.home, 1, options.link_mbit, options.scale, options.minio)) as site:
        conditions, experiment = site.conditions(), Experiment(site)
        for case in (_FAR, _NEAR) * options.turns:
            experiment.turn(case)
    text = f"{table(experiment.figures())}\n\n{conditions}; medians of {options.turns} turns."
    print(text)


if __name__ == "__main__":
    sys.exit(peers.exit_code(compare, parse_options()))
