"""TLS between client and node: bad credentials are refused with one sentence that says what to fix."""

from __future__ import annotations

import asyncio
import shutil
import socket
import ssl
import struct
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from keelfs.base.errors import ClientError
from keelfs.client.session import meta_stream
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.session.timeouts import Timeouts
from keelfs.client.session.tls import TLS_ADVICE, ClientTlsFiles, ConnectionSecurity
from keelfs.client.volume_url import VolumeUrl
from keelfs.protocol.client_stream import names_a_node
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.framing import MAGIC, framed
from keelfs.tls.certificates import make_ca, make_client, make_node, renew
from tests.kit.logs import capture_logs
from tests.kit.waiting import until
from tests.unit.client.fake_meta_service import FakeMeta

QUICK = Timeouts(attach_s=5.0, close_s=0.5)


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Certificates of two clusters, in ours/ and theirs/. Each has a CA, the node n1 and the client c1."""
    base = tmp_path_factory.mktemp("certificates")
    for cluster in ("ours", "theirs"):
        directory = base / cluster
        directory.mkdir()
        make_ca(directory)
        make_node(directory, "n1", ["127.0.0.1", "localhost"])
        make_client(directory, "c1")
    return base


def server_context(directory: Path, identity: str = "n1", trust: Path | None = None) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / f"{identity}.crt", directory / f"{identity}.key")
    context.load_verify_locations((trust or directory) / "ca.crt")
    context.verify_mode = ssl.CERT_REQUIRED
    return context


def access(directory: Path, identity: str = "c1") -> ConnectionSecurity:
    return ConnectionSecurity(
        ClientTlsFiles(directory / "ca.crt", directory / f"{identity}.crt", directory / f"{identity}.key").context()
    )


@asynccontextmanager
async def node(context: ssl.SSLContext | None) -> AsyncIterator[VolumeUrl]:
    service = FakeMeta(tls=context)
    await service.start()
    try:
        yield VolumeUrl.parse(f"keel://{service.address}/data")
    finally:
        await service.stop()


async def refusal(url: VolumeUrl, security: ConnectionSecurity) -> ClientError:
    with pytest.raises(ClientError) as refused:
        await MetaClient.connect(url, "test", access=security, timeouts=QUICK)
    assert "\n" not in str(refused.value)
    return refused.value


async def test_a_session_works_over_mutual_tls(certificates: Path) -> None:
    ours = certificates / "ours"
    async with node(server_context(ours)) as url:
        client = await MetaClient.connect(url, "test", access=access(ours), timeouts=QUICK)
        big = pb.Request(setxattr=pb.SetXattr(ino=3, name=b"n", value=bytes(3 << 20)))
        await client.change(big)
        await client.close()


async def test_a_node_certificate_of_another_cluster_is_rejected(certificates: Path) -> None:
    async with node(server_context(certificates / "theirs")) as url:
        error = await refusal(url, access(certificates / "ours"))
    assert error.exit_code == 12
    assert "not signed by the CA in --tls-ca" in str(error)


async def test_a_client_certificate_of_another_cluster_is_rejected(certificates: Path) -> None:
    ours, theirs = certificates / "ours", certificates / "theirs"
    files = ClientTlsFiles(ours / "ca.crt", theirs / "c1.crt", theirs / "c1.key")
    async with node(server_context(ours)) as url:
        error = await refusal(url, ConnectionSecurity(files.context()))
    assert error.exit_code == 12
    assert "--tls-cert" in str(error)


async def test_a_client_without_a_certificate_is_rejected(certificates: Path) -> None:
    ours = certificates / "ours"
    async with node(server_context(ours)) as url:
        error = await refusal(url, ConnectionSecurity(ClientTlsFiles(ours / "ca.crt").context()))
    assert error.exit_code == 12
    assert "--tls-cert" in str(error)


async def test_a_server_that_presents_a_client_certificate_is_rejected(certificates: Path) -> None:
    """The certificate is signed by the cluster's CA, but names no node."""
    ours = certificates / "ours"
    context = server_context(ours)
    context.load_cert_chain(ours / "c1.crt", ours / "c1.key")
    async with node(context) as url:
        error = await refusal(url, access(ours))
    assert error.exit_code == 12


def test_only_a_node_uri_in_a_certificate_identifies_a_node() -> None:
    def names(*names: tuple[str, str]) -> dict[str, object]:
        return {"subjectAltName": names}

    assert names_a_node(names(("IP Address", "127.0.0.1"), ("URI", "keelfs:node:n1")))
    for other in (
        names(("URI", "keelfs:client:n1")),
        names(("DNS", "keelfs:node:n1")),
        names(("URI", "https://keelfs:node:n1")),
        names(),
        {},
        None,
    ):
        assert not names_a_node(other)


@pytest.mark.full
async def test_connecting_with_tls_to_a_plaintext_port_fails(certificates: Path) -> None:
    async with node(None) as url:
        error = await refusal(url, access(certificates / "ours"))
    assert error.exit_code == 11


async def test_connecting_in_plaintext_to_a_tls_port_suggests_tls(certificates: Path) -> None:
    async with node(server_context(certificates / "ours")) as url:
        error = await refusal(url, ConnectionSecurity())
    assert error.exit_code == 11
    assert "TLS" in str(error)


@pytest.mark.parametrize("linger_s", [None, 0], ids=["closed", "reset"])
async def test_a_plaintext_connection_closed_without_a_reply_suggests_tls(linger_s: int | None) -> None:
    """A server that expects TLS behaves like this. If it closes the connection with unread data, the client sees a reset."""

    class Server(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            assert isinstance(transport, asyncio.Transport)
            if linger_s is not None:
                transport.get_extra_info("socket").setsockopt(
                    socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, linger_s)
                )
            self.transport = transport

        def data_received(self, data: bytes) -> None:
            self.transport.abort()

    server = await asyncio.get_running_loop().create_server(Server, "127.0.0.1", 0)
    async with server:
        port = server.sockets[0].getsockname()[1]
        error = await refusal(VolumeUrl.parse(f"keel://127.0.0.1:{port}/data"), ConnectionSecurity())
    assert error.exit_code == 11
    assert TLS_ADVICE in str(error)


def test_unreadable_or_mismatched_tls_files_are_rejected(certificates: Path, tmp_path: Path) -> None:
    ours, theirs = certificates / "ours", certificates / "theirs"
    junk = tmp_path / "junk.pem"
    junk.write_text("hello")
    cases = [
        (ClientTlsFiles(tmp_path / "absent"), "cannot be read"),
        (ClientTlsFiles(tmp_path), "cannot be read"),
        (ClientTlsFiles(junk), "holds no certificate"),
        (ClientTlsFiles(ours / "ca.crt", ours / "c1.crt", theirs / "c1.key"), "cannot be used together"),
        (ClientTlsFiles(ours / "ca.crt", junk, ours / "c1.key"), "cannot be used together"),
        (ClientTlsFiles(ours / "ca.crt", ours / "c1.crt", junk), "cannot be used together"),
    ]
    for files, message in cases:
        with pytest.raises(ClientError, match=message) as refused:
            files.context()
        assert refused.value.exit_code == 2


def test_incomplete_tls_options_are_rejected() -> None:
    assert ClientTlsFiles.from_options("", "", "") is None
    for ca, cert, key in (("", "c", "k"), ("a", "c", ""), ("a", "", "k")):
        with pytest.raises(ClientError, match="--tls"):
            ClientTlsFiles.from_options(ca, cert, key)


async def test_a_mount_logs_a_certificate_error_once_and_reconnects_with_new_files(certificates: Path, tmp_path: Path) -> None:
    """The server stops accepting the old certificate, as after a change of the CA."""
    theirs = certificates / "theirs"
    for name in ("ca.crt", "c1.crt", "c1.key"):
        shutil.copy(certificates / "ours" / name, tmp_path / name)
    service = FakeMeta(tls=server_context(certificates / "ours"))
    await service.start()
    with capture_logs() as logs:
        client = await MetaClient.connect(
            VolumeUrl.parse(f"keel://{service.address}/data"), "test", access=access(tmp_path), timeouts=QUICK
        )
        await service.stop()
        service._tls = server_context(theirs)
        await service.start()
        await until(lambda: [line for line in logs if "cannot reach the metadata servers" in line["event"]], "a complaint")
        assert not client.connected
        (tmp_path / "c1.crt").write_text("half a cert")
        for name in ("ca.crt", "c1.key", "c1.crt"):
            shutil.copy(theirs / name, tmp_path / name)
        await until(lambda: client.connected, "the connection")
        await client.close()
        await service.stop()
    complaints = [line for line in logs if "cannot reach the metadata servers" in line["event"]]
    assert len(complaints) == 1
    assert "not signed by the CA in --tls-ca" in complaints[0]["why"]


def test_the_expiry_message_names_the_expired_certificate_file(tmp_path: Path) -> None:
    long_ago = time.time() - 50 * 86400
    make_ca(tmp_path, clock=lambda: long_ago)
    make_client(tmp_path, "c1", days=10, clock=lambda: long_ago)
    files = ClientTlsFiles(tmp_path / "ca.crt", tmp_path / "c1.crt", tmp_path / "c1.key")
    assert files.expired().startswith(f"{files.cert} (this client's certificate) expired on ")
    assert files.expired().endswith("keelfs cluster certs renew")
    renew(tmp_path / "c1.crt")
    assert files.expired() == ""


@pytest.mark.parametrize(("cuts", "after_s"), [(1, 0.0), (3, 5.0)])
async def test_a_connection_dropped_by_an_overloaded_node_is_not_a_certificate_error(
    certificates: Path, monkeypatch: pytest.MonkeyPatch, cuts: int, after_s: float
) -> None:
    """An overloaded node may drop one connection immediately, and any number of connections after they have waited."""
    connections: list[asyncio.StreamWriter] = []
    monkeypatch.setattr(meta_stream, "lease_time", lambda: len(connections) * after_s)

    async def cut_the_first(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1)
        if len(connections) >= cuts:
            writer.write(MAGIC + framed(pb.ServerFrame(end=pb.End(reason="no-volume")).SerializeToString()))
        connections.append(writer)
        writer.close()

    async with await asyncio.start_server(cut_the_first, "127.0.0.1", 0, ssl=server_context(certificates / "ours")) as server:
        url = VolumeUrl.parse(f"keel://127.0.0.1:{server.sockets[0].getsockname()[1]}/data")
        assert "no-volume" in str(await refusal(url, access(certificates / "ours")))


async def test_a_late_attach_on_a_dropped_connection_is_not_treated_as_a_takeover(certificates: Path) -> None:
    """The node still processes an attach after it has dropped the connection, which replaces the client's next stream."""
    service = FakeMeta(tls=server_context(certificates / "ours"))
    service.refuse_attach = lambda attach: service.connections[0].cut() if len(service.connections) == 1 else None
    await service.start()
    try:
        url = VolumeUrl.parse(f"keel://{service.address}/data")
        client = await MetaClient.connect(url, "test", access=access(certificates / "ours"), timeouts=QUICK)
        await until(lambda: client.connected)
        assert len(service.connections) == 2
        service.live.end(pb.End.ABORTED, "replaced")
        await client.read(pb.Request(getattr=pb.GetAttr(ino=client.root)))
        assert client.connector.reconnects == 1
        await client.close()
    finally:
        await service.stop()


async def test_a_reset_after_the_handshake_is_reported_as_a_rejected_certificate(certificates: Path) -> None:
    async def reset(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1)
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        writer.transport.abort()

    async with await asyncio.start_server(reset, "127.0.0.1", 0, ssl=server_context(certificates / "ours")) as server:
        url = VolumeUrl.parse(f"keel://127.0.0.1:{server.sockets[0].getsockname()[1]}/data")
        assert "does not accept this client's certificate" in str(await refusal(url, access(certificates / "ours")))
