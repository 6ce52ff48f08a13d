"""A hostile client. It shares only the generated messages with our client library, and writes its own frames."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import ssl
from collections.abc import AsyncIterator
from typing import Any

from keelfs.protocol import wire
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.framing import PROTOCOL
from tests.kit.servers.granted import Site
from tests.kit.waiting import DEADLINE_S

#: The field of pb.Request for each type of message.
KINDS = {field.message_type.name: field.name for field in pb.Request.DESCRIPTOR.oneofs_by_name["op"].fields}


class Intruder:
    """One connection of the hostile client.

    `notes` has all notifications so far. `end` is the server's `End` message, or None while the stream is open.
    """

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        self.numbers = itertools.count(1)
        self.attached = pb.Attached()
        self.notes: list[pb.Notification] = []
        self.end: pb.End | None = None

    def send(self, **frame: Any) -> None:
        self.write(pb.ClientFrame(**frame).SerializeToString())

    def write(self, raw: bytes) -> None:
        self._writer.write(len(raw).to_bytes(4, "big") + raw)

    async def receive(self) -> pb.ServerFrame:
        async with asyncio.timeout(DEADLINE_S):
            size = int.from_bytes(await self._reader.readexactly(4), "big")
            frame = pb.ServerFrame.FromString(await self._reader.readexactly(size))
        self.notes += frame.notifications
        self.end = frame.end if frame.HasField("end") else None
        return frame

    async def ask(self, message: Any, **fields: Any) -> pb.Response:
        """Send one request and return its response. Raises EOFError if the stream closes first.

        A mkdir asks for a lease, as a mount's does.
        """
        kind, number = KINDS[message.DESCRIPTOR.name], next(self.numbers)
        request = pb.Request(**{"id": number, "seq": number * (kind in wire.CHANGES), kind: message} | fields)
        if kind == "mkdir" and not request.at_ns:
            request.mkdir.claims = True
        self.send(requests=[request.SerializeToString()])
        while self.end is None:
            for response in (await self.receive()).responses:
                if response.id == number:
                    return response
        raise EOFError(self.end)

    async def ended(self) -> pb.End:
        while self.end is None:
            await self.receive()
        return self.end

    @property
    def resume_fields(self) -> dict[str, Any]:
        """The fields of an Attach that resumes this session."""
        return {"session": self.attached.session, "secret": self.attached.secret}


@contextlib.asynccontextmanager
async def intrude(site: Site, name: str, **attach: Any) -> AsyncIterator[Intruder]:
    """Connect with a client's certificate, and try to attach."""
    host, _, port = site.client(name).listen.rpartition(":")
    context = ssl.create_default_context(cafile=site.certs / "ca.crt")
    context.load_cert_chain(site.certs / f"{name}.crt", site.certs / f"{name}.key")
    reader, writer = await asyncio.open_connection(host, port, ssl=context)
    try:
        intruder = Intruder(reader, writer)
        writer.write(b"KEELFS1\n")
        intruder.send(attach=pb.Attach(**{"volume": "vol", "protocol": PROTOCOL} | attach))
        await reader.readexactly(8)
        intruder.attached = (await intruder.receive()).attached
        yield intruder
    finally:
        writer.transport.abort()
