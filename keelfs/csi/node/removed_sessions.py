"""Ends the sessions of a mount that the plugin has removed, so that no pod waits for its locks and claims.

The mount pod records its sessions in the state directory (client/session/session_files.py). A hostile pod gains nothing by
forging these files: the plugin uses only the token that the pod had itself.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from typing import TYPE_CHECKING, Final

from keelfs.base.errors import ClientError
from keelfs.base.log import get_logger
from keelfs.base.process_ids import is_announcer_running
from keelfs.base.tasks import BackgroundTasks
from keelfs.client.session.detach import end_abandoned
from keelfs.client.session.session_files import SessionFile, opened_files

if TYPE_CHECKING:
    from pathlib import Path

    from keelfs.csi.node.credentials import Credentials
    from keelfs.csi.node.host import Host
    from keelfs.csi.node.record import NodeMountRecord

_EXIT_S: Final = 30.0  # how long the process of a deleted pod may take to exit
_POLL_S: Final = 0.1

_log = get_logger(__name__)
_running = BackgroundTasks()  # they outlast their mounts


def end_sessions(state_dir: Path, host: Host, record: NodeMountRecord, credentials: Credentials) -> None:
    """End a mount's sessions in the background, each when its process has exited.

    Call this once no pod can continue the mount. The directory may be removed right afterwards.
    """
    for _, fd, file in opened_files(state_dir):
        with contextlib.suppress(OSError):
            _running.start(_end(os.dup(fd), file, host, record, credentials))


async def _end(fd: int, file: SessionFile, host: Host, record: NodeMountRecord, credentials: Credentials) -> None:
    deadline_s = time.monotonic() + _EXIT_S
    try:
        while is_announcer_running(fd):  # it may still be storing data
            if time.monotonic() > deadline_s:
                return
            await asyncio.sleep(_POLL_S)
        with credentials.access(host, record) as access:
            await end_abandoned(file, credentials.secret.url(record.volume, record.path).addresses, access)
    except (ClientError, OSError) as error:
        _log.warning("cannot end the session of a removed mount, so it has to expire", session=file.session, why=str(error))
    finally:
        os.close(fd)
