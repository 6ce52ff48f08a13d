"""Nothing that arrives over the network makes a client suggest turning TLS off."""

from __future__ import annotations

import asyncio
import ssl

import pytest

from keelfs.base.errors import ClientError
from keelfs.client.session import meta_stream
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.volume_url import Address, VolumeUrl
from keelfs.rpc.admin_client import AdminClient


async def test_an_answer_in_plain_text_does_not_make_a_client_suggest_insecure(monkeypatch: pytest.MonkeyPatch) -> None:
    """A load balancer, a port for metrics or an attacker can send it for a cluster that has TLS."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(4096)
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1") as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        monkeypatch.setattr(Address, "is_loopback", False)
        with pytest.raises(ClientError, match="give --tls-ca") as session:
            await MetaClient.connect(VolumeUrl.parse(f"keel://{address}/vol"), "test")
        with pytest.raises(ClientError, match="give --tls-ca") as call:
            await asyncio.to_thread(AdminClient(address).status)
    assert "insecure" not in f"{session.value} {call.value}"


def test_a_handshake_that_is_cut_off_is_not_taken_for_a_server_without_tls() -> None:
    incoming = ssl.MemoryBIO()
    connection = ssl.create_default_context().wrap_bio(incoming, ssl.MemoryBIO(), server_hostname="node")
    incoming.write_eof()
    with pytest.raises(ssl.SSLError) as failure:
        connection.do_handshake()
    assert "--tls-ca" not in str(meta_stream._tls_failure(failure.value))
