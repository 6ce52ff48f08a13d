"""What the handler of an admin call knows about its caller."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from keelfs.core.access.grant import Grant, Role
from keelfs.core.errors import FsError
from keelfs.metaserver.access.caller import RemoteCaller
from keelfs.metaserver.access.policy import Denied
from keelfs.metaserver.admin.tenant import Tenant
from keelfs.metaserver.errors import AdminError

#: How many directory entries a dashboard's polling call may read to find names or sizes.
POLLING_ENTRIES: Final = 20_000


@dataclass(slots=True)
class Call:
    """An authorized call. Handlers receive it in place of gRPC's context, whose `abort` and `write` it provides."""

    caller: RemoteCaller
    grants: tuple[Grant, ...]  # the grants under which the call runs
    tenant: Tenant | None  # set for mount grants; the handler must use it to confine the call
    abort: Callable[..., Awaitable[Any]]
    write: Callable[[Any], Awaitable[None]]
    is_polling: bool = False  # a dashboard page repeats the call, so it must be cheap and not disturb leaseholders
    #: Raises Denied or AdminError if one of `grants` is no longer valid. Handlers call it after each wait for leaseholders,
    #: because a grant may have been revoked during the wait.
    require_grants: Callable[[], None] = lambda: None
    _interruption: Denied | AdminError | None = None
    _scope: asyncio.Timeout | None = None  # set while the call may be cancelled

    @property
    def may_sign_tokens(self) -> bool:
        """Whether the caller could create a usable token. That needs the key of an administrator or of a mount grant."""
        has_key = self.caller.dashboard is None and not (self.tenant is not None and self.tenant.is_session)
        return has_key and self.role in (Role.ADMIN, Role.MOUNT)

    @contextlib.asynccontextmanager
    async def interruptible(self) -> AsyncIterator[None]:
        """Run a block that `interrupt` can end."""
        try:
            async with asyncio.timeout(None) as self._scope:
                yield
        except TimeoutError as error:
            if self._interruption is None:
                raise
            raise self._interruption from error
        finally:
            self._scope = None

    def interrupt(self, error: Denied | AdminError) -> None:
        """End the call with an error, at once or after the message that is being sent."""
        if self._interruption is None:
            self._interruption = error
            if self._scope is not None:
                self._scope.reschedule(0)

    async def send(self, reply: bytes) -> None:
        """Write a reply. This is not interrupted, because gRPC cannot reliably send a status after a cancelled write."""
        if self._interruption is None:
            scope, self._scope = self._scope, None
            await self.write(reply)
            self._scope = scope
        if self._interruption is not None:
            raise self._interruption

    @property
    def identity(self) -> str:
        return self.caller.identity

    @property
    def entries_max(self) -> int:
        """How many directory entries the call may read."""
        return POLLING_ENTRIES if self.is_polling else sys.maxsize

    @property
    def role(self) -> Role | None:
        return self.grants[0].role if self.grants else None

    def tops(self, volume: str) -> list[int]:
        """Return the inodes of the directories that a tenant is granted in a volume.

        Other callers get an empty list, which stands for the whole volume. Raises Denied, FsError.
        """
        if self.tenant is None:
            return []
        if not (scopes := self.tenant.scopes(volume)):
            raise FsError(errno.ENOENT, "the grant's directory does not exist")
        return [scope.subtree.top for scope in scopes]


class AdminConnection(NamedTuple):
    """A client's connection."""

    caller: RemoteCaller
    close: Callable[[], None]
    # Called when a call is authorized, and after each periodic recheck of its grants.
    on_authorized: Callable[[RemoteCaller], None]
    holding: Callable[[int], contextlib.AbstractContextManager[None]]  # counts a request of this size as unfinished
