"""Interprets the gRPC errors of admin calls."""

from __future__ import annotations

from typing import Any, Final

import grpc

UNRESOLVED: Final = "its host name is unknown"
#: The texts of a call that never had a connection.
_NOT_SENT: Final = ("failed to connect", UNRESOLVED)


def trailers_of(error: grpc.RpcError) -> dict[str, str]:
    metadata: Any = error.trailing_metadata() or ()
    return {key: str(value) for key, value in metadata}  # in older releases of grpcio, dict(metadata) fails


def is_unsent(error: grpc.RpcError) -> bool:
    """Return whether the call failed before it had a connection, and so had no effect."""
    return error.code() is grpc.StatusCode.UNAVAILABLE and any(text in (error.details() or "") for text in _NOT_SENT)


def is_interruption(error: grpc.RpcError) -> bool:
    """Return whether the node may have started the call before it lost its leadership, the volume or the connection."""
    was_sent = error.code() is grpc.StatusCode.UNAVAILABLE and not is_unsent(error)
    return was_sent and trailers_of(error).get("keelfs-reason") in ("not-leader", "moving", None)
