"""A member gets no block that its grant hides, and a revoked one gets nothing."""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path

import pytest

from keelfs.client.blocks.memory import BlockRef
from keelfs.client.blocks.url_source import FilePosition
from keelfs.client.group.protocol import BlockRequest, MemberOp
from keelfs.client.group.relay import Transfer
from keelfs.core.access.grant import Mode
from keelfs.core.entry import SetAttrValid
from keelfs.core.snapshots import catalog, namespace
from keelfs.objects.cloud.bucket import BucketUrl
from keelfs.objects.cloud.store import CloudStore
from keelfs.protos import meta_pb2 as pb
from tests.kit.servers.samples import mkdir
from tests.kit.servers.stream_peer import Peer, ino_of
from tests.kit.stores.object_servers import CREDENTIALS
from tests.kit.stores.strict_s3 import StrictS3
from tests.kit.waiting import until
from tests.unit.client.group.group_scene import BLOCK, Scene, set_timeouts, staged


async def shared_block(scene: Scene, admin: Peer, *parents: int) -> tuple[BlockRef, FilePosition]:
    """Create a file in each directory, all sharing one block. Return the block and its position in the first file."""
    number = (await admin.change(allocate_ids=pb.AllocateIds(kind=2, count=1))).first_id
    size = 1000 * len(parents)
    inodes = []
    for at, parent in enumerate(parents):
        inodes.append(ino_of(await admin.create(b"%d" % admin.seq, parent)))
        part = pb.NewSlice(slice=number, size=size, off=1000 * at, len=1000, joins=at > 0)
        ino_of(await admin.change(commit_slices=pb.CommitSlices(ino=inodes[-1], slices=[part])))
    return scene.stored(size, number), FilePosition(inodes[0], 0)


@pytest.mark.full
@pytest.mark.parametrize("access", ["direct", "presigned"])
async def test_a_cache_group_member_serves_only_blocks_that_the_grant_allows(
    home: Path, access: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in CREDENTIALS.items():
        monkeypatch.setenv(name, value)
    with StrictS3().running() as bucket:
        url = f"s3://bucket/data?endpoint=http://127.0.0.1:{bucket.port}"
        with closing(CloudStore(BucketUrl.of(url))) as store:
            store.make()
        async with staged(home, tls=True, store=url, data_access=access) as scene:
            admin = await scene.served.peer()
            team, other = await mkdir(admin, b"team"), await mkdir(admin, b"other")
            await scene.site.grant("team", path=b"team")
            owner, member = await scene.group(1, 0, identity="team", path="team")
            own, own_pack = await shared_block(scene, admin, team), await shared_block(scene, admin, team, team)
            foreign, mixed_pack = await shared_block(scene, admin, other), await shared_block(scene, admin, team, other)
            assert [await scene.reads(member, *ref_and_place) for ref_and_place in (own, own_pack)] == [True, True]

            assert owner.holdings is not None
            entry = member.membership.members[owner.membership.key]
            for _ in ("in the store", "in the owner's cache"):
                for ref, place in (foreign, mixed_pack, (foreign[0], own[1]), (foreign[0], None)):
                    for op in (
                        MemberOp.FETCH,
                        MemberOp.DIRECT,
                        MemberOp.FRESH,
                        MemberOp.RELAY,
                        MemberOp.COPY,
                        MemberOp.HOLDS,
                        MemberOp.WARM,
                        MemberOp.PREFETCH,
                    ):
                        assert await member.peers.ask(entry, BlockRequest(op, ref, place), Transfer(BLOCK)) is False, op
                for ref, _place in (foreign, mixed_pack):
                    assert await owner.holdings.keep(ref, [scene.with_hashes(ref, scene.encoded(ref, scene.payloads[ref]))])
            assert not member.peers.avoided


async def test_a_cache_member_serves_a_snapshot_block_only_if_the_grant_covers_the_snapshot(home: Path) -> None:
    async with staged(home, tls=True) as scene:
        admin = await scene.served.peer()
        team = await mkdir(admin, b"team")
        await scene.site.grant("team", path=b"team")
        owner, member = await scene.group(1, 0, identity="team", path="team")
        entry = member.membership.members[owner.membership.key]
        for top in (team, admin.root):
            ref, live = await shared_block(scene, admin, top)
            number = (await admin.change(create_snapshot=pb.CreateSnapshot(ino=top, name=b"v1"))).snapshot
            ino_of(await admin.change(setattr=pb.SetAttr(ino=live.ino, valid=SetAttrValid.SIZE)))
            in_snapshot = FilePosition(namespace.number_in(catalog.slot_of(number), live.ino), 0)
            answers = [
                await member.peers.ask(entry, BlockRequest(MemberOp.DIRECT, ref, position), Transfer(2 * BLOCK))
                for position in (live, in_snapshot)
            ]
            assert answers == [False, top == team]


@pytest.mark.full
async def test_tenants_do_not_share_a_cache_group(home: Path) -> None:
    async with staged(home, tls=True) as scene:
        await scene.site.grant("reader", mode=Mode.READ_ONLY)
        await scene.site.grant("writer")
        for identity in ("reader", "writer"):
            member = await scene.join("same directory", identity=identity)
            assert len(member.membership.members) == 1
        # They share the directory that fsck checks. This is safe, because all data from members is verified.
        assert len(os.listdir(home / "same directory/blocks")) == 1


@pytest.mark.full
async def test_the_key_of_a_revoked_member_is_rejected(home: Path) -> None:
    async with staged(home, tls=True) as scene:
        for name in ("stays", "goes", "narrowed"):
            await scene.site.grant(name)
        owner, revoked, narrowed = [
            await scene.join(name, weight, identity=name) for name, weight in (("stays", 1), ("goes", 0), ("narrowed", 0))
        ]
        await scene.wait_for_membership()
        ref, entry = scene.stored(), owner.membership.members[owner.membership.key]
        assert await scene.reads(revoked, ref)  # and its connection stays open

        await scene.site.revoke("goes")
        await scene.site.grant("narrowed", mode=Mode.READ_ONLY)
        await until(lambda: len(owner.membership.members) == 1 and narrowed.membership.has_left.is_set())
        set_timeouts(owner, silence_s=0.05)
        for former in (revoked, narrowed):
            assert await former.peers.ask(entry, BlockRequest(MemberOp.DIRECT, ref), Transfer(2 * BLOCK)) is False
