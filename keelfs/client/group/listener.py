"""The listening port of a cache group's member. It accepts and authenticates connections, and passes their requests to the
Responder (answers.py).

Unauthenticated connections (*strangers*) and members have separate limits. At a limit, the least recently used connection is
closed.
"""

from __future__ import annotations

import asyncio
import math
import socket
from collections.abc import Sequence
from typing import Any, Final

from keelfs.base import descriptor_limit, dialing
from keelfs.base.addresses import is_wildcard
from keelfs.base.clock import Alarm
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.resolver import resolver
from keelfs.base.tasks import BackgroundTasks
from keelfs.base.workers import Workers
from keelfs.client.group import handshake, protocol
from keelfs.client.group.answers import Responder
from keelfs.client.group.channel import MemberChannel, MemberFailed
from keelfs.client.group.membership import GroupMembership
from keelfs.client.group.settings import GroupSettings
from keelfs.client.volume_url import Address

_STRANGERS_MAX: Final = 1024
_CONNECTIONS_MAX: Final = 8192
_IDLE_S: Final = 600.0
_ACCEPT_PAUSE_S: Final = 0.1


async def open_port(listen: Address | None, servers: Sequence[Address]) -> tuple[socket.socket, str]:
    """Return a listening socket, and the IP address at which other members reach it. Raises ClientError."""
    try:
        ip, port = (
            (await _route_to(servers), 0) if listen is None else ((await dialing.listening_ips(listen.host))[0], listen.port)
        )
        host = await _route_to(servers) if is_wildcard(ip) else ip
        return socket.create_server(
            dialing.socket_address(ip, port), family=dialing.family_of(ip), backlog=_STRANGERS_MAX
        ), host
    except OSError as error:
        problem = f"cannot listen for the cache group{f' on {listen}' if listen else ''}: {error.strerror}"
        raise ClientError(f"{problem}; choose another address with --group-listen", exit_code=ExitCode.USAGE) from error


async def _route_to(servers: Sequence[Address]) -> str:
    """Return this machine's source address for the first server to which it has a route. Sends nothing. Raises OSError."""
    for server in servers:
        try:
            ips = await resolver.resolve_async(server.host)
        except OSError as error:
            failure, ips = error, ()
        for ip in ips:
            try:
                with socket.socket(dialing.family_of(ip), socket.SOCK_DGRAM) as probe:
                    probe.connect(dialing.socket_address(ip, server.port))
                    return str(probe.getsockname()[0])
            except OSError as error:
                failure = error
    raise failure


class MemberListener:
    """Accepts and serves connections on `sock`, which it owns and closes."""

    def __init__(
        self, sock: socket.socket, membership: GroupMembership, settings: GroupSettings, answers: Responder, threads: Workers
    ) -> None:
        self._threads = threads
        self._sock = sock
        self._membership = membership
        self._settings = settings
        self._answers = answers
        self._loop = asyncio.get_running_loop()
        descriptors = descriptor_limit.raise_limit()
        self._strangers_max = min(_STRANGERS_MAX, descriptors // 8)
        self._members_max = min(_CONNECTIONS_MAX, descriptors // 4)
        self._strangers: dict[asyncio.Task[Any], None] = {}
        self._members: dict[asyncio.Task[Any], None] = {}  # least recently used first
        self._tasks = BackgroundTasks()
        self._pause = Alarm(self._listen)
        sock.setblocking(False)
        self._listen()

    async def close(self) -> None:
        self._pause.close()
        self._loop.remove_reader(self._sock.fileno())
        self._sock.close()
        # Let new tasks start first. A task that is cancelled before it starts would not close its connection.
        await asyncio.sleep(0)
        await self._tasks.close()

    def _listen(self) -> None:
        self._loop.add_reader(self._sock.fileno(), self._accept)

    def _accept(self) -> None:
        """Accept a batch of connections.

        On a busy member, each iteration of the event loop is slow. With one accept per iteration, the last connection of a
        burst would time out. The batch is limited, so that each connection has several iterations for its handshake before
        newer ones displace it.
        """
        for _ in range(max(self._strangers_max // 8, 1)):
            try:
                sock, _ = self._sock.accept()
            except BlockingIOError:
                return
            except ConnectionError:
                continue
            except OSError:  # out of file descriptors, so pause accepting
                self._loop.remove_reader(self._sock.fileno())
                self._pause.set(_ACCEPT_PAUSE_S)
                return
            self._tasks.start(self._serve(MemberChannel(sock, self._threads, self._settings.silence_s)))

    async def _serve(self, channel: MemberChannel) -> None:
        task = asyncio.current_task()  # noqa: TID251  # always runs in a task
        assert task is not None
        try:
            _mark_used(self._strangers, task, self._strangers_max)
            channel.until_s = self._loop.time() + 2 * self._settings.silence_s
            key = (await handshake.admit(channel, self._membership, is_encrypted=self._settings.is_encrypted)).key
            self._strangers.pop(task, None)
            while True:
                _mark_used(self._members, task, self._members_max)
                channel.until_s = math.inf
                request = protocol.decode(await channel.receive(protocol.REQUEST.size, protocol.REQUEST.size, _IDLE_S))
                if key not in self._membership.members:
                    return
                channel.until_s = self._loop.time() + self._settings.deadline_s
                await self._answers.answer(channel, key, request)
        except MemberFailed:
            pass  # the requesting side handles failures
        finally:
            self._strangers.pop(task, None)
            self._members.pop(task, None)
            channel.close()


def _mark_used(tasks: dict[asyncio.Task[Any], None], task: asyncio.Task[Any], limit: int) -> None:
    """Mark the task of a connection as most recently used. Above the limit, cancel the least recently used task.

    Shutting down its socket would not be enough, because the task may be waiting for something else.
    """
    tasks.pop(task, None)
    tasks[task] = None
    if len(tasks) > limit:
        oldest = next(iter(tasks))
        del tasks[oldest]
        oldest.cancel()
