"""A metadata client that takes exclusive leases, and answers for the leased directories itself (router.py)."""

from __future__ import annotations

import asyncio
import errno
from typing import Any

from keelfs.base.errors import FsError
from keelfs.client.lease.router import Router
from keelfs.client.session.meta_api import DORMANT, RECONNECTED
from keelfs.client.session.meta_client import LOST, MetaClient
from keelfs.protos import meta_pb2 as pb


class LeasingClient(MetaClient):
    """Implements MetaApi, and held_directories.Link."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.router = Router(self)
        self._session.on_cancelled = self.router.journal.cancelled

    def read(self, request: pb.Request) -> asyncio.Future[pb.Response]:
        if self.terms.squash:
            self.terms.map_user(request, change=False)
        return self.router.read(request)

    def change(self, request: pb.Request) -> asyncio.Future[pb.Response]:
        if self.terms.squash:
            self.terms.map_user(request, change=True)
        return self.router.change(request)

    def settled(self, ino: int = 0) -> asyncio.Future[None] | None:
        return self.router.journal.settled(ino)

    def drained(self) -> asyncio.Future[None] | None:
        return self.router.journal.reached(self.router.journal.last)

    def is_leased(self, ino: int) -> bool:
        return ino in self.router.state.inodes

    def behind_bytes(self, ino: int) -> int:
        return self.router.behind_bytes(ino)

    def make_conditional(self, versions: dict[int, int]) -> None:
        """A file that was leased has a local version. The service has given its changes later ones."""
        super().make_conditional(
            {ino: version and max(version, self.router.state.version) for ino, version in versions.items()}
        )

    # held_directories.Link

    def forget_all(self) -> None:
        self.reconnect("the caches show changes that were set aside")
        self._reset(LOST)

    def is_open(self, ino: int) -> bool:
        return self._session.is_open(ino)

    # MetaClient

    def frame(self, frame: pb.ServerFrame) -> None:
        super().frame(frame)
        for notification in frame.notifications:
            self.router.held.notified(notification)

    def _attach(self) -> pb.Attach:
        attach = super()._attach()
        attach.leases = True
        return attach

    def _end_session(self, error: FsError, *, go_on: bool = False) -> None:
        super()._end_session(error, go_on=go_on)
        self.router.journal.abandon(FsError(errno.EIO, error.detail))

    def _reset(self, reason: str) -> None:
        if reason == DORMANT:
            self.router.journal.fail_locks(FsError(errno.EIO, "the session has expired"))
        self.router.held.reset(connected=reason == RECONNECTED)
        super()._reset(reason)
