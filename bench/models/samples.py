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
from bench.models.juicefs import start_juicefs
from bench.models.link import STORE
from bench.models.site import Site
from bench.programs import BenchError

NO_JUICEFS: Final = "none"
_FILES: Final = 50_000
FOLDERS: Final = 48
_PROCESSES: Final = 8
#: JuiceFS fetches each file separately, so its cold rate is steady. All files would take three minutes.
_JUICEFS_COLD_FILES: Final = 5000
_FILLERS: Final = 48
_EPOCHS: Final = ("cold", "second epoch")


def _sample(root: Path, number: int) -> tuple[str, bytes]:
    """Return the path and contents of a sample, which has 8 to 24 KiB."""
    return f"{root}/class{number % FOLDERS}/{number}.jpg", jobs.contents(number * 97, 8192 + number * 7919 % 16384).tobytes()


def write(root: Path, folders: Iterable[int], count: int) -> None:
    for folder in folders:
        (root / f"class{folder}").mkdir()
        for number in range(folder, count, FOLDERS):
            path, data = _sample(root, number)
            with open(path, "wb", buffering=0) as file:
                file.write(data)
    fd = os.open(root, os.O_RDONLY)
    os.fsync(fd)
    os.close(fd)


def read(root: Path, numbers: Iterable[int]) -> None:
    for number in numbers:
        path, data = _sample(root, number)
        with open(path, "rb", buffering=0) as file:
            if file.readall() != data:
                raise BenchError(f"{path} has wrong bytes")


def _epochs(site: Site, system: str, mount: Callable[[Sequence[str]], list[Path]], count: int, timed: int) -> list[float]:
    """Return the files per second in the cold and the second epoch.

    Only the first `timed` files of the cold epoch are measured. Many more readers then fetch the rest, to save time.
    """
    with site.scope():
        (root,) = mount([STORE])
        site.timed(
            f"{system}, write", [partial(write, root, range(rank, FOLDERS, _PROCESSES), count) for rank in range(_PROCESSES)]
        )
    with site.scope():
        (root,) = mount(site.hosts[:1])

        def rate(label: str, numbers: list[int], readers: int = _PROCESSES) -> float:
            work = [partial(read, root, numbers[rank::readers]) for rank in range(readers)]
            return len(numbers) / site.timed(f"{system}, {label}", work).seconds

        first, second = (random.Random(epoch).sample(range(count), count) for epoch in _EPOCHS)
        cold = rate("cold", first[:timed])
        if timed < count:
            rate("the rest", first[timed:], _FILLERS)
        return [cold, rate("second epoch", second)]


def measure(site: Site) -> Iterator[Figure]:
    count = max(_PROCESSES, round(_FILES * site.settings.scale))
    rates = _epochs(site, "KeelFS", site.mount, count, count)
    if site.settings.juicefs == NO_JUICEFS:
        yield Figure(f"{count:,} small files, second epoch", "files/s", rates[1], rates[0], "cold")
        return
    system, mount = start_juicefs(site)
    juicefs_rates = _epochs(site, system, mount, count, min(count, _JUICEFS_COLD_FILES))
    for epoch, keelfs_rate, juicefs_rate in zip(_EPOCHS, rates, juicefs_rates, strict=True):
        yield Figure(f"{count:,} small files, {_PROCESSES} readers, {epoch}", "files/s", keelfs_rate, juicefs_rate, system)
