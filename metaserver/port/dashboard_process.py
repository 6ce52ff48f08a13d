"""Keeps the dashboard's process running. The admin port relays browsers to it, so no page is rendered on the server's loop."""

from __future__ import annotations

import asyncio
from typing import Final

from keelfs.base.log import get_logger
from keelfs.metaserver import child_process
from keelfs.metaserver.config import DASHBOARD_SOCKET, SOCKETS, ServerConfig

_log = get_logger(__name__)

_RESTART_DELAY_S: Final = 5.0


async def supervise(config: ServerConfig, admin: str) -> None:
    """Run and restart the dashboard's process until cancelled. `admin` is the address of this node's admin port."""
    path = config.data_dir.absolute() / SOCKETS / DASHBOARD_SOCKET
    command = [*config.dashboard_command, "--admin", config.advertise_admin or admin, "--socket", str(path)]
    if config.tls is not None:  # actions must be authorized by a login, and logins need TLS
        command.append("--allow-actions")
    while True:
        try:
            async with child_process.running(command, env=child_process.environment(config)) as process:
                reason = f"exit code {await process.wait()}"
        except OSError as error:
            reason = str(error)
        _log.warning("the dashboard has ended; restarting it", reason=reason)
        await asyncio.sleep(_RESTART_DELAY_S)
