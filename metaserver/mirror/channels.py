"""Keeps gRPC channels to other nodes, and replaces them when the certificates or the addresses of a name change."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

import grpc

from keelfs.base.addresses import split_address
from keelfs.base.resolver import resolver
from keelfs.protocol.grpc_errors import UNRESOLVED, trailers_of

if TYPE_CHECKING:
    from keelfs.tls.contexts import PemBytes, TlsFiles


def certificates(tls: TlsFiles | None) -> PemBytes | None:
    """Return this node's certificates, or None without TLS. The same object is returned until they are renewed."""
    if tls is None:
        return None
    from keelfs.tls.contexts import contexts_of

    return contexts_of(tls).pem()


@dataclass(slots=True, eq=False)
class _Kept:
    channel: grpc.aio.Channel
    pem: PemBytes | None
    ips: tuple[str, ...]
    users: int = 0
    is_outdated: bool = False


class Channels:
    """One channel for each address. `open_channel` gets the address, the certificates and the IP addresses. Call `aclose`."""

    def __init__(
        self, tls: TlsFiles | None, open_channel: Callable[[str, PemBytes | None, tuple[str, ...]], grpc.aio.Channel]
    ) -> None:
        self._tls = tls
        self._open_channel = open_channel
        self._current: dict[str, _Kept] = {}
        self._replaced: set[_Kept] = set()  # these stay open until their calls have ended

    @contextlib.asynccontextmanager
    async def to(self, address: str) -> AsyncIterator[grpc.aio.Channel]:
        """Lend the channel to a node. Raises AioRpcError if its name cannot be resolved, as the calls on it do."""
        kept = await self._kept(address)
        kept.users += 1
        try:
            await self._close_unused()
            yield kept.channel
        except grpc.aio.AioRpcError as error:
            # The other addresses of a name may be other nodes, one of which may do better.
            is_stuck = error.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
            if is_stuck and len(kept.ips) > 1 and not kept.is_outdated and not trailers_of(error).get("keelfs-leader"):
                resolver.note_attempt(split_address(address)[0], kept.ips[0], has_failed=True)
                kept.is_outdated = True
            raise
        finally:
            kept.users -= 1

    async def _kept(self, address: str) -> _Kept:
        kept, pem = self._current.get(address), certificates(self._tls)
        if kept is not None and _fits(kept, pem) and kept.channel.get_state() is grpc.ChannelConnectivity.READY:
            return kept
        try:
            ips = await resolver.resolve_async(split_address(address)[0])
        except (OSError, ValueError) as error:
            empty = grpc.aio.Metadata()
            raise grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, empty, empty, f"{UNRESOLVED}: {error}") from None
        kept = self._current.get(address)  # another call may have replaced it meanwhile
        if kept is None or not _fits(kept, pem) or set(kept.ips) != set(ips):
            self._replaced.update(filter(None, [kept]))
            kept = self._current[address] = _Kept(self._open_channel(address, pem, ips), pem, ips)
        return kept

    async def _close_unused(self) -> None:
        while unused := next((kept for kept in self._replaced if not kept.users), None):
            self._replaced.remove(unused)
            await unused.channel.close()

    async def aclose(self) -> None:
        channels = [kept.channel for kept in (*self._replaced, *self._current.values())]
        self._current, self._replaced = {}, set()
        for channel in channels:
            with contextlib.suppress(grpc.aio.AioRpcError):
                await channel.close()


def _fits(kept: _Kept, pem: PemBytes | None) -> bool:
    return kept.pem is pem and not kept.is_outdated
