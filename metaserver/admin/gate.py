"""Authorizes every call of the admin port by the table in call_rules.py, and ends streams whose grant is gone.

The gate uses this node's own state, so status works without a majority. Before it refuses a call, it lets the state catch up.
The port itself closes connections whose certificate has expired.

A dashboard sends its visitor's login and address with each call. The call then runs under the visitor's grants and name.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import inspect
from collections import Counter
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from functools import partial
from typing import Any, Final

import grpc

from keelfs.base.counts import adjust
from keelfs.base.log import get_logger
from keelfs.base.tasks import BackgroundTasks
from keelfs.core import reads
from keelfs.core.access.grant import Grant, Role
from keelfs.core.cluster import moves
from keelfs.core.cluster.catalog import FIRST
from keelfs.core.errors import CorruptState, FsError
from keelfs.metaserver.access.caller import RemoteCaller
from keelfs.metaserver.access.policy import Denied, DeniedToken
from keelfs.metaserver.admin import relay
from keelfs.metaserver.admin.base_service import AdminPortService, abort
from keelfs.metaserver.admin.call import AdminConnection, Call
from keelfs.metaserver.admin.call_rules import LONG_READS, OF_CATALOG, RULES, VISITS, authorize, authorize_visit, volume_named
from keelfs.metaserver.admin.tenant import Tenant
from keelfs.metaserver.errors import AdminError
from keelfs.metaserver.groups import referrals
from keelfs.metaserver.leader.leadership import Leadership
from keelfs.metaserver.resources import ServerResources
from keelfs.protos import decoding
from keelfs.protos.referral import RELAY
from keelfs.protos.visitor import ADDRESS_KEY, LOGIN_KEY
from keelfs.raft.errors import ReplicationError

_log = get_logger(__name__)

REVIEW_S: Final = 1.0
#: A stream that must end says why with its next message. If it has none within this time, its connection is closed.
GRACE_S: Final = 3.0
CATCH_UP_S: Final = 2.0
#: Calls under way of one name that is neither an administrator nor a mirror.
CALLS_PER_NAME_MAX: Final = 16
_ADDRESS_MAX: Final = 64


class Gate(AdminPortService, grpc.aio.ServerInterceptor):
    """Authorizes admin calls. The admin port keeps `connections` up to date, by gRPC's name of the peer."""

    def __init__(self, resources: ServerResources, leadership: Leadership) -> None:
        super().__init__(resources, leadership)
        self.connections: Final[dict[str, AdminConnection]] = {}
        self._policy = resources.policy
        self._running: Counter[str] = Counter()  # by name
        self._reviews = BackgroundTasks()  # one for each streaming call

    async def intercept_service(self, continuation: Any, handler_call_details: Any) -> Any:
        handler = await continuation(handler_call_details)
        if handler is None:
            return None
        method = handler_call_details.method.rpartition(".")[2].replace("/", ".")
        kind = "_".join("stream" if one else "unary" for one in (handler.request_streaming, handler.response_streaming))
        inner = getattr(handler, kind)
        admitted = partial(self._admitted, method, streams=handler.response_streaming)

        async def answer(request: Any, context: Any) -> Any:
            async with admitted(request, context) as call:
                require_unmoved = self._watch_moves(method, request)
                reply = await inner(request, call)
                if method in LONG_READS:
                    require_unmoved()
                if RULES[method].shows and (downlinks := self._leadership.downlinks()) is not None:
                    await downlinks.applied()
                if call.role is Role.OPERATOR and (hide := RULES[method].hide) is not None:
                    hide(reply)
                return reply

        async def stream(request: Any, context: Any) -> None:
            async with admitted(request, context) as call, contextlib.aclosing(inner(request, call)) as pieces:
                require_unmoved = self._watch_moves(method, request) if handler.response_streaming else lambda: None
                async for piece in pieces:
                    if call.ended is not None:
                        raise call.ended
                    require_unmoved()
                    await context.write(piece)
                require_unmoved()

        handler = handler._replace(request_deserializer=decoding.deserializer(handler.request_deserializer))
        if not handler.request_streaming and (leader := self._relay_target(handler_call_details)):
            inner = partial(relay.replies, leader, self._resources.config.tls, handler_call_details)
            return grpc.unary_stream_rpc_method_handler(stream, handler.request_deserializer)  # the same on the wire as unary
        return handler._replace(**{kind: stream if inspect.isasyncgenfunction(inner) else answer})

    def _relay_target(self, details: Any) -> str:
        """The leader's admin address, if the caller has asked for a relay and another node leads; otherwise ""."""
        leader = self._leadership.leader if RELAY in (details.invocation_metadata or ()) else None
        return leader.admin if leader is not None and leader.name != self._resources.config.name else ""

    @contextlib.asynccontextmanager
    async def _admitted(self, method: str, request: Any, context: Any, *, streams: bool) -> AsyncIterator[Call]:
        """Authorize a call and run it in this context. Abort it if the gate or its handler refuses it."""
        connection = self.connections.get(context.peer())
        if connection is None:
            await abort(AdminError(errno.EAGAIN, "unavailable", "the connection is closed"), self, context)
        caller = connection.caller
        try:
            with contextlib.ExitStack() as ending:
                metadata = dict(context.invocation_metadata() or ())
                caller = relay.original_caller(self._policy, caller, metadata)
                if ADDRESS_KEY in metadata:
                    caller = self._visitor(caller, metadata[ADDRESS_KEY][:_ADDRESS_MAX], metadata.get(LOGIN_KEY, ""))
                    authorize_visit(method, caller)
                self._count(caller, ending)
                grants = await self._authorize(method, caller, request)
                self._refer(method, request, grants)
                call = Call(caller, grants, None, context.abort, context.write)
                call.require_grants = partial(self._require_grants, method, request, caller, grants)
                call.is_polling = caller.dashboard is not None and method in VISITS
                if call.role is Role.MOUNT:
                    call.tenant = Tenant(self._txn, caller.name, grants)
                if streams and not caller.insecure:
                    ending.callback(self._reviews.start(self._review(call, connection)).cancel)
                if RULES[method].logged:
                    _log.info("administrative call", call=method, identity=caller.identity, address=caller.address)
                yield call
        except Denied as refusal:
            self._policy.note_refusal(refusal.bearer if isinstance(refusal, DeniedToken) else caller, method, str(refusal))
            await abort(AdminError(errno.EACCES, "denied", str(refusal)), self, context)
        except AdminError as error:
            await abort(error, self, context)

    def _refer(self, method: str, request: object, grants: tuple[Grant, ...]) -> None:
        """Raise a referral if another Raft group has to answer. That needs no majority."""
        if method in OF_CATALOG and self._resources.config.group != FIRST and not getattr(request, "copied", False):
            raise referrals.for_call(self._resources, FIRST)
        volume = volume_named(method, request)
        is_told = self._leadership.opened_s is not None and referrals.may_know(grants, volume)
        if is_told and (home := referrals.other_home(self._resources, volume)):
            raise referrals.for_call(self._resources, home)

    def _watch_moves(self, method: str, request: object) -> Callable[[], None]:
        """A function that raises a referral if the call's volume has left since, so that the call may have missed keys."""
        name = volume_named(method, request)
        with contextlib.suppress(FsError, CorruptState):  # the call itself meets these, and reports them
            if name and referrals.has_groups(self._resources):
                volume = reads.volume_by_name(self._txn, name).id
                return partial(self._require_unmoved, volume, moves.find(self._txn, volume).moves)
        return lambda: None

    def _require_unmoved(self, volume: int, count: int) -> None:
        with contextlib.suppress(CorruptState):
            if (move := moves.find(self._txn, volume)).moves != count:
                raise referrals.for_call(self._resources, move.group)

    def _visitor(self, dashboard: RemoteCaller, address: str, login: str) -> RemoteCaller:
        """The visitor for whom the dashboard makes a call. Raises Denied, AdminError."""
        if dashboard.insecure:
            return replace(dashboard, address=address, dashboard=dashboard)
        self.require_ready()
        if not self._policy.may_host(dashboard):
            raise Denied(
                f"the dashboard runs as {dashboard.name}, which needs the role operator; add it with `keelfs grant add`"
            )
        from keelfs.metaserver.access import tokens  # slow to import, and a server without TLS does not need it

        visitor = self._policy.verified(tokens.verify_login, login, address)
        return replace(visitor, dashboard=dashboard)

    def is_trusted(self, caller: RemoteCaller) -> bool:
        """Whether the caller is an administrator or a mirror, which may have many and large calls."""
        return any(one.role in (Role.ADMIN, Role.MIRROR) for one in self._policy.grants(caller))

    def _count(self, caller: RemoteCaller, ending: contextlib.ExitStack) -> None:
        if self.is_trusted(caller):
            return
        if self._running[caller.name] >= CALLS_PER_NAME_MAX:
            message = f"{caller.name} has {CALLS_PER_NAME_MAX} calls under way at this node, which is the limit; try again"
            raise AdminError(errno.EAGAIN, "too-many-calls", message)
        self._running[caller.name] += 1
        ending.callback(adjust, self._running, caller.name, -1)

    async def _authorize(self, method: str, caller: RemoteCaller, request: object) -> tuple[Grant, ...]:
        """The grants under which a call runs. Raises Denied, or AdminError if this node cannot tell."""
        with contextlib.suppress(Denied):
            grants = authorize(method, caller.name, self._policy.grants(caller), request)
            # A tenant may have a new grant for another directory. Its calls about files need a majority anyway.
            if not (grants and grants[0].role is Role.MOUNT and Role.OPERATOR not in RULES[method].roles):
                return grants
        self.require_ready()
        try:
            async with asyncio.timeout(CATCH_UP_S):
                await self._resources.replicator.read_barrier()
        except (TimeoutError, ReplicationError) as error:
            message = f"this node cannot check the grants of {caller.name}, because no majority of the cluster answers"
            raise AdminError(errno.EAGAIN, "grants-unknown", message) from error
        return authorize(method, caller.name, self._policy.grants(caller), request)

    def _require_grants(self, method: str, request: object, caller: RemoteCaller, used: tuple[Grant, ...]) -> None:
        """Check that a caller still has the grants under which its call began. Raises Denied, AdminError."""
        if not set(used) <= set(grants := self._policy.grants(caller)):
            authorize(method, caller.name, grants, request)
            raise AdminError(errno.EAGAIN, "grant-changed", f"the grants of {caller.name} have changed; try again")

    async def _review(self, call: Call, connection: AdminConnection) -> None:
        """Watch the grants of a streaming call, and end the call when one of them is gone."""
        try:
            while True:  # grants also expire
                call.require_grants()
                await asyncio.sleep(REVIEW_S)
        except (Denied, AdminError) as refusal:
            call.ended = refusal
        # A follower's connection also carries the calls of others. Its own review closes that of the caller.
        if (call.caller.dashboard or call.caller).relay is None:
            await asyncio.sleep(GRACE_S)
            connection.close()
