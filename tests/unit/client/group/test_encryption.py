"""Eavesdropping and tampering between two members, and groups whose members disagree about encryption."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from keelfs.api.options import config_of
from keelfs.cli.commands.cache_options import CacheOptions
from keelfs.cli.mount_helper import translate
from keelfs.client.blocks.memory import BlockRef
from keelfs.client.group.cache_group import CacheGroup
from keelfs.client.group.handshake import MAGICS
from keelfs.client.group.placement import BlockPlacement, CacheMember
from keelfs.client.group.protocol import BlockRequest, MemberOp
from keelfs.client.group.records import RecordCipher
from keelfs.client.group.relay import Transfer
from keelfs.csi.mount_options import CsiMountOptions
from tests.kit.logs import capture_logs
from tests.kit.waiting import until
from tests.unit.client.group.group_scene import BLOCK, Scene, entry_of, intercept, set_timeouts

#: Takes a stream offset and the bytes at that offset, and returns the bytes to forward instead.
Change = Callable[[int, bytes], bytes]

HELLO_BYTES, PROOF_BYTES = 72, 32  # the owner's part of the handshake is as long as the hello
PING = BlockRequest(MemberOp.PING, BlockRef(0, 0, 0))


def unchanged(at: int, data: bytes) -> bytes:
    return data


def flipping(offset: int, bits: int = 1) -> Change:
    def change(at: int, data: bytes) -> bytes:
        return data[: offset - at] + bytes([data[offset - at] ^ bits]) + data[offset - at + 1 :]

    return lambda at, data: change(at, data) if at <= offset < at + len(data) else data


@contextlib.asynccontextmanager
async def proxy(
    owner: CacheGroup, up: Change = unchanged, down: Change = unchanged
) -> AsyncIterator[tuple[CacheMember, bytearray]]:
    """Run a TCP proxy in front of the owner. Yield a member entry for the proxy, and a buffer that records all traffic.

    `up` alters the bytes sent to the owner, and `down` the bytes from it.
    """
    entry, traffic, pumps = entry_of(owner), bytearray(), []

    async def pump(source: asyncio.StreamReader, target: asyncio.StreamWriter, change: Change) -> None:
        at = 0
        with contextlib.suppress(ConnectionError), contextlib.closing(target):
            while data := await source.read(1 << 20):
                traffic.extend(data)
                target.write(change(at, data))
                at += len(data)

    async def accepted(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        owner_reader, owner_writer = await asyncio.open_connection(entry.host, entry.port)
        pumps.extend(map(asyncio.create_task, (pump(reader, owner_writer, up), pump(owner_reader, writer, down))))

    with contextlib.closing(await asyncio.start_server(accepted, entry.host, 0)) as server:
        yield entry._replace(port=server.sockets[0].getsockname()[1]), traffic
    for task in pumps:
        task.cancel()
    await asyncio.gather(*pumps, return_exceptions=True)


@pytest.mark.full
@pytest.mark.parametrize("is_encrypted", [True, False])
async def test_a_sniffer_sees_neither_data_nor_requests_unless_encryption_is_off(scene: Scene, is_encrypted: bool) -> None:
    owner, reader = await scene.group(1, 0, is_encrypted=is_encrypted)
    whole, ranged, written = scene.stored(), scene.stored(), BlockRef(7, 0, BLOCK)
    async with proxy(owner) as (entry, traffic):
        reader.membership.placement = BlockPlacement([entry])
        assert await scene.reads(reader, whole)
        assert await reader.read(ranged, None, 0, 1)
        body = scene.with_hashes(written, scene.written(written, b"a written block " * (BLOCK // 16)))
        assert await reader.peers.ask(entry, BlockRequest(MemberOp.PUT, written), body=[body])
    secrets = [
        *(scene.payloads[ref][100:132] for ref in (whole, ranged, written)),
        BlockRequest(MemberOp.FETCH, whole).encode(),
    ]
    assert [secret in traffic for secret in secrets] == [not is_encrypted] * 4


@pytest.mark.full
async def test_tampered_requests_and_replies_are_rejected(scene: Scene) -> None:
    """The test bypasses the block digests, which would also detect altered data."""
    owner, reader = await scene.group(1, 0)
    ref, requests = scene.stored(), intercept(owner)
    whole, ranged = BlockRequest(MemberOp.DIRECT, ref), BlockRequest(MemberOp.DIRECT, ref, None, 0, 1)

    async def is_answered(request: BlockRequest, **changes: Change) -> bool:
        async with proxy(owner, **changes) as (entry, _):
            answer = await reader.peers.ask(entry, request, Transfer(request.answer_bytes_max))
        if not answer:
            reader.peers.avoided.pop(entry.key).cancel()
        return answer is True

    assert [await is_answered(request) for request in (whole, ranged)] == [True, True]
    for offset in (0, 7, 20, 50, HELLO_BYTES + 3, HELLO_BYTES + 5, 5000, 65_000):  # each field, a length, a frame, and data
        assert [await is_answered(request, down=flipping(offset)) for request in (whole, ranged)] == [False, False], offset
    assert not await is_answered(whole, down=flipping(BLOCK))
    requests.clear()
    set_timeouts(owner, silence_s=0.2)  # for a key that is not a member's
    for offset in (0, 20, 50, HELLO_BYTES + 3, HELLO_BYTES + PROOF_BYTES + 3, HELLO_BYTES + PROOF_BYTES + 5):
        assert not await is_answered(whole, up=flipping(offset)), offset
    assert not requests


async def test_a_replayed_request_is_rejected(scene: Scene) -> None:
    owner, reader = await scene.group(1, 0)
    requests, start = intercept(owner), HELLO_BYTES + PROOF_BYTES
    async with proxy(owner, up=lambda at, data: data + data[max(start - at, 0) :]) as (entry, _):
        await reader.peers.ask(entry, PING)
        await until(lambda: requests and not owner._listener._members, "the owner to close the connection")
    assert requests == [PING]


async def test_a_man_in_the_middle_cannot_disable_encryption(scene: Scene) -> None:
    [plain], [reader] = await scene.group(1, is_encrypted=False), await scene.group(0)
    requests, other_choice = intercept(plain), flipping(7, MAGICS[True][7] ^ MAGICS[False][7])
    async with proxy(plain, other_choice, other_choice) as (entry, traffic):
        assert not await reader.peers.ask(entry, PING)
    assert (requests, len(traffic)) == ([], 2 * HELLO_BYTES)


@pytest.mark.parametrize("is_encrypted", [True, False])
async def test_members_that_disagree_about_encryption_use_the_store_and_warn_once(scene: Scene, is_encrypted: bool) -> None:
    [owner], [reader] = await scene.group(1, is_encrypted=is_encrypted), await scene.group(0, is_encrypted=not is_encrypted)
    requests = intercept(owner)
    with capture_logs() as lines:
        assert await asyncio.gather(*(scene.reads(reader, scene.stored(100)) for _ in range(3))) == [False] * 3
    assert ["--no-group-encryption" in line["why"] for line in lines] == [True]
    assert not requests


async def test_a_protocol_mismatch_fails_fast_and_is_logged_once(scene: Scene) -> None:
    owner, reader = await scene.group(1, 0)

    async def hang_up(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
        await source.readexactly(56)
        target.close()

    with contextlib.closing(await asyncio.start_server(hang_up, "127.0.0.1", 0)) as old, capture_logs() as lines:
        reader.membership.placement = BlockPlacement([entry_of(owner)._replace(port=old.sockets[0].getsockname()[1])])
        assert [await scene.reads(reader, scene.stored(100)) for _ in range(3)] == [False] * 3
    assert len(lines) == 1

    source, target = await asyncio.open_connection(entry_of(owner).host, entry_of(owner).port)
    target.write(b"KEELGR9E" + reader.membership.key + bytes(16))
    assert await asyncio.wait_for(source.read(), 30) == b""
    target.close()


def test_the_record_cipher_rotates_its_key_at_the_record_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    with_one_key = RecordCipher(b"secret", b"up")
    expected = [with_one_key.encrypt(b"data") for _ in range(7)]
    monkeypatch.setattr("keelfs.client.group.records._RECORDS_PER_KEY", 3)
    sending, receiving = RecordCipher(b"secret", b"up"), RecordCipher(b"secret", b"up")
    records = [sending.encrypt(b"data") for _ in range(7)]
    assert [record in expected for record in records] == [True] * 3 + [False] * 4
    assert len(set(records)) == 7
    assert [receiving.decrypt(memoryview(record)) for record in records] == [b"data"] * 7
    assert RecordCipher(b"secret", b"down").decrypt(memoryview(records[0])) is None


def test_every_kind_of_client_encrypts_group_traffic_by_default(tmp_path: Path) -> None:
    url, common = "keel://127.0.0.1/vol", {"cache_group": "g", "cache_dir": tmp_path}
    groups = [
        CacheOptions(cache_group="g").group(),
        config_of(url, common).group,
        CacheOptions(cache_group="g", no_group_encryption=True).group(),
        config_of(url, common | {"group_encryption": False}).group,
    ]
    assert [group.is_encrypted for group in groups] == [True, True, False, False]
    assert translate("no_group_encryption").arguments == ["--no-group-encryption"]
    assert CsiMountOptions.parse(["no_group_encryption"]).arguments() == ["--no-group-encryption"]
