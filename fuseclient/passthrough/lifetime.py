"""Starts and stops passthrough for a mount. After a takeover, it continues with the copies of the earlier worker."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import TYPE_CHECKING

from keelfs.base.log import get_logger
from keelfs.client.filesystem import FileSystem
from keelfs.client.junctions.routing import Junctions
from keelfs.fuseclient.kernel.loop import KernelDriver
from keelfs.fuseclient.passthrough.backing import KernelRegistrar, Registrar
from keelfs.fuseclient.passthrough.broker import BROKER_SOCKET, BrokerClient
from keelfs.fuseclient.passthrough.calls import PassthroughCalls
from keelfs.fuseclient.passthrough.copies import Copies, CopyLimits
from keelfs.fuseclient.passthrough.directory import CopyDirectory, new_path
from keelfs.fuseclient.passthrough.records import PassthroughNotes

if TYPE_CHECKING:
    from keelfs.fuseclient.takeover.worker import Worker

_log = get_logger(__name__)


@contextlib.asynccontextmanager
async def passing_through(
    files: FileSystem,
    driver: KernelDriver,
    operations: Junctions,
    limits: CopyLimits,
    cache_dir: Path,
    worker: Worker | None,
) -> AsyncIterator[None]:
    """Provide passthrough while the context is open. Enter it before the first request.

    `files` is the top volume of `operations`. After an exception, the copies are kept for the next worker.
    """
    records = PassthroughNotes(None if worker is None else worker.records.notes)
    directory = _directory(records, limits, cache_dir, continues=worker is not None and worker.continues)
    if directory is None:
        yield
        return
    copies = files.copies = Copies(files, records, directory, _registrar(driver, worker), limits)
    operations.wrap(lambda inner: PassthroughCalls(inner, files, copies))
    await copies.start()
    yield
    await copies.close()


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
