"""Runs `keelfs backup verify` for this Raft group on a schedule. The command records its result in the state.

It runs in a separate process at low priority, and works in the node's data directory.
"""

from __future__ import annotations

import asyncio
import shutil
from typing import Final

from keelfs.base.log import get_logger
from keelfs.core.cluster import backups
from keelfs.metaserver import child_process
from keelfs.metaserver.backup.archiver import Archiver
from keelfs.metaserver.resources import ServerResources

_log = get_logger(__name__)

#: The delay before the first rehearsal, and before a retry after an attempt without a result.
SOON_S: Final = 600.0
#: The pause after a rehearsal is at least this many times as long as the rehearsal.
PAUSE_FACTOR: Final = 20
#: The free space that a rehearsal needs, as a multiple of the state's size: for the copy, its growth, and the files of fsck.
SPACE_FACTOR: Final = 2
#: After a failure, the next rehearsal comes this many times sooner.
_SOONER: Final = 8
DIRECTORY: Final = "rehearsal"


class Rehearsals:
    """Runs one leadership's rehearsals. `trouble` says why the last attempt ended without a result."""

    def __init__(self, resources: ServerResources, archiver: Archiver) -> None:
        self._resources = resources
        self._archiver = archiver
        self.trouble = ""

    async def run(self) -> None:
        """Rehearse whenever it is due, until cancelled."""
        resources, took_s = self._resources, 0.0
        interval_s = resources.config.rehearsal_interval_s
        while resources.config.rehearsal_command and interval_s:
            await asyncio.sleep(max(min(interval_s, SOON_S), PAUSE_FACTOR * took_s))
            last, began_s = backups.rehearsal(resources.store), resources.clock()
            is_due = abs(resources.time.clock_ns() / 1e9 - last.at_s) >= interval_s / (_SOONER if last.error else 1)
            if is_due and self._archiver.is_on and self._archiver.timeline is not None:
                self.trouble = await self._rehearse()
                if self.trouble:
                    _log.warning("a restore could not be rehearsed", why=self.trouble)
            took_s = resources.clock() - began_s

    async def _rehearse(self) -> str:
        """Run one rehearsal in a child process. Returns why there is no result, or ""."""
        config = self._resources.config
        directory, before = config.data_dir / DIRECTORY, backups.rehearsal(self._resources.store)
        needed = SPACE_FACTOR * self._resources.store.stat().used_bytes + 4 * config.reserve_bytes
        if shutil.disk_usage(config.data_dir).free < needed:
            return f"{config.data_dir} has no room for a copy of the state; run `keelfs backup verify` on another machine"
        command = (*config.rehearsal_command, "--admin", self._resources.own_admin())
        try:
            directory.mkdir(0o700, exist_ok=True)
            environment = child_process.environment(config) | {"TMPDIR": str(directory.absolute())}
            async with child_process.running(command, env=environment, piped=True) as process:
                # Waiting before reading cannot deadlock, because the output fits into the pipes.
                code = await process.wait()
                error_line = await process.last_error_line()
        except OSError as error:
            return str(error)
        finally:
            await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)
        return error_line if code and backups.rehearsal(self._resources.store) == before else ""
