"""Keeps one cluster client for each access key, and reloads the key file when it changes.

Each client uses its key's own identity, so the servers enforce the key's grant, and the gateway makes no access decisions.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import errno
import time
from typing import TYPE_CHECKING, Final, Protocol

from keelfs.base.errors import ClientError, FsError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.log import get_logger
from keelfs.base.tasks import BackgroundTasks
from keelfs.gateway.keys import read_keys

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator
    from pathlib import Path

    from keelfs.gateway.keys import AccessKey
    from keelfs.gateway.tree import Tree

    #: Connects with a key's identity. Closing the stack closes the connection. Raises ClientError.
    Connect = Callable[[AccessKey, contextlib.AsyncExitStack], Awaitable[Tree]]

log = get_logger(__name__)

REQUESTS_MAX: Final = 256  # concurrent requests per key
POLL_S: Final = 1.0
#: A client that has been disconnected for this long is replaced, even if it still tries. Its session has expired anyway.
CUT_OFF_S: Final = 120.0


class RefusedKey(ClientError):
    """The gateway itself refuses an access key. The key's holder may see the message."""


class Expiring(Protocol):
    def expire(self, now_s: float) -> None: ...


class KeyTenant[State: Expiring]:
    """The cluster connection of one access key. `State` is the type of the S3 or WebDAV state that is kept for the key."""

    def __init__(self, key: AccessKey, connect: Connect, state_of: Callable[[Tree], State]) -> None:
        self.key = key
        self.failure: ClientError | None = None  # the last connection error; there is no new attempt until it is cleared
        self._connect, self._state_of = connect, state_of
        self._connection: tuple[Tree, State] | None = None
        self._stack = contextlib.AsyncExitStack()
        self._connecting = asyncio.Lock()
        self._requests = 0
        self._disconnected_s = 0.0
        self._is_checked = self._is_closed = False

    @property
    def is_connected(self) -> bool:
        return self._connection is not None and self._connection[0].is_connected

    @contextlib.contextmanager
    def admitted(self) -> Iterator[None]:
        """Count a request while it runs. Raises FsError (EBUSY) if the key has too many."""
        if self._requests >= REQUESTS_MAX:
            raise FsError(errno.EBUSY, f"this access key has {REQUESTS_MAX} requests under way")
        self._requests += 1
        try:
            yield
        finally:
            self._requests -= 1

    async def connected(self) -> tuple[Tree, State]:
        """Return the key's tree and state, and connect first if necessary.

        Raises FsError: EACCES if the key or its identity is refused, and otherwise ENOTCONN. Only the log has the
        cluster's reasons.
        """
        await self._leave_if_moved()
        if self._connection is None:
            await self.connect()
        if self._connection is not None:
            return self._connection
        if isinstance(self.failure, RefusedKey):
            raise FsError(errno.EACCES, str(self.failure))
        if self.failure is not None and self.failure.exit_code == ExitCode.DENIED:
            raise FsError(errno.EACCES, "the cluster refuses the identity of this access key")
        raise FsError(errno.ENOTCONN, "the gateway cannot reach the directory of this access key; see its log")

    async def _leave_if_moved(self) -> None:
        """Close the connection if its directory has moved, because a key stands for a path. This checks once per tick."""
        if (connection := self._connection) is None or self._is_checked:
            return
        self._is_checked = True
        if await connection[0].has_moved():
            async with self._connecting:
                if self._connection is connection:
                    self._connection = None
                    await self._stack.aclose()

    async def connect(self) -> None:
        async with self._connecting:
            if self._connection is None and self.failure is None and not self._is_closed:
                try:
                    tree = await self._connect(self.key, self._stack)
                    self._connection = tree, self._state_of(tree)
                except ClientError as error:
                    log.warning("an access key cannot be used", key=self.key.name, why=str(error))
                    self.failure = error

    def tick(self, now_s: float) -> bool:
        """Expire old state and allow a new attempt to connect. Call this every POLL_S.

        Returns whether the tenant must be replaced, because its client has stopped or has long been disconnected. The new
        client attaches with the same identity, so the grant decides whether the key may use what is now at its path.
        """
        self.failure, self._is_checked = None, False
        if self._connection is None:
            return False
        tree, state = self._connection
        state.expire(now_s)
        self._disconnected_s = 0.0 if tree.is_connected else self._disconnected_s + POLL_S
        return tree.has_stopped or self._disconnected_s > CUT_OFF_S

    async def close(self) -> None:
        """Close the connection permanently. Requests in progress fail."""
        async with self._connecting:
            self._is_closed, self._connection = True, None
            await self._stack.aclose()


class Tenants[State: Expiring]:
    def __init__(self, path: Path, connect: Connect, state_of: Callable[[Tree], State]) -> None:
        """Read the file of access keys. Raises ClientError if it cannot be used."""
        self._path, self._connect, self._state_of = path, connect, state_of
        self._tenants: dict[str, KeyTenant[State]] = {}
        self._closing = BackgroundTasks()
        self._last_error = ""
        self._last_read = read_keys(path)
        self._apply_keys(self._last_read)

    def get(self, name: str) -> KeyTenant[State] | None:
        return self._tenants.get(name)

    def all(self) -> list[KeyTenant[State]]:
        return list(self._tenants.values())

    async def start(self) -> None:
        """Connect all keys. Raises ClientError if all of them fail, which indicates a general problem.

        A RefusedKey is none: it has reached its volume, its holder learns the reason, and a corrected file applies at once.
        """
        tenants = self.all()
        await asyncio.gather(*(tenant.connect() for tenant in tenants))
        failures = [tenant.failure for tenant in tenants if tenant.failure and not isinstance(tenant.failure, RefusedKey)]
        if failures and len(failures) == len(tenants):
            raise failures[0]

    async def run(self, clock: Callable[[], float] = time.monotonic) -> None:
        """Reload the key file and maintain the tenants periodically, until cancelled."""
        while True:
            await asyncio.sleep(POLL_S)
            try:
                await self._reload()
                self._last_error = ""
            except ClientError as error:
                if str(error) != self._last_error:
                    log.error("the gateway keeps its old access keys", why=str(error))
                self._last_error = str(error)
            for key in [tenant.key for tenant in self._tenants.values() if tenant.tick(clock())]:
                self._remove(key.name)
                self._tenants[key.name] = KeyTenant(key, self._connect, self._state_of)

    async def _reload(self) -> None:
        """Reread the key file, and apply it once two consecutive reads agree.

        A single read is not enough, because a file that is being written can be valid but incomplete.
        """
        before, self._last_read = self._last_read, await asyncio.to_thread(read_keys, self._path)
        if self._last_read == before:
            self._apply_keys(before)

    def _apply_keys(self, keys: dict[str, AccessKey]) -> None:
        """Add and remove tenants to match these keys.

        If only a key's secret has changed, its connection and uploads are kept.
        """
        for name, tenant in list(self._tenants.items()):
            if name in keys and dataclasses.replace(tenant.key, secret=keys[name].secret) == keys[name]:
                tenant.key = keys[name]
            else:
                self._remove(name)
        for name in keys.keys() - self._tenants.keys():
            self._tenants[name] = KeyTenant(keys[name], self._connect, self._state_of)

    def _remove(self, name: str) -> None:
        self._closing.start(self._tenants.pop(name).close())

    async def close(self) -> None:
        self._apply_keys({})
        await asyncio.gather(*self._closing)
