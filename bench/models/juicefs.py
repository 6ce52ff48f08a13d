"""JuiceFS on a site: its objects in the same MinIO, and Redis on the host of the metadata."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from pathlib import Path

from bench.models.link import META, STORE
from bench.models.site import CACHE_MIB, KEY, Site
from bench.processes import with_descendants
from bench.programs import run
from bench.systems import with_juicefs


def start_juicefs(site: Site, *more: str) -> tuple[str, Callable[..., list[Path]]]:
    """Start Redis and format a volume. Returns the system's name, and a function that mounts it as `Site.mount` does,
    with `more` options."""
    setup = with_juicefs(site.settings.home, site.settings.juicefs)
    redis = ["redis-server", "--protected-mode", "no", "--dir", str(site.home), "--save", "", "--appendonly", "yes"]
    site.await_port(META, 6379, site.start("metadata", META, redis))
    meta = f"redis://{site.lab.address[META]}:6379/1"
    store = ["--storage", "minio", "--bucket", f"{site.endpoint}/juicefs", "--access-key", KEY, "--secret-key", KEY]
    run([*site.lab.prefix(STORE), setup.juicefs, "format", *store, meta, "bench"])
    quiet = ["--no-usage-report", "--no-syslog", *(["--backup-meta", "0"] if setup.trash_days else [])]

    def mount(hosts: Sequence[str], cache: Path | None = None, *last: str) -> list[Path]:
        options = [*quiet, "--cache-size", str(CACHE_MIB), "--free-space-ratio", "0.01", *more, *last]
        places = site.mount_with(hosts, lambda own: [setup.juicefs, "mount", *options, "--cache-dir", str(own), meta], cache)
        for pid in with_descendants(site.pids("mounts")[-1]):  # as root, it raises its own priority
            for thread in Path(f"/proc/{pid}/task").iterdir():
                os.setpriority(os.PRIO_PROCESS, int(thread.name), os.getpriority(os.PRIO_PROCESS, 0))
        return places

    return f"JuiceFS {setup.version}", mount
