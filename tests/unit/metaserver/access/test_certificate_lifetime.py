"""Certificate expiry: warnings in the last week, metrics, renewal, and the closing of connections."""

from __future__ import annotations

import asyncio
import shutil
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from keelfs.base.errors import FsError
from keelfs.client.session.certificate_watch import CertificateWatch
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.session.tls import ClientTlsFiles, ConnectionSecurity
from keelfs.client.session.token_source import TokenSource
from keelfs.client.volume_url import VolumeUrl
from keelfs.core.access.grant import Grant, Role
from keelfs.metaserver.access import tokens
from keelfs.metaserver.config import ServerError
from keelfs.metrics import catalog, endpoint
from keelfs.protocol.client_stream import Disconnected
from keelfs.protos import admin_pb2, meta_pb2
from keelfs.rpc.admin_client import AdminClient
from keelfs.tls.ca_rotation import add_ca, drop_ca, reissue
from keelfs.tls.certificate_expiry import REMIND_S
from keelfs.tls.certificates import load_certificates, make_ca, make_client, renew
from tests.kit.logs import capture_logs
from tests.kit.servers.granted import Site, secured
from tests.kit.servers.stream_peer import Peer
from tests.kit.waiting import until

Watched = tuple[MetaClient, CertificateWatch]


def files_of(site: Site, name: str) -> ClientTlsFiles:
    return ClientTlsFiles(site.certs / "ca.crt", site.certs / f"{name}.crt", site.certs / f"{name}.key")


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    """A secured server with a client ann, whose certificate expires in six days."""
    async with secured(tmp_path) as new_site:
        await new_site.admin.make_volume()
        make_client(new_site.certs, "ann", days=6)
        await new_site.grant("ann")
        yield new_site


@pytest.fixture
async def ann(site: Site) -> AsyncIterator[Watched]:
    tls = files_of(site, "ann").context()
    meta = await MetaClient.connect(VolumeUrl.parse(f"keel://{site.admin.listen}/vol"), "test", access=ConnectionSecurity(tls))
    yield meta, CertificateWatch(meta, tls)
    await meta.close()


async def status(site: Site) -> Any:
    async with site.admin.admin_stub() as stub:
        return await stub.Status(admin_pb2.StatusRequest())


async def run_check(watch: CertificateWatch, later_s: float = 0) -> str:
    """Run the watch's check as if `later_s` seconds had passed, and return its log output."""
    with capture_logs() as lines:
        await watch.check(time.time() + later_s)
    return str(lines)


async def test_the_expiry_warning_repeats_until_the_certificate_is_renewed(site: Site, ann: Watched) -> None:
    meta, watch = ann
    times = (-85 * 86400, 0, 60, REMIND_S + 60)
    assert ["expires on" in await run_check(watch, later_s) for later_s in times] == [False, True, False, True]
    [before] = (await status(site)).sessions
    assert before.certificate_expiring
    renew(site.certs / "ann.crt", days=92)
    await run_check(watch)
    await until(lambda: meta.attachment.certificate_expires_s > before.certificate_expires_s)
    assert "expires on" not in await run_check(watch, 3 * REMIND_S)
    assert [(session.session, session.certificate_expiring) for session in (await status(site)).sessions] == [
        (before.session, False)
    ]
    assert not site.server.policy.refusals


@pytest.mark.full
@pytest.mark.parametrize("mistake", ["another CA", "another name"])
async def test_wrong_certificate_files_do_not_close_a_working_connection(
    site: Site, ann: Watched, tmp_path: Path, mistake: str
) -> None:
    meta, watch = ann
    wrong = make_client(make_ca(tmp_path / "other").parent, "ann") if mistake == "another CA" else site.certs / "admin.crt"
    for suffix in (".crt", ".key"):
        shutil.copy(wrong.with_suffix(suffix), site.certs / f"ann{suffix}")
    assert ["keeping the connection" in await run_check(watch) for _ in range(2)] == [True, False]
    assert meta.connected


@pytest.mark.full
async def test_a_mount_reconnects_when_a_ca_is_removed_but_not_when_one_is_added(site: Site, ann: Watched) -> None:
    meta, watch = ann
    before = (site.certs / "ca.crt").read_bytes()
    add_ca(site.certs)
    for _ in range(2):
        await run_check(watch)
    assert (meta.connected, meta.connector.reconnects) == (True, 0)
    (site.certs / "ca.crt").write_bytes(before)
    await run_check(watch)
    await until(lambda: meta.connector.reconnects)


async def test_connections_close_when_their_certificate_expires(site: Site) -> None:
    other, expiring = await site.admin.peer(), await site.client("ann").peer()
    site.server.policy.trust.clock = lambda: expiring.attached.certificate_expires_s
    host, port = site.admin.admin.split(":")
    with capture_logs() as lines:
        _, writer = await asyncio.open_connection(host, port, ssl=files_of(site, "ann").context().current())
        await until(lambda: "admin port was refused" in str(lines))
    writer.transport.abort()
    assert (await expiring.ending())[1] == "credential-expired"
    assert not (await other.create(b"file")).errno


@pytest.mark.full
async def test_requests_fail_until_an_expired_certificate_is_renewed(
    site: Site, ann: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    meta, _ = ann
    monkeypatch.setattr("keelfs.client.session.connector.DENIALS", 1)
    renew(site.certs / "ann.crt", days=1, clock=lambda: time.time() - 2 * 86400)
    meta.connector.reconnect("the certificate has expired")
    request = meta_pb2.Request(getattr=meta_pb2.GetAttr(ino=meta.root))
    with pytest.raises(FsError, match=r"EACCES.*expired on"):
        await meta.read(request)
    renew(site.certs / "ann.crt")
    await until(lambda: meta.connected)
    assert (await meta.read(request)).attr


def token(site: Site) -> str:
    chain, key = load_certificates(site.certs / "admin.crt"), (site.certs / "admin.key").read_bytes()
    return tokens.create(Grant("ann", Role.MOUNT, "vol"), "job", time.time(), 600, chain, key)


@pytest.mark.full
async def test_tokens_cause_no_expiry_warning_and_are_refused_once_their_ca_is_dropped(site: Site, tmp_path: Path) -> None:
    new_ca, tls, file = add_ca(site.certs), ClientTlsFiles(site.certs / "ca.crt").context(), tmp_path / "token"
    file.touch(0o600)
    file.write_text(token(site))
    access = ConnectionSecurity(tls, token=TokenSource.of_file(file))
    meta = await MetaClient.connect(VolumeUrl.parse(f"keel://{site.admin.listen}/vol"), "test", access=access)
    watch = CertificateWatch(meta, tls, access.token)
    thieves = [await Peer(site.admin.listen, tls.current()).attach(token=token(site)), await site.admin.peer()]
    assert "expires on" not in await run_check(watch)
    assert not any(session.certificate_expiring for session in (await status(site)).sessions)
    reissue(site.certs)
    file.write_text(token(site))
    await run_check(watch)
    await until(lambda: meta.connector.reconnects)
    assert [session.certificate.ca for session in site.server.leader_state.sessions].count(new_ca) == 1
    drop_ca(site.certs)
    for thief in thieves:
        assert "no longer trusted" in (await thief.ending())[2]
    assert (meta.connected, meta.connector.reconnects) == (True, 1)
    await meta.close()


@pytest.mark.full
async def test_a_long_running_command_picks_up_a_new_ca(site: Site) -> None:
    client = AdminClient(site.admin.admin, tls=files_of(site, "admin"))
    await asyncio.to_thread(client.status)
    new_ca = add_ca(site.certs)
    reissue(site.certs)
    with capture_logs() as lines:
        drop_ca(site.certs)
        await until(lambda: "admin port was refused" in str(lines))
    assert (await asyncio.to_thread(client.status)).cas_trusted == [new_ca]
    client.close()


async def get(port: int, path: str) -> str:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(f"GET {path} HTTP/1.1\r\n\r\n".encode())
    answer = await reader.read()
    writer.close()
    return answer.decode()


@pytest.mark.full
async def test_the_metrics_port_counts_refusals_and_withstands_silent_clients(site: Site) -> None:
    with pytest.raises(Disconnected):
        await site.client("stranger").peer()
    async with endpoint.serving("127.0.0.1:0", catalog.SERVER, site.server) as port:
        silent = [await asyncio.open_connection("127.0.0.1", port) for _ in range(40)]
        answer = await get(port, "/metrics")
        assert "\nkeelfs_access_refusals_total 1.0\n" in answer
        assert "\nkeelfs_session_certificate" not in answer
        expiry = [(await site.client(name).peer()).attached.certificate_expires_s for name in ("admin", "ann")][1]
        assert float((await get(port, "/metrics")).split("\nkeelfs_session_certificate")[1].split()[1]) == expiry
        assert (await get(port, "/")).startswith("HTTP/1.1 404")
        assert await silent[0][0].read() == b""
        for _, writer in silent:
            writer.close()
        with pytest.raises(ServerError, match="--metrics"):
            await endpoint.serving(f"127.0.0.1:{port}", catalog.SERVER, site.server).__aenter__()


@pytest.mark.full
async def test_a_mount_warns_before_its_grant_expires(site: Site, ann: Watched) -> None:
    meta, watch = ann
    await site.grant("ann", expires_s=int(time.time()) + 86400)
    await until(lambda: meta.terms.expires_s)
    assert ["the grant expires on" in await run_check(watch, later_s) for later_s in (-7 * 86400, 0, 60)] == [
        False,
        True,
        False,
    ]
