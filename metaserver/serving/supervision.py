"""Closes the sessions that have lost their grant, exceed a limit, have stalled a node, or detach."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Mapping, Sequence
from typing import Final

from keelfs.base.log import get_logger
from keelfs.base.paced import paced
from keelfs.base.tasks import BackgroundTasks
from keelfs.core.access import grant as grants
from keelfs.core.entry import AddGrant, Item, Result, RevokeGrant, RevokeToken
from keelfs.metaserver.limits.owners import owner_of
from keelfs.metaserver.replica.observers import Handlers
from keelfs.metaserver.resources import ServerResources
from keelfs.metaserver.serving.session_tables import SessionTables
from keelfs.metaserver.session import stalls
from keelfs.metaserver.session.endings import DETACHED, FAILED, FENCED
from keelfs.metaserver.session.permits import REVIEW_S
from keelfs.metaserver.session.sessions import LiveSession
from keelfs.metaserver.session.streams import Stream
from keelfs.protocol import wire
from keelfs.protos import admin_pb2
from keelfs.protos.meta_pb2 import End
from keelfs.raft.errors import ReplicationError

_log = get_logger(__name__)

REVIEWS_PER_TURN: Final = 1024  # this many reviews take about 30 ms


class Supervision:
    """Reviews and closes the sessions of one leadership or proxy. Call `end` when the node leaves that role."""

    def __init__(self, resources: ServerResources, tables: SessionTables) -> None:
        self._resources = resources
        self._tables = tables
        self._sessions = tables.sessions
        self._tasks = BackgroundTasks()  # each closes one session
        self.cluster_sessions = 0  # the number of sessions in the cluster, as of the last attach

    def end(self) -> None:
        self._tasks.cancel()

    # --- grants ---

    @property
    def handlers(self) -> Handlers:
        return dict.fromkeys((AddGrant, RevokeGrant, RevokeToken), self._on_grant_changed)

    def _on_grant_changed(self, item: Item, _: Result) -> None:
        """Apply a new or revoked grant, or a revoked token, before the caller gets the answer."""
        match item.op:
            case AddGrant(grant_json=text):
                self._resources.policy.suspended_grants.discard(grant := grants.decode(text))
                self.review_name(grant.name)
            case RevokeGrant(name=name):
                self.review_name(name)
            case RevokeToken(token=token):
                self._resources.policy.suspended_tokens.discard(token)
                self.review_token(token)

    def review_token(self, token_id: str) -> None:
        """Check the sessions that have authenticated with this token."""
        for session in self._tables.all_sessions():
            if session.permit is not None and session.permit.caller.token_id == token_id:
                self.review(session)

    def review_name(self, name: str) -> None:
        """Review the sessions that depend on the grants of the identity `name`."""
        for session in self._tables.all_sessions():
            if session.permit is None or session.permit.caller.depends_on(name):
                self.review(session)

    async def review_sessions(self) -> None:
        """Check all sessions against their grants periodically, until cancelled.

        All nodes together check about REVIEWS_PER_TURN sessions at a time, in rotation. A session whose permit has expired is
        checked without waiting for its turn. A proxy checks its own mounts, and ends their streams.
        """
        for turn in itertools.count():
            await asyncio.sleep(REVIEW_S)
            sessions = [*self._sessions.unproxied(), *(forwarded.session for forwarded in self._tables.forwarded.values())]
            turns = 1 + max(len(sessions), self.cluster_sessions) // REVIEWS_PER_TURN
            now_s = self._resources.policy.clock()
            due = sessions[turn % turns :: turns]
            if turns > 1:
                due += [session for session in sessions if session.permit is not None and session.permit.expires_s <= now_s]
            async for session in paced(due):
                self.review(session)

    def review(self, session: LiveSession) -> None:
        """End the session's stream if its grant has changed, and close the session if the grant is gone."""
        ending = self._tables.permits.review(session)
        if ending is None:
            return
        if session.stream is not None:
            session.stream.end(ending)
        if ending.code == End.PERMISSION_DENIED:
            self.fence(session.id, ending.detail)

    # --- closing sessions ---

    def fence(self, number: int, reason: str) -> None:
        """Close a session that has lost its grant or exceeds a limit, and refuse its requests from now on."""
        session = self._sessions.get(number)
        if session is None or session.fenced:
            return
        _log.error(
            "closing a session; its mount sets unsynced changes aside", session=number, client=session.client, why=reason
        )
        # Closing needs a log entry, which takes time and may fail. Without the flag, the client could resume the session
        # meanwhile, or wake it afterwards.
        session.fenced = True
        if session.stream is not None:
            session.stream.end(FENCED._replace(detail=f"{FENCED.detail}: {wire.printable(reason)}"))
        self._tasks.start(self._expire(session))

    def on_costly(self, items: Sequence[Item], costs: Mapping[int, float]) -> None:
        """Charge an entry's costly changes to their clients, and report those that have stalled this node.

        Unlike an interrupted request, such a change has taken effect, so its client may resend it to get the result.
        """
        self._tables.budgets.charge_costs(items, costs)
        for position, seconds in costs.items():
            if seconds >= stalls.APPLIED_S and (session := self._sessions.get(items[position].session)) is not None:
                self.stalled(session, type(items[position].op).__name__.lower(), seconds, 0)

    def stalled(self, session: LiveSession, operation: str, seconds: float, request: int) -> None:
        """Record a request that has stalled this node, and refuse its client.

        `request` is the request's ID if it was interrupted, and otherwise 0.
        """
        stall = admin_pb2.Stall(session=session.id, identity=session.identity, client=session.client, operation=operation)
        stall.node, stall.seconds, stall.request = self._resources.config.name, seconds, request
        if session.permit is not None:
            stall.place, stall.address = owner_of(session.permit.caller).place, session.permit.caller.address
        self._resources.stalls.note(stall, is_own=True)
        self.refuse_stalled(stall)

    def refuse_stalled(self, stall: admin_pb2.Stall) -> None:
        """End the offender's streams after a stall on any node, and expire the session that caused the stall."""
        for session in self._tables.all_sessions():
            if session.identity != stall.identity or session.stream is None or session.permit is None:
                continue
            if ending := self._resources.stalls.refusal(session.permit.caller, session.id, is_open=True):
                session.stream.end(ending)
        if (offender := self._sessions.get(stall.session)) is not None:
            self._tasks.start(self._expire(offender))

    async def _expire(self, session: LiveSession) -> None:
        with contextlib.suppress(ReplicationError):  # the session then expires after its time to live
            await self._sessions.close(session, expired=True)

    def detach(self, session: LiveSession, stream: Stream) -> None:
        """Close the session at the client's request."""
        self._tasks.start(self._detach(session, stream))

    async def _detach(self, session: LiveSession, stream: Stream) -> None:
        try:
            await self._sessions.close(session, expired=False)
            stream.end(DETACHED)
        except ReplicationError as error:
            stream.end(self._tables.streams.ending_of(error))
        except Exception as error:
            self._resources.on_fatal(error)
            stream.end(FAILED)
