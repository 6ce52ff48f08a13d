"""Interprets the gRPC errors of admin calls."""

from __future__ import annotations

from typing import Any, Final

import grpc

#: gRPC's text for a call that never had a connection.
NOT_SENT: Final = "failed to connect"


def trailers_of(error: grpc.RpcError) -> dict[str, str]:
    metadata: Any = error.trailing_metadata() or ()
    return {key: str(value) for key, value in metadata}  # in older releases of grpcio, dict(metadata) fails


def is_interruption(error: grpc.RpcError) -> bool:
    """Return whether the node may have started the call before it lost its leadership, the volume or the connection."""
    was_sent = error.code() is grpc.StatusCode.UNAVAILABLE and NOT_SENT not in (error.details() or "")
    return was_sent and trailers_of(error).get("keelfs-reason") in ("not-leader", "moving", None)
