"""Import, export and a mirror's copying, against `juicefs sync`. The times include the start of the commands."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from typing import Final

from bench.interfaces.samples import SMALL, Files, Sample, Stopwatch, amount_of, require_equal
from bench.interfaces.site import BUCKET, KEELFS_COMMAND, Site
from bench.models.site import KEY
from bench.programs import run, wait_until
from keelfs.admin.node.free_ports import free_ports
from keelfs.rpc.admin_client import AdminClient

#: These commands get each input several times, so that their start weighs less.
COPIES: Final = 2
_THREADS: Final = 8


def _sources(site: Site, prefix: str) -> Iterator[tuple[str, str, Files]]:
    """Put each input below a prefix, as plain objects. Yields its size, its prefix and its files."""
    for size, files in site.inputs.items():
        copies = {f"{copy}/{name}": data for copy in range(COPIES) for name, data in files.items()}
        store = site.objects(f"{prefix}-{size}")
        if not store.list_with_delimiter()["common_prefixes"]:
            with ThreadPoolExecutor(_THREADS if size == SMALL else 1) as pool:
                list(pool.map(store.put, copies, copies.values()))
        yield size, f"{prefix}-{size}", copies


def _contents(site: Site, prefix: str) -> dict[str, object]:
    store = site.objects(prefix)
    keys = [entry["path"] for entry in store.list().collect() if entry["size"]]
    with ThreadPoolExecutor(_THREADS) as pool:
        return dict(zip(keys, pool.map(lambda key: store.get(key).bytes(), keys), strict=True))


def _keelfs_bucket(site: Site, prefix: str) -> str:
    return f"s3://{BUCKET}/{prefix}?endpoint={site.endpoint}"


def _juicefs_bucket(site: Site, prefix: str) -> str:
    return f"minio://{KEY}:{KEY}@{site.setup.store}/{BUCKET}/{prefix}/"


def _sync(site: Site, source: str, target: str, *settings: str) -> None:
    run(["env", *settings, site.setup.juicefs, "sync", "--no-https", source, target])


def _there_and_back(site: Site, name: str, load: Callable[[str], object], save: Callable[[str, str], object]) -> list[Sample]:
    watch = Stopwatch()
    for size, prefix, files in _sources(site, "plain"):
        watch.time("import", size, amount_of(size, files), partial(load, prefix))
        watch.time("export", size, amount_of(size, files), partial(save, prefix, f"{name}-{size}"))
        require_equal(_contents(site, f"{name}-{size}"), files, "an import and export")
    return watch.samples


def keelfs_transfer(site: Site) -> list[Sample]:
    top, bucket = site.keelfs.url("bench"), partial(_keelfs_bucket, site)
    return _there_and_back(
        site,
        "exported",
        lambda prefix: run([*KEELFS_COMMAND, "import", "--copy", bucket(prefix), f"{top}/{prefix}"]),
        lambda path, prefix: run([*KEELFS_COMMAND, "export", f"{top}/{path}", bucket(prefix)]),
    )


def juicefs_transfer(site: Site) -> list[Sample]:
    volume, bucket = f"volume={site.juicefs.meta}", partial(_juicefs_bucket, site)
    return _there_and_back(
        site,
        "synced",
        lambda prefix: _sync(site, bucket(prefix), f"jfs://volume/{prefix}/", volume),
        lambda path, prefix: _sync(site, f"jfs://volume/{path}/", bucket(prefix), volume),
    )


def keelfs_mirror(site: Site) -> list[Sample]:
    """Give a running mirror an empty store, and wait until it reports that it has the data of a volume."""
    system, watch, sources = site.keelfs, Stopwatch(), list(_sources(site, "plain"))
    for size, prefix, _ in sources:
        system.add_volume(size)
        run([*KEELFS_COMMAND, "import", "--copy", _keelfs_bucket(site, prefix), system.url(size)])
    plan, (port,), data = system.nodes.plan, free_ports(1, 3), f"--data={site.new_path('mirror')}"
    address, tls = f"127.0.0.1:{port}", [f"{name}={value}" for name, value in plan.client_env.items()]
    create = ["mirror", "create", data, "--name=n1", f"--source={plan.authority}", f"--certs={plan.certs}"]
    run([*KEELFS_COMMAND, *create, f"--listen={address}"])
    with ExitStack() as stack:
        site.serve(stack, [*KEELFS_COMMAND, "server", data], port + 1)
        client = stack.enter_context(closing(AdminClient([f"127.0.0.1:{port + 1}"], tls=plan.client_tls)))

        def copy(volume: str) -> None:
            store = _keelfs_bucket(site, f"mirrored-{volume}")
            run(["env", *tls, *KEELFS_COMMAND, "mirror", "store", store, address, "--only", volume])
            wait_until(
                lambda: client.mirror_status().data_index > 0, "the mirror did not copy", site.new_path(f"{port + 1}.log")
            )

        client.mirror_status()  # waits for its election
        for size, _, files in sources:
            watch.time("fill an empty store", size, amount_of(size, files), partial(copy, size))
            blocks = _contents(site, f"{size}/chunks")
            require_equal((bool(blocks), _contents(site, f"mirrored-{size}/{size}/chunks")), (True, blocks), "a mirror")
    return watch.samples


def juicefs_mirror(site: Site) -> list[Sample]:
    """Copy the same files from bucket to bucket."""
    watch, bucket = Stopwatch(), partial(_juicefs_bucket, site)
    for size, prefix, files in _sources(site, "plain"):
        copy = partial(_sync, site, bucket(prefix), bucket(f"copied-{size}"))
        watch.time("fill an empty store", size, amount_of(size, files), copy)
        require_equal(_contents(site, f"copied-{size}"), files, "juicefs sync")
    return watch.samples
