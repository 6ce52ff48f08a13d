"""Runs the requests of a batch concurrently, and keeps the response within the size that gRPC's clients accept by default.

A read starts only when the response has room for its largest possible result. So no result is computed and then thrown away,
and a batch of listings costs no more than one full response. Changes have small results, and never wait for room.
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, NoReturn

import grpc

from keelfs.base.log import get_logger
from keelfs.base.tasks import run_together
from keelfs.core.inode import acl
from keelfs.core.model import NAME_MAX, SYMLINK_MAX, XATTR_LIST_MAX, XATTR_VALUE_MAX, XATTRS_MAX
from keelfs.metaserver.errors import MetaserverError
from keelfs.metaserver.meta_api import arguments
from keelfs.protos import meta_service_pb2 as api

_log = get_logger(__name__)

RESPONSE_BYTES_MAX: Final = 4 << 20
#: The method for each field of `AnyRequest`.
METHODS: Final = {field.name: field.name.title().replace("_", "") for field in api.AnyRequest.DESCRIPTOR.fields}

_SMALL_BYTES: Final = 4096  # the room that each request has for attributes or an error
_MESSAGE_BYTES: Final = _SMALL_BYTES - 128  # leaves room for the other fields of an error
_TEXT_FACTOR: Final = 4  # a byte that is not UTF-8 becomes U+FFFD, and is also in the `raw_` twin
_ENTRY_BYTES: Final = _TEXT_FACTOR * NAME_MAX + 256  # a directory entry with its attributes
_FRAMING_BYTES: Final = 16  # the tags, lengths and numbers of an element of a list
_LARGE_BYTES: Final = {
    "read_link": _TEXT_FACTOR * SYMLINK_MAX,
    "get_xattr": XATTR_VALUE_MAX,
    "list_xattr": _TEXT_FACTOR * XATTR_LIST_MAX + _FRAMING_BYTES * XATTRS_MAX,
    "get_acl": _FRAMING_BYTES * acl.ENTRIES_MAX,
}
_RESPONSE_FULL: Final = api.AnyResponse(
    error=api.Error(
        code=grpc.StatusCode.UNAVAILABLE.value[0],
        message="the response to the batch has no room for this result; send the request again",
        error_number=errno.EAGAIN,
        reason="response-full",
    )
)
_UNEXPECTED: Final = api.AnyResponse(
    error=api.Error(
        code=grpc.StatusCode.UNKNOWN.value[0],
        message="the request has failed unexpectedly, and may have taken effect; see the server's log",
        error_number=errno.EIO,
        reason="failed",
    )
)


class RequestFailed(MetaserverError):
    """One request of a batch has failed. The others go on."""

    def __init__(self, error: api.Error) -> None:
        super().__init__(error.message)
        self.error = error


async def abort_request(code: grpc.StatusCode, message: str, trailers: Any) -> NoReturn:
    """Raise RequestFailed. In a batch, this takes the place of gRPC's `abort`, which would end the whole call."""
    details = dict(trailers)
    number, reason = int(details["keelfs-errno"]), details["keelfs-reason"]
    message = message.encode()[:_MESSAGE_BYTES].decode(errors="ignore")  # it may quote a whole path
    raise RequestFailed(api.Error(code=code.value[0], message=message, error_number=number, reason=reason))


async def run(
    requests: Sequence[api.AnyRequest], answer: Callable[[api.AnyRequest], Awaitable[api.AnyResponse]]
) -> api.BatchResponse:
    """Answer the requests with `answer`, which may raise RequestFailed. Cancelling this cancels all that have not finished."""
    responses = [_RESPONSE_FULL] * len(requests)

    async def respond(position: int) -> None:
        try:
            responses[position] = await answer(requests[position])
        except RequestFailed as failure:
            responses[position] = api.AnyResponse(error=failure.error)
        except Exception:
            _log.exception("a request of a batch has failed unexpectedly")
            responses[position] = _UNEXPECTED

    room_bytes = RESPONSE_BYTES_MAX - _SMALL_BYTES * len(requests)
    waiting = dict(enumerate(map(_large_bytes, requests)))
    while started := _fitting(waiting, room_bytes):
        await run_together(map(respond, started))
        for position in started:
            room_bytes -= min(waiting.pop(position), responses[position].ByteSize())
    return api.BatchResponse(responses=responses)


def _large_bytes(request: api.AnyRequest) -> int:
    """Return the most room that a request's result may need beyond _SMALL_BYTES."""
    kind = request.WhichOneof("call") or ""
    return arguments.page(request.read_dir).limit * _ENTRY_BYTES if kind == "read_dir" else _LARGE_BYTES.get(kind, 0)


def _fitting(needed_bytes: dict[int, int], room_bytes: int) -> list[int]:
    """Choose positions whose needs fit into the room together, earlier ones first."""
    positions = []
    for position, size in needed_bytes.items():
        if size <= room_bytes:
            positions.append(position)
            room_bytes -= size
    return positions
