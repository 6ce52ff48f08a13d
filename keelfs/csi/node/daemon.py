"""The process of the CSI node plugin. The mounts outlive it, because their pods hold the FUSE descriptors."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Final

from keelfs.base.chance import CHANCE
from keelfs.base.errors import ClientError
from keelfs.base.log import get_logger
from keelfs.csi.node.control_groups import PodGroup
from keelfs.csi.node.host import Host
from keelfs.csi.node.mounts import Mounts
from keelfs.csi.node.service import NodeService
from keelfs.csi.serving import serving
from keelfs.protos import csi_pb2_grpc

_RETRY_MAX_S: Final = 30.0

_log = get_logger(__name__)


@contextlib.asynccontextmanager
async def running(host: Host, topology_keys: Sequence[str] = (), metrics: str = "", pod_uid: str = "") -> AsyncIterator[None]:
    """Serve PLUGIN_DIR/csi.sock while the context is open. Raises ClientError.

    Startup does not need the API server. Before the context is entered, the plugin fetches a spare copy of each running mount's
    FUSE descriptor (state_dir.py).

    `topology_keys` are the labels that describe the node's location. `metrics` is passed to `serving`. `pod_uid` is the UID of
    the node plugin's own pod.
    """
    mounts = Mounts(host)
    times = host.times
    own_group = PodGroup(host.cgroup_root, pod_uid)
    service = NodeService(host, mounts, topology_keys)
    endpoint = host.plugin_dir / "csi.sock"
    try:
        mounts.load()
    except OSError as error:
        raise ClientError(f"cannot use {error.filename}: {error.strerror}; run the CSI node plugin as root") from error

    async def keep_weight() -> None:
        own_group.raise_weight()  # repeated, because systemd resets the CPU weight when it reloads

    jobs: list[tuple[Callable[[], Awaitable[None]], float]] = [
        (host.read_settings, times.settings_s),
        (keep_weight, times.report_s),
        (service.release_unclaimed, times.settings_s),
        (mounts.renew_tokens, times.maintenance_s),
        (mounts.renew_keys, times.report_s),
        (mounts.remove_leftovers, times.maintenance_s),
        (host.forget_labels, times.maintenance_s),
    ]
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(mounts.close)
        stack.push_async_callback(service.close)
        for mount in mounts:
            await mount.spare_fetch_attempted.wait()
        add = csi_pb2_grpc.add_NodeServicer_to_server
        await stack.enter_async_context(
            serving(endpoint, lambda server: add(service, server), topology=bool(topology_keys), metrics=metrics)
        )
        tasks = await stack.enter_async_context(asyncio.TaskGroup())
        for job, every_s in jobs:
            stack.callback(tasks.create_task(_repeat(job, every_s)).cancel)
        yield


async def _repeat(job: Callable[[], Awaitable[None]], every_s: float) -> None:
    """Run a job periodically, and log its errors. Jitter keeps thousands of nodes from sending requests at the same time."""
    last_error, failures = "", 0
    while True:
        try:
            await job()
            last_error, failures = "", 0
        except Exception as error:
            if str(error) != last_error:
                _log.error(
                    "a periodic job failed", job=job.__name__, why=str(error), exc_info=not isinstance(error, ClientError)
                )
            last_error, failures = str(error), failures + 1
        delay_s = min(_RETRY_MAX_S, 2.0 * failures) if failures else every_s
        await asyncio.sleep(delay_s * CHANCE.uniform(0.9, 1.1))
