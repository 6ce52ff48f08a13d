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
from keelfs.protocol.grpc_errors import trailers_of
from keelfs.protos import meta_service_pb2 as api
from keelfs.protos.meta_service_pb2_grpc import MetaStub

_OUTCOME_UNKNOWN: Final = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED)
_UNKNOWN_NUMBERS: Final = [code.value[0] for code in _OUTCOME_UNKNOWN]
#: The field of a batch's requests for each method.
_KINDS: Final = {name.title().replace("_", ""): name for name in api.AnyRequest.DESCRIPTOR.fields_by_name}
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
        return self._send(method, self._request(method, fields), time.monotonic() + _TIMEOUT_S)

    def batch(self, calls: Sequence[tuple[str, dict[str, Any]]]) -> list[Any]:
        """Make the calls, each a method and its fields, in a batch. Returns a response or an OSError for each. Raises OSError.

        The requests without an outcome are sent again in a smaller batch.
        """
        waiting = {position: api.AnyRequest(**{_KINDS[call[0]]: self._request(*call)}) for position, call in enumerate(calls)}
        outcomes: list[Any] = [None] * len(calls)
        deadline_s = time.monotonic() + _TIMEOUT_S
        while True:
            reply = self._send("Batch", api.BatchRequest(volume=self._volume, requests=[*waiting.values()]), deadline_s)
            for position, response in zip([*waiting], reply.responses, strict=True):
                if response.error.code not in _UNKNOWN_NUMBERS or time.monotonic() > deadline_s:
                    kind = waiting.pop(position).WhichOneof("call") or ""
                    error = OSError(response.error.error_number, f"{kind}: {response.error.message}")
                    outcomes[position] = error if response.HasField("error") else getattr(response, kind)
            if not waiting:
                return outcomes
            time.sleep(_PAUSE_S)

    def _request(self, method: str, fields: dict[str, Any]) -> Any:
        request = getattr(api, f"{method}Request")(volume=self._volume, **fields)
        if hasattr(request, "request_id") and not request.request_id:
            request.request_id = str(uuid.uuid4())
        return request

    def _send(self, method: str, request: Any, deadline_s: float) -> Any:
        failures = 0
        while True:
            # A blocking channel handles its socket only while some call waits. If all calls failed at once, the channels would
            # never finish reconnecting. So once every node has failed, the attempts wait for a connection.
            have_all_failed = failures >= len(self._channels)
            try:
                return getattr(next(self._stubs), method)(request, timeout=_ATTEMPT_S, wait_for_ready=have_all_failed)
            except grpc.RpcError as error:
                if error.code() not in _OUTCOME_UNKNOWN or time.monotonic() > deadline_s:
                    number = int(trailers_of(error).get("keelfs-errno", errno.EIO))
                    raise OSError(number, f"{method}: {error.code().name}: {error.details()}") from error
            failures += 1
            time.sleep(_PAUSE_S)
