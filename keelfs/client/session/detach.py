"""Ends a session that has no stream: resumes it, and detaches. That needs the session's secret and grant, but no admin right.

A client does this if its own detach was not confirmed, and for the sessions of a dead mount (session_files.py).
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from keelfs.base.log import get_logger
from keelfs.base.retry import Backoff
from keelfs.client.session.dialer import Dialer, NotFound
from keelfs.client.session.meta_stream import StreamEnd, StreamEnded, classify_disconnect
from keelfs.client.session.placement import LEADER, Placement
from keelfs.client.session.redial import AFTER_LOSS
from keelfs.client.session.session_files import SessionFile
from keelfs.client.session.timeouts import Timeouts
from keelfs.client.session.tls import ConnectionSecurity
from keelfs.client.volume_url import Address
from keelfs.protocol.client_stream import ClientStream, Disconnected
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.framing import PROTOCOL

_log = get_logger(__name__)


class _EndWaiter:
    """Implements client_stream.Receiver, and ignores everything but the end of the stream."""

    def __init__(self) -> None:
        self.outcome: asyncio.Future[StreamEnded] = asyncio.get_running_loop().create_future()

    def frame(self, frame: pb.ServerFrame) -> None: ...

    def writable(self) -> None: ...

    def ended(self, ended: Disconnected) -> None:
        self.outcome.set_result(classify_disconnect(ended))


async def detach(
    dialer: Dialer, limit_s: float, answer_s: float, *, waits_for_start: bool = True, farewell: bytes = b""
) -> str:
    """Try for `limit_s` to end the dialer's session. Return why it may still be open, or "" if it is not.

    `answer_s` limits the wait for one node's confirmation. Without `waits_for_start`, give up if no node is running,
    or if a mirror has lost its source. `farewell` is a serialized ClientFrame that is merged into the detach.
    """
    backoff, reason = Backoff(AFTER_LOSS), f"the servers did not answer for {limit_s:g} s"
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(limit_s):  # noqa: TID251  # always runs in a task
            while True:
                await asyncio.sleep(backoff.next())
                try:
                    ended = await _send_detach((await dialer.search()).stream, answer_s, farewell)
                    if ended.confirms_detach:
                        return ""
                    if ended.reason == "source-away" and not waits_for_start:
                        return str(ended)
                    dialer.lost()
                except NotFound as failure:
                    if failure.verdict is not None and failure.verdict.end is StreamEnd.SESSION_OVER:
                        return ""
                    is_down = not any(ended.verdict or ended.pending or ended.reset for _, ended in failure.failures)
                    if failure.verdict is not None or (is_down and not waits_for_start):
                        return str(failure)
    return reason


async def _send_detach(stream: ClientStream, answer_s: float, farewell: bytes) -> StreamEnded:
    try:
        stream.start(waiter := _EndWaiter())
        stream.write(pb.ClientFrame(detach=True).SerializeToString() + farewell)
        await asyncio.wait([waiter.outcome], timeout=answer_s)
        return waiter.outcome.result() if waiter.outcome.done() else StreamEnded(StreamEnd.LOST, "no answer")
    finally:
        stream.abort()


async def end_abandoned(file: SessionFile, addresses: Sequence[Address], access: ConnectionSecurity) -> bool:
    """End the session of a dead mount, or log why that has failed. Returns whether it has ended.

    The addresses are the caller's, so that no file can direct its credentials to other servers.
    """
    attach = pb.Attach(protocol=PROTOCOL, volume=file.volume, subdir=bytes.fromhex(file.subdir), session=file.session)
    attach.secret, timeouts = bytes.fromhex(file.secret), Timeouts()
    # Otherwise the leader would take the session's leases as returned, and not as lost (invariant L13).
    attach.leases = attach.acknowledges = True
    dialer = Dialer(addresses, partial(copy.deepcopy, attach), replace(access, owns_note=False), timeouts, Placement(LEADER))
    dialer.process = 0  # after a reboot, this process would seem older than the dead one, and be refused
    if reason := await detach(dialer, timeouts.detach_s, timeouts.close_s):
        _log.warning("cannot end the session of a dead mount, so it has to expire", session=file.session, why=reason)
    else:
        _log.info("the session of a dead mount has ended", volume=file.volume, session=file.session)
    return not reason
