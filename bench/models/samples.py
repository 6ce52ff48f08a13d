"""Small files, read in random order by several processes on one mount: KeelFS against JuiceFS on the same MinIO.

Both have their default settings, the same size of cache, and their metadata on a host without delay. The files are too large
for KeelFS to keep them in its metadata. They are written through another mount. Readers know the names, and list nothing.
"""

from __future__ import annotations

import os
import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from bench.models import jobs
from bench.models.figures import Figure
from bench.models.link import META, STORE
from bench.models.site import CACHE_MIB, KEY, Site
from bench.processes import with_descendants
from bench.programs import BenchError, run
from bench.systems import with_juicefs

NO_JUICEFS: Final = "none"
_FILES: Final = 50_000
_FOLDERS: Final = 48
_PROCESSES: Final = 8
#: JuiceFS fetches each file by itself, so its cold rate is steady. All files would take three minutes.
_JUICEFS_COLD_FILES: Final = 5000
_FILLERS: Final = 48
_EPOCHS: Final = {"cold": 5, "second epoch": 3}  # and their goals


def _sample(root: Path, number: int) -> tuple[str, bytes]:
    """Its path and contents: 8 to 24 KiB."""
    return f"{root}/class{number % _FOLDERS}/{number}.jpg", jobs.contents(number * 97, 8192 + number * 7919 % 16384).tobytes()


def _write(root: Path, folders: Iterable[int], count: int) -> None:
    for folder in folders:
        (root / f"class{folder}").mkdir()
        for number in range(folder, count, _FOLDERS):
            path, data = _sample(root, number)
            with open(path, "wb", buffering=0) as file:
                file.write(data)
    fd = os.open(root, os.O_RDONLY)
    os.fsync(fd)
    os.close(fd)


def _read(root: Path, numbers: Iterable[int]) -> None:
    for number in numbers:
        path, data = _sample(root, number)
        with open(path, "rb", buffering=0) as file:
            if file.readall() != data:
                raise BenchError(f"{path} has wrong bytes")


def _epochs(site: Site, system: str, mount: Callable[[Sequence[str]], list[Path]], count: int, timed: int) -> list[float]:
    """Files per second in each epoch. Only the first `timed` files of the cold one count; many more readers fetch the rest."""
    with site.scope():
        (root,) = mount([STORE])
        site.timed(
            f"{system}, write", [partial(_write, root, range(at, _FOLDERS, _PROCESSES), count) for at in range(_PROCESSES)]
        )
    with site.scope():
        (root,) = mount(site.hosts[:1])

        def rate(label: str, numbers: list[int], readers: int = _PROCESSES) -> float:
            work = [partial(_read, root, numbers[at::readers]) for at in range(readers)]
            return len(numbers) / site.timed(f"{system}, {label}", work).seconds

        first, second = (random.Random(epoch).sample(range(count), count) for epoch in _EPOCHS)
        cold = rate("cold", first[:timed])
        if timed < count:
            rate("the rest", first[timed:], _FILLERS)
        return [cold, rate("second epoch", second)]


def _start_juicefs(site: Site) -> tuple[str, Callable[[Sequence[str]], list[Path]]]:
    """Start Redis and format a volume. Returns the system's name, and a function that mounts it."""
    setup = with_juicefs(site.settings.home, site.settings.juicefs)
    redis = ["redis-server", "--protected-mode", "no", "--dir", str(site.home), "--save", "", "--appendonly", "yes"]
    site.await_port(META, 6379, site.start("metadata", META, redis))
    meta = f"redis://{site.lab.address[META]}:6379/1"
    store = ["--storage", "minio", "--bucket", f"{site.endpoint}/juicefs", "--access-key", KEY, "--secret-key", KEY]
    run([*site.lab.prefix(STORE), setup.juicefs, "format", *store, meta, "samples"])
    quiet = ["--no-usage-report", "--no-syslog", *(["--backup-meta", "0"] if setup.trash_days else [])]

    def mount(hosts: Sequence[str]) -> list[Path]:
        options = [*quiet, "--cache-size", str(CACHE_MIB), "--free-space-ratio", "0.01"]
        places = site.mount_with(hosts, lambda cache: [setup.juicefs, "mount", *options, "--cache-dir", str(cache), meta])
        for pid in with_descendants(site.pids("mounts")[-1]):  # as root, it raises its own priority
            for thread in Path(f"/proc/{pid}/task").iterdir():
                os.setpriority(os.PRIO_PROCESS, int(thread.name), os.getpriority(os.PRIO_PROCESS, 0))
        return places

    return f"JuiceFS {setup.version}", mount


def measure(site: Site) -> Iterator[Figure]:
    count = max(_PROCESSES, round(_FILES * site.settings.scale))
    rates = _epochs(site, "KeelFS", site.mount, count, count)
    if site.settings.juicefs == NO_JUICEFS:
        yield Figure(f"{count:,} small files, second epoch", "files/s", rates[1], rates[0], "cold")
        return
    system, mount = _start_juicefs(site)
    others = _epochs(site, system, mount, count, min(count, _JUICEFS_COLD_FILES))
    for (epoch, goal), own, other in zip(_EPOCHS.items(), rates, others, strict=True):
        yield Figure(f"{count:,} small files, {_PROCESSES} readers, {epoch}", "files/s", own, other, system, goal)
