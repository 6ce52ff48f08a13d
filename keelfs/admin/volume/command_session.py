"""The session in which a command works on files: its own, or one that a mount keeps for it."""

from __future__ import annotations

import asyncio
import os
import socket
from dataclasses import replace
from typing import TYPE_CHECKING

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.client.session.timeouts import Timeouts
from keelfs.client.volume_url import VolumeUrl
from keelfs.config.target import settings_for
from keelfs.protos import meta_pb2 as pb
from keelfs.rpc.mount_client import MountChannel, mount_for

if TYPE_CHECKING:
    from keelfs.client.session.meta_api import CommandSession
    from keelfs.client.session.meta_client import MetaClient


class _RelayedSession:
    """A CommandSession that is relayed through a mount. It briefly blocks the event loop, which is fine for a command."""

    def __init__(self, channel: MountChannel) -> None:
        self._channel = channel
        self.root, self.terms = channel.root, channel.terms

    async def read(self, request: pb.Request) -> pb.Response:
        number = self._channel.send(request)
        while True:
            await asyncio.sleep(0)  # Ctrl-C cancels here, and other requests get their turn
            if (reply := self._channel.poll(number)) is not None:
                return reply.response

    change = read

    async def close(self) -> None:
        self._channel.close()


async def attach(target: str, url: VolumeUrl, command: str, by: str = "") -> CommandSession:
    """Open a session at `url`, which the caller must close. `target` is the path or URL that the user gave; it selects the
    mount or the credentials. Raises ClientError."""
    if (mount := mount_for(target, takes_token=True)) is not None:
        return _RelayedSession(MountChannel(mount, url.subdir))
    return await attach_directly(target, url, command, by)


async def attach_directly(target: str, url: VolumeUrl, command: str, by: str = "") -> MetaClient:
    """Like `attach`, but never through a mount. The changelog shows the identity `by`, if any, in place of the machine."""
    from keelfs.client.session.meta_client import MetaClient  # slow to import

    machine = f"as {by}" if by else socket.gethostname()
    name = f"{machine}: keelfs {command} (process {os.getpid()})"
    access = settings_for(target).access(url.addresses)
    return await MetaClient.connect(url, name, access=access, timeouts=Timeouts(full_s=0.0, close_s=1.0))


async def attach_nearest(target: str, url: VolumeUrl, command: str, by: str = "") -> tuple[CommandSession, bytes]:
    """Attach at the deepest directory of the URL that still exists. Returns its path too."""
    while True:
        try:
            return await attach(target, url, command, by), url.subdir
        except ClientError as error:
            if error.exit_code != ExitCode.NO_VOLUME or not url.subdir:
                raise
            url = replace(url, subdir=url.subdir.rpartition(b"/")[0])
