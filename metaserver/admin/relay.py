"""Passes an admin call on to the leader, for a caller that reaches only this node.

The leader authorizes the call by the caller's own name and address. It takes a node's word for them, which gains the node
nothing: nodes are administrators. A call is relayed at most once, and its errors come back unchanged.
"""

from __future__ import annotations

import errno
from typing import TYPE_CHECKING, Any, Final

import grpc

from keelfs.metaserver.access.caller import RemoteCaller
from keelfs.metaserver.access.policy import Denied, Policy
from keelfs.metaserver.admin.base_service import not_leader
from keelfs.metaserver.errors import AdminError
from keelfs.metaserver.mirror.other_cluster import certificates, open_channel
from keelfs.protocol.grpc_errors import NOT_SENT, trailers_of
from keelfs.protos.visitor import ADDRESS_KEY, LOGIN_KEY

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Mapping

    from keelfs.metaserver.admin.call import Call
    from keelfs.tls.contexts import TlsFiles

CALLER_KEY: Final = "keelfs-caller"  # its address, a space and its identity
_OPTIONS: Final = (
    ("grpc.min_reconnect_backoff_ms", 2000),  # this limits how long connecting may take
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 10_000),
)


def original_caller(policy: Policy, connected: RemoteCaller, metadata: Mapping[str, str]) -> RemoteCaller:
    """The caller for whom a node has relayed the call, or else the connected one. Raises Denied."""
    if CALLER_KEY not in metadata:
        return connected
    if not policy.is_own_node(connected):
        raise Denied(f"{connected.name} is not a node of this cluster, so it cannot make calls for others")
    address, _, identity = metadata[CALLER_KEY].partition(" ")
    return RemoteCaller(identity, address, insecure=connected.insecure, relay=connected)


async def replies(leader: str, tls: TlsFiles | None, details: Any, request: Any, call: Call) -> AsyncGenerator[bytes, None]:
    """Make the call at the leader, and yield its serialized replies; a unary call has one. Raises AdminError."""
    caller = call.caller.dashboard or call.caller
    metadata = [(key, value) for key, value in details.invocation_metadata if key in (ADDRESS_KEY, LOGIN_KEY)]
    metadata.append((CALLER_KEY, f"{caller.address} {caller.identity}".strip()))
    try:
        async with open_channel(leader, certificates(tls), _OPTIONS) as channel:
            method: Any = channel.unary_stream(details.method)
            async for reply in method(request.SerializeToString(), metadata=metadata):
                yield reply
    except grpc.aio.AioRpcError as error:
        trailers, text = trailers_of(error), error.details() or ""
        if error.code() is not grpc.StatusCode.UNAVAILABLE or "keelfs-reason" in trailers:
            await call.abort(error.code(), text, tuple(trailers.items()))
        if NOT_SENT in text:
            raise not_leader(leader) from error
        why = f"the connection to the leader at {leader} broke, and the command may have taken effect"
        raise AdminError(errno.EAGAIN, "no-quorum", f"{why}; check before you repeat it") from error
