"""Joins a cache group at the metadata service, and follows its list of members.

The list has the members' public keys, which is all that they need to authenticate each other. Without a leader, the last list
stays in use. A mount leaves the group if the scope of its grant changes, because its cache was filled under the old grant.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from keelfs.base.errors import FsError
from keelfs.base.log import get_logger
from keelfs.base.tasks import BackgroundTasks
from keelfs.client.group.placement import BlockPlacement, CacheMember
from keelfs.client.group.settings import GroupSettings
from keelfs.client.session.events import RECONNECTED
from keelfs.client.session.meta_client import MetaClient
from keelfs.protos import meta_pb2 as pb

_RETRY_S: Final = 10.0

_log = get_logger(__name__)


class GroupMembership:
    """Tracks the members of the group.

    `members` maps public keys to members, including this process. `key` is this process's public key; the private key never
    leaves memory.
    """

    def __init__(self, meta: MetaClient, settings: GroupSettings, seed: int) -> None:
        self._meta = meta
        self._name = settings.name
        self._scope = meta.terms.scope
        self._private = X25519PrivateKey.generate()
        self.key = self._private.public_key().public_bytes_raw()
        self._entry = pb.GroupMember(key=self.key, weight=settings.weight, seed=seed)
        self.members: dict[bytes, CacheMember] = {}
        self.placement = BlockPlacement(())
        self.refusal = ""  # why the service has refused the last attempt
        self.has_left = asyncio.Event()
        self._digest = 0
        self._changed = asyncio.Event()  # set and cleared at once, to wake the current waiters
        self._joining = BackgroundTasks()

    def join(self, host: str, port: int) -> None:
        """Join the group now, and again whenever the session reconnects."""
        self._entry.host, self._entry.port = host, port
        self._meta.events.group_changed.subscribe(self.apply_change)
        self._meta.events.reset.subscribe(self._reset)
        self.join_again()

    def leave(self) -> None:
        """Stop tracking the group. The service removes this member when its stream closes."""
        self._meta.events.group_changed.unsubscribe(self.apply_change)
        self._meta.events.reset.unsubscribe(self._reset)
        self._joining.cancel()
        self._set({})
        self.has_left.set()

    async def find(self, key: bytes, wait_s: float) -> CacheMember | None:
        """Return the member with this key, waiting up to `wait_s` for it to appear in the list. Return None if it does not."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(wait_s):  # noqa: TID251  # always runs in a task
                while key not in self.members and not self.refusal:
                    await self._changed.wait()
        return self.members.get(key)

    async def changed(self) -> None:
        """Wait until the list of members changes."""
        await self._changed.wait()

    def secret_with(self, member: CacheMember) -> bytes | None:
        """Return the X25519 secret shared with a member, or None if the member's key is invalid."""
        try:
            return self._private.exchange(X25519PublicKey.from_public_bytes(member.key))
        except ValueError:
            return None

    def _reset(self, reason: str) -> None:
        if reason == RECONNECTED:
            self.join_again()

    def join_again(self) -> None:
        """Join the group again on the session's new stream, or leave it if the grant has changed."""
        if self._meta.terms.scope != self._scope:
            _log.warning("the grant has changed, so this process leaves its cache group; start it again", group=self._name)
            self.leave()
            return
        self._joining.cancel()
        self._joining.start(self._retry())

    async def _retry(self) -> None:
        while True:
            try:
                await self._meta.read(
                    pb.Request(join_group=pb.JoinGroup(name=self._name, member=self._entry, known=self._digest))
                )
            except FsError as error:
                reason = error.detail
                if reason != self.refusal:
                    _log.warning("cannot join the cache group; reading from the store meanwhile", group=self._name, why=reason)
                self.refusal, self._digest = reason, 0
                self._set({})
                await asyncio.sleep(_RETRY_S)
            else:
                self.refusal = ""
                return

    def apply_change(self, raw: bytes) -> None:
        """Apply a GroupChange from the leader."""
        change = pb.GroupChange.FromString(raw)
        members = {} if change.whole else dict(self.members)
        for key in change.left:
            members.pop(key, None)
        members.update(
            {
                member.key: CacheMember(member.key, member.host, member.port, member.weight, member.seed)
                for member in change.joined
            }
        )
        self._digest = change.digest
        self._set(members)
        _log.info("the cache group has changed", group=self._name, members=len(members))

    def _set(self, members: dict[bytes, CacheMember]) -> None:
        self.members, self.placement = members, BlockPlacement(members.values())
        self._changed.set()
        self._changed.clear()
