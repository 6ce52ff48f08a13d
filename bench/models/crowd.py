"""The experiment: all hosts read one model at the same time, with and without a cache group."""

from __future__ import annotations

import random
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Final

from bench.models import jobs
from bench.models.figures import Figure, mb_per_s
from bench.models.site import Site

ALONE: Final = "without a group"
_MODEL_MIB: Final = 256
_LOAD_MIB: Final = 64
_RECORDS_MIB: Final = 512
_READS: Final = 100  # per reader
#: A mount fetches at least this much. No two random reads share such a segment, so none is served from memory.
_SEGMENT_BYTES: Final = 64 << 10


def members(site: Site) -> list[Path]:
    """Mount on each host, with all mounts in one new cache group."""
    mounts = site.mount(site.hosts, f"--cache-group={site.fresh('group').name}")
    for mount in mounts:
        site.await_log(mount, f"members={len(mounts)}")
    return mounts


def _warm_group(site: Site, mount: Path, name: str) -> None:
    """Warm up a file, so that each block is cached only by the member that owns it."""
    site.keelfs(site.hosts[0], "warmup", "--group", mount / name)


def bandwidth(site: Site) -> Iterator[Figure]:
    size, name = site.settings.size(_MODEL_MIB), "shared.safetensors"
    jobs.write_model(site.source / name, size)
    timings = []
    for label, start in ((ALONE, partial(site.mount, site.hosts)), ("cold group", partial(members, site))):
        with site.scope():
            timings.append(site.timed(label, [partial(jobs.read_model, mount / name, size) for mount in start()]))
    alone, shared = timings
    total = size * len(site.hosts)
    title = f"{len(site.hosts)} mounts read {size >> 20} MiB each, all caches empty"
    yield Figure(title, "MB/s", mb_per_s(total, shared.seconds), mb_per_s(total, alone.seconds), ALONE)
    yield Figure("the store sent, with the group", "MB", shared.store_bytes / 1e6, size / 1e6, "the model")
    yield Figure(f"the store sent, {ALONE}", "MB", alone.store_bytes / 1e6, size / 1e6, "the model")


def random_reads(site: Site) -> Iterator[Figure]:
    size, name, count = site.settings.size(_RECORDS_MIB), "records.dat", len(site.hosts)
    jobs.write_file(site.source / name, size)  # not a model file, which a mount would prefetch entirely
    segments = range(0, size, _SEGMENT_BYTES)
    reads = min(_READS, len(segments) // (2 * count))
    rng = random.Random(0)
    offsets = [start + rng.randrange(0, _SEGMENT_BYTES, jobs.PAGE_BYTES) for start in rng.sample(segments, (count + 2) * reads)]

    def latencies_ms(label: str, mounts: list[Path]) -> tuple[float, float]:
        single = site.timed(f"{label}, one reader", [partial(jobs.read_pages, mounts[-1] / name, offsets[count * reads :])])
        work = [partial(jobs.read_pages, mount / name, offsets[index * reads :][:reads]) for index, mount in enumerate(mounts)]
        return single.mean_s / (2 * reads) * 1e3, site.timed(f"{label}, all readers", work).mean_s / reads * 1e3

    with site.scope():
        alone = latencies_ms(ALONE, site.mount(site.hosts))
    with site.scope():
        mounts = members(site)
        _warm_group(site, mounts[0], name)
        shared = latencies_ms("warm group", mounts)
    yield Figure("a random read of 4 KiB from a warm group, one reader", "ms", shared[0], alone[0], ALONE)
    yield Figure(f"the same, {count} readers at once", "ms", shared[1], alone[1], ALONE)


def load(site: Site) -> Iterator[Figure]:
    """Measure loading a model on all hosts, from a warm group and from the store.

    The N mounts share this machine's CPUs, so the link is also slowed to 1/N of its rate.
    """
    size, name, count = site.settings.size(_LOAD_MIB), "loaded.safetensors", len(site.hosts)
    jobs.write_model(site.source / name, size)
    loader, full_mbit = jobs.model_loader(), site.settings.link_mbit

    def load_s(label: str, mounts: list[Path], mbit: float) -> float:
        site.link.limit(mbit)
        timing = site.timed(f"{label}, {mbit:g} Mbit/s", [partial(loader, mount / name, size) for mount in mounts])
        site.link.limit(full_mbit)
        return timing.seconds

    with site.scope():
        alone_s = load_s(ALONE, site.mount(site.hosts), full_mbit / count)
    with site.scope():
        mounts = members(site)
        _warm_group(site, mounts[0], name)
        shared_s = load_s("warm group", mounts, full_mbit / count)
    title = f"{count} mounts load {size >> 20} MiB each by mmap from a warm group"
    yield Figure(title, "s", shared_s, alone_s, f"from the store at {full_mbit / count:g} Mbit/s")
    least_s = count * size * 8 / (full_mbit * 1e6)
    yield Figure("the same, against the full link", "s", shared_s, least_s, f"computed for {full_mbit:g} Mbit/s")


def handover(site: Site) -> Iterator[Figure]:
    """Each member writes a shard of a checkpoint, and then reads its neighbor's."""
    size, mounts = site.settings.size(_LOAD_MIB), members(site)
    site.timed("write", [partial(jobs.write_model, mount / f"handed{index}", size) for index, mount in enumerate(mounts)])
    read = site.timed(
        "read", [partial(jobs.read_model, mounts[index - 1] / f"handed{index}", size) for index in range(len(mounts))]
    )
    title = "the store sent, when other members read a new checkpoint"
    yield Figure(title, "MB", read.store_bytes / 1e6, size * len(mounts) / 1e6, "the checkpoint")
