"""Clients without a certificate at the admin port: what a token allows, and the limits on unauthenticated clients."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
import ssl
import time
from dataclasses import replace

import grpc
import pytest
from grpc_health.v1 import health_pb2
from hpack import Encoder

from keelfs.metaserver.admin import gate, relay
from keelfs.metaserver.port import admin_port
from keelfs.metaserver.port.health import HealthService
from keelfs.metaserver.port.request_heads import FIRST_BYTES_MAX, PREFACE, SETTINGS, BadHead, FirstHead, _frame
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.framing import TOKEN_BYTES_MAX
from keelfs.protos.visitor import ADDRESS_KEY
from tests.kit.servers.samples import mkdir
from tests.kit.servers.stream_peer import channel
from tests.kit.waiting import until
from tests.unit.metaserver.access.token_site import LIMIT, signed_token, site
from tests.unit.metaserver.admin_calls import (
    METHODS,
    admin_connection,
    bearer_metadata,
    changes,
    is_denied,
    outcome_of,
    refused,
    token_connection,
)

__all__ = ["site"]  # a fixture

UNAUTHENTICATED = (grpc.StatusCode.UNAUTHENTICATED, "unauthenticated")
CHECK = "/grpc.health.v1.Health/Check"
OWN = {"volume": "vol", "path": b"a"}
ALLOWED = {
    "Admin.GetQuota": OWN,
    "Admin.ListQuotas": OWN,
    "Changelog.Watch": OWN,
    "Changelog.Sync": {"volume": "vol"},
    "Changelog.Stat": {},
    "Health.Check": {},
    "Health.Watch": {},
    "ServerReflection.ServerReflectionInfo": {"list_services": ""},
}


def token(site, issuer="team", limit=None, **claims) -> str:
    site.client(issuer)
    return signed_token(site.certs, issuer, limit=LIMIT | {"name": issuer, "path": "a"} | (limit or {}), **claims)


def bearer(site, text):
    return token_connection(site.admin.admin, site.certs, text)


def set_limits(site, **limits) -> admin_port.AdminPort:
    port = site.server.ports._grpc
    port._listener.limits = replace(port._listener.limits, **limits)
    return port


@pytest.mark.full
@pytest.mark.parametrize("has_certificate", [False, True])
async def test_an_admins_token_allows_only_public_calls_in_its_directory(site, has_certificate):
    async with admin_connection(site.admin) if has_certificate else bearer(site, "") as call:
        call.metadata = bearer_metadata(token(site, "admin"))
        for method in METHODS:
            if method in ALLOWED:
                await call.ok(method, **ALLOWED[method])
            elif not method.startswith("Meta."):
                assert is_denied(await call(method)), method
        assert "a token cannot" in (await call("Admin.SetQuota", account=OWN, inodes=1)).text
        for place in ({}, {"volume": "vol"}, OWN | {"path": b"b"}, OWN | {"path": b"a/../b"}, OWN | {"volume": "*"}):
            for method in ("Admin.GetQuota", "Changelog.Watch"):
                assert is_denied(await call(method, **place)), (method, place)
        assert is_denied(await call("Changelog.Sync"))
        for forged in ((relay.CALLER_KEY, "127.0.0.1 admin"), (ADDRESS_KEY, "127.0.0.1")):
            call.metadata = (call.metadata[0], forged)
            assert is_denied(await call("Changelog.Stat"))


async def test_bad_tokens_never_reach_grpc_and_are_refused_on_open_connections_too(site, monkeypatch, caplog):
    valid_token, forwarded = token(site), []
    invalid = ["", "nonsense", token(site, nbf=1, exp=2), token(site, key="admin"), token(site, aud="keelfs-dashboard")]
    unauthorized = [token(site, "eve"), token(site, "eve", {"name": "team"}), token(site, limit={"networks": ["10.0.0.0/8"]})]

    async def require_refusal(call, text):
        call.metadata = bearer_metadata(text)
        outcome = await call("Health.Check")
        assert outcome[:2] == UNAUTHENTICATED if text in invalid else is_denied(outcome), outcome

    async with bearer(site, "") as call:
        with monkeypatch.context() as patch:
            patch.setattr(admin_port._Server, "write", lambda _, data: forwarded.append(data))
            for text in invalid + unauthorized:
                await require_refusal(call, text)
        assert not forwarded
        call.metadata = bearer_metadata(valid_token)
        await call.ok("Health.Check")
        for text in invalid + unauthorized:
            await require_refusal(call, text)
    assert valid_token[:40] not in repr([vars(record) for record in caplog.records])


async def test_a_new_connection_accepts_a_burst_of_calls_with_a_maximum_size_token(site):
    text = token(site, padding="x" * ((TOKEN_BYTES_MAX - len(token(site))) * 3 // 4 - 20))
    async with bearer(site, text) as call:
        await asyncio.gather(*(call.ok("Health.Check") for _ in range(4)))


async def test_a_token_wider_than_its_grant_is_limited_to_the_grant(site):
    await site.grant("narrow", path=b"a")
    async with bearer(site, token(site, "narrow", {"path": ""}, attached=["*"])) as call:
        await call.ok("Admin.GetQuota", **OWN)
        await call.ok("Meta.GetAttr", **OWN)
        assert is_denied(await call("Admin.GetQuota", volume="vol"))
        assert is_denied(await call("Meta.GetAttr", volume="vol", path="/"))


async def test_calls_with_a_token_cannot_bypass_a_directory_without_search_permission(site):
    admin = await site.admin.peer()
    await site.grant("user", users=(7,), groups=(7,))
    outer = await mkdir(admin, b"outer")
    inner = await mkdir(admin, b"inner", outer)
    assert not (await admin.change(setattr=pb.SetAttr(ino=inner, valid=2, uid=7))).errno
    place = {"volume": "vol", "path": b"outer/inner"}
    async with bearer(site, token(site, "user", {"path": "outer/inner"})) as call:
        await call.ok("Admin.GetQuota", **place)
        watch = call.start("Changelog.Watch", from_now=True, **place)
        await watch.read()
        assert not (await admin.change(setattr=pb.SetAttr(ino=outer, valid=1, mode=0o700))).errno
        assert (await call("Admin.GetQuota", **place)).code is grpc.StatusCode.NOT_FOUND
        assert (await outcome_of(watch)).code is grpc.StatusCode.NOT_FOUND


async def test_the_changelog_hides_session_ids_from_a_token_of_the_same_identity(site):
    await mkdir(await site.client("team").peer(subdir=b"a"), b"new")
    async with bearer(site, token(site)) as call, admin_connection(site.client("team")) as owner:
        assert [bool((await changes(reader, **OWN))[-1].session) for reader in (owner, call)] == [True, False]


@pytest.mark.parametrize("end", ["expiry", "token", "grant"])
async def test_a_changelog_watch_ends_when_its_token_expires_or_is_revoked(site, monkeypatch, end):
    monkeypatch.setattr(gate, "REVIEW_S", 0.01)
    monkeypatch.setattr(gate, "GRACE_S", 600)
    monkeypatch.setattr("keelfs.metaserver.admin.freshness.HEARTBEAT_S", 0.01)
    port = set_limits(site, opening_s=600)
    async with bearer(site, text := token(site)) as call, admin_connection(site.admin) as admin:
        watch = call.start("Changelog.Watch", **OWN)
        await watch.read()
        if end == "expiry":
            monkeypatch.setattr(site.server.policy, "clock", lambda: time.time() + 601)
        else:
            await (admin.ok("Admin.RevokeToken", token=text) if end == "token" else site.revoke("team"))
        assert (await outcome_of(watch)).reason == ("denied" if end == "grant" else "unauthenticated")
        (client,) = port._bearers
        port.review(lambda _: True)
        assert client._deadline.is_set
        call.metadata = bearer_metadata(token(site, exp=int(time.time()) + 9000))
        await call("Health.Check")
        port.review(lambda _: True)
        assert client._deadline.is_set == (end == "grant"), "a renewed token keeps the connection"


async def test_one_token_cannot_use_up_the_connections_and_calls_of_its_identity(site, monkeypatch):
    monkeypatch.setattr(gate, "CALLS_PER_NAME_MAX", 2)
    port, watches = set_limits(site, settled=16), []
    async with contextlib.AsyncExitStack() as stack:
        for label, fits in (("x", True), ("x", False), ("y", True), ("z", False)):
            call = await stack.enter_async_context(bearer(site, token(site, "admin", label=label)))
            if fits:
                watches.append(call.start("Health.Watch"))
                await watches[-1].read()
            assert (await call("Health.Check")).reason == ("too-many-calls" if fits else "too-many-connections")
        for other in (admin_connection(site.admin), bearer(site, token(site))):
            await (await stack.enter_async_context(other)).ok("Health.Check")
        for connection in tuple(port.connections.values()):
            connection.close()
    await until(lambda: not (port._bearers or port._token_connections or port._unfinished or port.gate._running))


async def test_unauthenticated_connections_evict_only_each_other(site):
    port, (host, _, number) = set_limits(site, openings=4, settled=8, opening_s=600), site.admin.admin.rpartition(":")
    tls = ssl.create_default_context(cafile=site.certs / "ca.crt")
    async with bearer(site, token(site)) as call, admin_connection(site.admin) as admin, contextlib.AsyncExitStack() as stack:
        await call.ok("Health.Check")
        for _ in range(12):
            reader, writer = await asyncio.open_connection(host, int(number), ssl=tls)
            stack.callback(lambda kept: kept.transport.abort(), writer)  # a collected writer would close its connection
            writer.write(PREFACE + SETTINGS + headers(b"\x83"))
            assert b"certificate, or" in await reader.readuntil(b"unauthenticated"), "Node.js would show %2C"
        assert len(port._bearers) == 1
        await until(lambda: port.counts()[1] <= 4 + 1)
        await admin.ok("Admin.Status")


async def test_revoking_a_token_does_not_affect_other_tokens_on_its_connection(site, monkeypatch):
    monkeypatch.setattr(gate, "REVIEW_S", 0.01)
    port, watches = set_limits(site, opening_s=600), []
    texts = [token(site), token(site, "admin")]
    async with bearer(site, "") as call, admin_connection(site.admin) as admin:
        for text in texts:
            call.metadata = bearer_metadata(text)
            watches.append(call.start("Health.Watch"))
            await watches[-1].read()
        await admin.ok("Admin.RevokeToken", token=texts[0])
        assert (await outcome_of(watches[0]))[:2] == UNAUTHENTICATED
        (client,) = port._bearers
        port.review(lambda _: True)
        await until(lambda: not client._deadline.is_set, "the other token to take the connection over")
        assert port._bearers[client].name == "admin"
        assert not watches[1].done()


async def test_a_client_queues_a_burst_instead_of_exceeding_its_limits(site, monkeypatch):
    monkeypatch.setattr(admin_port, "CALLS_PER_CONNECTION", 4)
    monkeypatch.setattr(admin_port, "UNFINISHED_BYTES_MAX", 1 << 20)
    async with bearer(site, token(site)) as call:
        await call.ok("Health.Check")
        # Like Node.js, this client sends the headers of as many calls as it may before it sends the first message.
        check = call._channel.stream_unary(CHECK)
        burst = [check(metadata=call.metadata, timeout=60) for _ in range(20)]
        await until(lambda: site.server.ports._grpc._unfinished or burst[0].done())
        await asyncio.gather(*(pending_call.write(b"") for pending_call in burst))
        await asyncio.gather(*burst)


async def test_a_call_that_the_server_ends_early_is_no_longer_tracked_as_unfinished(site):
    async with bearer(site, token(site)) as call:
        outcome = await outcome_of(call._channel.stream_stream("/no/such")(metadata=call.metadata))
        assert outcome.code is grpc.StatusCode.UNIMPLEMENTED
        await until(lambda: not site.server.ports._grpc._unfinished)


async def test_a_call_without_a_request_is_refused(site):
    async with channel(site.admin.admin, site.admin.credentials) as grpc_channel:
        assert (await refused(grpc_channel.stream_unary(CHECK)(iter(()), timeout=20)))[1] == "bad-request"


@contextlib.asynccontextmanager
async def non_reading_client(site):
    """Yield a function that starts a call with a token. The client's flow-control window is zero, so it accepts no reply."""
    host, _, number = site.admin.admin.rpartition(":")
    _, writer = await asyncio.open_connection(host, int(number), ssl=ssl.create_default_context(cafile=site.certs / "ca.crt"))
    encoder, streams = Encoder(), itertools.count(1, 2)
    head = {":method": "POST", ":scheme": "https", ":authority": "x", "te": "trailers", "content-type": "application/grpc"}
    head.update(bearer_metadata(token(site)))

    def start(path: str) -> None:
        stream = next(streams).to_bytes(4, "big")
        writer.write(_frame(1, 4, stream, encoder.encode({":path": path} | head)) + _frame(0, 1, stream, bytes(5)))

    writer.write(PREFACE + _frame(4, 0, bytes(4), b"\0\4" + bytes(4)) + _frame(4, 1, bytes(4), b""))
    try:
        yield start
    finally:
        writer.transport.abort()


async def test_calls_with_unread_replies_count_against_the_call_limit_until_disconnected(site, monkeypatch):
    monkeypatch.setattr(gate, "CALLS_PER_NAME_MAX", 4)
    monkeypatch.setattr(gate, "REVIEW_S", 0.01)
    monkeypatch.setattr(gate, "GRACE_S", 0.01)
    port = set_limits(site, opening_s=600)
    async with non_reading_client(site) as start, bearer(site, token(site)) as call:
        start(CHECK)
        start("/grpc.health.v1.Health/Watch")
        await until(lambda: port.gate._running._used["tokens",] == 2)
        assert (await call("Health.Check")).reason == "too-many-calls"
        await site.revoke("team")
        await until(lambda: len(port._bearers) == 1 and not port.gate._running)


@pytest.mark.full
@pytest.mark.parametrize("path", ["/keelfs.admin.v1.Admin/Status", "/no/such"])
async def test_a_client_that_reads_no_replies_cannot_exhaust_the_call_limit_of_the_admin_port(site, path):
    port = set_limits(site)
    async with non_reading_client(site) as start, admin_connection(site.admin) as admin:
        start(path)
        (client,) = await until(lambda: port._bearers)
        client.pause_writing()  # as when its socket is full
        for calls_sent in itertools.takewhile(lambda _: port._bearers, itertools.count(0, 20)):
            assert calls_sent < admin_port.CALLS_MAX
            for _ in range(20):
                start(path)
            await admin.ok("Health.Check")
        await until(lambda: not port._unfinished)


def headers(block: bytes, flags: int = 4) -> bytes:
    return len(block).to_bytes(3, "big") + bytes([1, flags, 0, 0, 0, 1]) + block


def test_only_the_first_http2_header_block_is_decoded_before_authentication():
    head, data = FirstHead(), PREFACE + SETTINGS + headers(Encoder().encode({"authorization": "first"}))
    assert not any(head.read(bytes([byte])) for byte in data[:-1])
    assert head.read(data[-1:] + headers(b"\xff") + bytes(1 << 20))
    assert head.authorization == "first"


HOSTILE = {
    "no head": SETTINGS * FIRST_BYTES_MAX,
    "long head": headers(bytes(FIRST_BYTES_MAX)),
    "many frames": headers(b"", 0) + b"\0\0\0\x09\0\0\0\0\1" * 100,
    "no HPACK": headers(b"\xff" * 20 + b"secret"),
    "no text": headers(Encoder().encode({"authorization": "secret\n"})),
}


@pytest.mark.parametrize("case", HOSTILE)
def test_bad_first_headers_are_refused_without_quoting_the_token(case):
    with pytest.raises(BadHead) as refusal:
        FirstHead().read(PREFACE + HOSTILE[case])
    assert "secret" not in str(refusal.value)


async def test_an_undecodable_request_fails_only_its_own_call(site):
    async with channel(site.admin.admin, site.admin.credentials) as grpc_channel:
        for path, valid in (
            ("/grpc.health.v1.Health/Check", b""),
            ("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", b""),
            ("/keelfs.meta.v1.Meta/Batch", b"\n\3vol"),
        ):
            for raw, number in ((b"\xff", errno.EINVAL), (b"\n\1\xff", errno.EINVAL), (bytes(300_000), errno.E2BIG)):
                assert await refused(grpc_channel.unary_unary(path)(raw)) == (
                    grpc.StatusCode.INVALID_ARGUMENT,
                    "bad-request",
                    number,
                )
            await grpc_channel.unary_unary(path)(valid)


async def test_a_health_watcher_that_does_not_read_blocks_no_status_update():
    health = HealthService()
    await health.set_status(clients=True, admin=True)
    async with contextlib.aclosing(health.answers.Watch(health_pb2.HealthCheckRequest(), None)) as watch:
        assert (await anext(watch)).status == health_pb2.HealthCheckResponse.SERVING
        await health.set_status(clients=False, admin=True)
        assert (await anext(watch)).status == health_pb2.HealthCheckResponse.NOT_SERVING
        reply, _ = await asyncio.gather(anext(watch), health.set_status(clients=True, admin=True))
        assert reply.status == health_pb2.HealthCheckResponse.SERVING


async def test_the_bearer_of_a_token_is_not_told_to_get_a_grant_that_no_token_has(site):
    text = token(site)
    async with bearer(site, text) as call:
        for method, fields in (("Admin.Status", {}), ("Admin.GetQuota", OWN | {"path": b"b"})):
            assert "keelfs grant" not in (await call(method, **fields)).text
    peer = await site.client("team").peer(subdir=b"a", token=text)
    refusal = await peer.change(create_snapshot=pb.CreateSnapshot(ino=peer.root, name=b"v1"))
    assert "use a VolumeSnapshot" in refusal.detail
