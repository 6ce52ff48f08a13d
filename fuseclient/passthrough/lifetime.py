"""Starts and stops passthrough for a mount. After a takeover, it continues with the copies of the earlier worker."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Final

from keelfs.base.log import get_logger
from keelfs.client.filesystem import FileSystem
from keelfs.client.operations import Operations
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.session.slice_service import MetaSliceService
from keelfs.fuseclient.kernel.loop import KernelDriver
from keelfs.fuseclient.passthrough.backing import KernelRegistrar, Registrar
from keelfs.fuseclient.passthrough.broker import BROKER_SOCKET, BrokerClient
from keelfs.fuseclient.passthrough.calls import PassthroughCalls
from keelfs.fuseclient.passthrough.copies import Copies, CopyLimits
from keelfs.fuseclient.passthrough.copy import Parts
from keelfs.fuseclient.passthrough.directory import CopyDirectory, new_path
from keelfs.fuseclient.passthrough.records import PassthroughNotes

if TYPE_CHECKING:
    from keelfs.fuseclient.takeover.worker import Worker

_THREADS: Final = 4

_log = get_logger(__name__)


@contextlib.asynccontextmanager
async def passing_through(
    files: FileSystem,
    driver: KernelDriver,
    wrap: Callable[[Callable[[Operations], Operations]], None],
    meta: MetaClient,
    limits: CopyLimits,
    cache_dir: Path,
    worker: Worker | None,
) -> AsyncIterator[None]:
    """Provide passthrough while the context is open. Enter it before the first request.

    `wrap` installs a wrapper around the operations of `files`. After an exception, the copies are kept for the next worker.
    """
    records = PassthroughNotes(None if worker is None else worker.records.notes)
    directory = _directory(records, limits, cache_dir, continues=worker is not None and worker.continues)
    if directory is None:
        yield
        return
    threads = ThreadPoolExecutor(_THREADS, thread_name_prefix="copy")
    parts = Parts(meta, files.cache, files.io, files.table, MetaSliceService(meta), records, threads)
    copies = files.copies = Copies(parts, directory, _registrar(driver, worker), limits)
    wrap(lambda inner: PassthroughCalls(inner, files, copies))
    await copies.start(has_lost_session=files.reopening.has_lost_session)
    yield
    files.has_lost |= not await copies.close()


def _registrar(driver: KernelDriver, worker: Worker | None) -> Registrar:
    """Return a BrokerClient if the process that called mount(2) runs a broker (broker.py), and otherwise a KernelRegistrar."""
    if worker is not None and (worker.directory / BROKER_SOCKET).is_socket():
        return BrokerClient(worker.directory)
    return KernelRegistrar(driver.fd)


def _directory(records: PassthroughNotes, limits: CopyLimits, cache_dir: Path, *, continues: bool) -> CopyDirectory | None:
    """Return the directory of the copies, or None if passthrough is off.

    After a takeover, the earlier worker's choice applies, regardless of this worker's options.
    """
    path = records.directory()
    if path is None and limits.total_bytes and continues:
        _log.warning("passthrough stays off until you mount again, because the takeover records do not mention it")
    elif path is None and limits.total_bytes:
        path = new_path(cache_dir)
        records.set_directory(path)
    return None if path is None else CopyDirectory(path)
