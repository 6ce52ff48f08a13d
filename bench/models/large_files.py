"""Large files on one mount: against the local disk, against the link, and encrypted against plain."""

from __future__ import annotations

import statistics
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import product
from pathlib import Path
from typing import Final

from bench.models import jobs
from bench.models.figures import Figure, mb_per_s
from bench.models.link import STORE
from bench.models.site import VOLUME, Site

_WARM_MIB: Final = 512
_COLD_MIB: Final = 768
_SHARD_MIB: Final = 96
_ENCODED_MIB: Final = 256
_ENCODED_ROUNDS: Final = 3
_CACHED: Final = "read from the disk cache"
_WRITERS: Final = 8
_WARM_ROUNDS: Final = 7
_LINK: Final = "plain TCP on the link"


def _readers() -> dict[str, Callable[[Path, int], None]]:
    return {"sequential read": jobs.read_model, "safetensors by mmap": jobs.model_loader()}


def _warm_rates(site: Site, read: Callable[[Path, int], None], size: int, files: Mapping[str, Path]) -> dict[str, float]:
    """Read the files alternately, and return the median MB/s of each.

    A mount's pages are evicted before each read, so that it serves from its own cache.
    """
    times_s = defaultdict(list)
    for _ in range(_WARM_ROUNDS):
        for name, path in files.items():
            if path.parent.is_mount():
                jobs.drop_pages(path)
            times_s[name].append(site.timed(name, [partial(read, path, size)]).seconds)
    return {name: mb_per_s(size, statistics.median(rounds_s)) for name, rounds_s in times_s.items()}


def warm(site: Site) -> Iterator[Figure]:
    size, name = site.settings.size(_WARM_MIB), "warm.safetensors"
    local, models = site.fresh(name), site.source / "warm"
    models.mkdir()
    for path in (models / name, local):
        jobs.write_model(path, size)
    site.keelfs(STORE, "snapshot", "create", models, "v1")
    (mount,) = site.mount([STORE], f"--passthrough={2 * size}", volume=f"{VOLUME}/warm@v1")
    site.keelfs(STORE, "warmup", mount / name)
    for method, read in _readers().items():
        rates = _warm_rates(site, read, size, {"keelfs": mount / name, "local": local})
        yield Figure(f"warm {method}, {size >> 20} MiB", "MB/s", rates["keelfs"], rates["local"], "a local file")
    local.unlink()


def cold(site: Site) -> Iterator[Figure]:
    size, name, host = site.settings.size(_COLD_MIB), "cold.safetensors", site.hosts[0]
    jobs.write_model(site.source / name, size)
    link = site.link.bytes_per_s(host, upload=False) / 1e6
    for method, read in _readers().items():
        with site.scope():
            (mount,) = site.mount([host])
            timing = site.timed(method, [partial(read, mount / name, size)])
        yield Figure(f"cold {method}, {size >> 20} MiB", "MB/s", mb_per_s(size, timing.seconds), link, _LINK)


def checkpoint(site: Site) -> Iterator[Figure]:
    size, host = site.settings.size(_SHARD_MIB), site.hosts[0]
    link = site.link.bytes_per_s(host, upload=True) / 1e6
    (mount,) = site.mount([host])
    timing = site.timed("write", [partial(jobs.write_model, mount / f"shard{index}", size) for index in range(_WRITERS)])
    title = f"{_WRITERS} processes write {size >> 20} MiB each, with fsync"
    yield Figure(title, "MB/s", mb_per_s(_WRITERS * size, timing.seconds), link, _LINK)


def encrypted(site: Site) -> Iterator[Figure]:
    """Compare an encrypted volume with a plain one.

    Over the link, both are limited by its rate. So they are also compared on the store's host, where the CPUs are the limit.
    """
    size, key = site.settings.size(_ENCODED_MIB), site.fresh("key")
    site.keelfs(STORE, "volume", "key", "create", key)
    volumes = {"encrypted": [f"--key-file={key}"], "plain": []}
    for volume, options in volumes.items():
        site.format(volume, *options)
    for route, host, rounds in (("without the link", STORE, _ENCODED_ROUNDS), ("over the link", site.hosts[0], 1)):
        times_s = defaultdict(list)
        with site.scope():
            mounts = {volume: site.mount([host, host], *options, volume=volume) for volume, options in volumes.items()}
            for number, (volume, (writer, reader)) in product(range(rounds), mounts.items()):
                name = f"{host}-{number}"
                steps = {
                    "write": partial(jobs.write_model, writer / name),
                    "cold read": partial(jobs.read_model, reader / name),
                }
                if host == STORE:
                    steps[_CACHED] = partial(_read_again, reader / name)
                for step, job in steps.items():
                    times_s[step, volume].append(site.timed(f"{volume} {step} {route}", [partial(job, size)]).seconds)
        for step in steps:
            encrypted_rate, plain_rate = (mb_per_s(size, statistics.median(times_s[step, volume])) for volume in volumes)
            title = f"encrypted {step}, {size >> 20} MiB{'' if step == _CACHED else f', {route}'}"
            yield Figure(title, "MB/s", encrypted_rate, plain_rate, "plain")


def _read_again(path: Path, size: int) -> None:
    jobs.drop_pages(path)
    jobs.read_model(path, size)
