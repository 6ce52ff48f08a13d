"""A client suggests turning TLS off only if the server has none."""

from __future__ import annotations

import asyncio
import ssl
from pathlib import Path

import pytest

from keelfs.base.errors import ClientError
from keelfs.client.session import meta_stream
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.volume_url import Address, VolumeUrl
from keelfs.rpc.admin_client import AdminClient
from tests.kit.servers.granted import secured
from tests.kit.servers.stream_peer import Harness, serving


async def refusals(server: Harness, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return the errors of a client without TLS on another machine, at the client port and at the admin port."""
    with monkeypatch.context() as patch:
        patch.setattr(Address, "is_loopback", False)
        with pytest.raises(ClientError, match="only loopback") as session:
            await MetaClient.connect(VolumeUrl.parse(f"keel://{server.listen}/vol"), "test")
        with pytest.raises(ClientError, match="only loopback") as call:
            await asyncio.to_thread(AdminClient(server.admin).status)
    return [str(session.value), str(call.value)]


async def test_insecure_is_not_suggested_for_a_server_with_tls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with secured(tmp_path) as site:
        for text in await refusals(site.admin, monkeypatch):
            assert "give --tls-ca" in text
            assert "insecure" not in text


async def test_insecure_is_suggested_for_a_server_without_tls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("keelfs.client.session.tls._PROBE_S", 30)
    async with serving(tmp_path) as server:
        for text in await refusals(server, monkeypatch):
            assert "give --insecure" in text


def test_a_handshake_that_is_cut_off_is_not_taken_for_a_server_without_tls() -> None:
    incoming = ssl.MemoryBIO()
    connection = ssl.create_default_context().wrap_bio(incoming, ssl.MemoryBIO(), server_hostname="node")
    incoming.write_eof()
    with pytest.raises(ssl.SSLError) as failure:
        connection.do_handshake()
    assert "--tls-ca" not in str(meta_stream._tls_failure(failure.value))
