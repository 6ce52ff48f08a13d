"""A blocking client of the public Meta service that retries as protos/meta_service.proto advises. The tests use it too."""

from __future__ import annotations

import errno
import itertools
import time
import uuid
from collections.abc import Sequence
from typing import Any, Final

import grpc

from keelfs.config.settings import settings
from keelfs.protos import meta_service_pb2 as api
from keelfs.protos.meta_service_pb2_grpc import MetaStub

_OUTCOME_UNKNOWN: Final = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED)
#: Shorter than many faults, so that the attempts of one change overlap.
_ATTEMPT_S: Final = 3.0
_TIMEOUT_S: Final = 180.0
_PAUSE_S: Final = 0.05
#: Do not share connections with other channels, and reconnect quickly after a fault.
_OPTIONS: Final = (("grpc.use_local_subchannel_pool", 1), ("grpc.max_reconnect_backoff_ms", 1000))


class GrpcClient:
    """Sends attempts to the gRPC addresses in round-robin order, with this user's certificate. It must be closed."""

    def __init__(self, addresses: Sequence[str], volume: str) -> None:
        tls = settings().tls_files(addresses)
        assert tls is not None
        credentials = grpc.ssl_channel_credentials(*tls.read())
        self._channels = [grpc.secure_channel(address, credentials, _OPTIONS) for address in addresses]
        self._stubs = itertools.cycle([MetaStub(channel) for channel in self._channels])
        self._volume = volume

    def close(self) -> None:
        for channel in self._channels:
            channel.close()

    def call(self, method: str, **fields: Any) -> Any:
        """Make a call, and return its response. A change gets a new request ID unless it has one. Raises OSError."""
        request = getattr(api, f"{method}Request")(volume=self._volume, **fields)
        if hasattr(request, "request_id") and not request.request_id:
            request.request_id = str(uuid.uuid4())
        deadline_s = time.monotonic() + _TIMEOUT_S
        while True:
            try:
                return getattr(next(self._stubs), method)(request, timeout=_ATTEMPT_S)
            except grpc.RpcError as error:
                if error.code() not in _OUTCOME_UNKNOWN or time.monotonic() > deadline_s:
                    trailers: Any = error.trailing_metadata()
                    number = int(dict(trailers).get("keelfs-errno", errno.EIO))
                    raise OSError(number, f"{method}: {error.code().name}: {error.details()}") from error
            time.sleep(_PAUSE_S)
