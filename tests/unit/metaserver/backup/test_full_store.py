"""Objects can be deleted to free space even if the store is so full that it refuses every write.

If the latest backed-up state still refers to such objects, an administrator must release them, and a restore reports the loss
(invariant B2).
"""

from __future__ import annotations

import asyncio
import shutil
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest

from keelfs.admin.node import protection
from keelfs.admin.stores import store_owner
from keelfs.base.errors import ClientError
from keelfs.cli.commands.volume import destroy_volume
from keelfs.core import keys, reads
from keelfs.core.entry import SetAttrValid
from keelfs.metaserver.backup.archive import Archive
from keelfs.objects.local_dir import LocalDir
from keelfs.objects.object_store import ObjectInfo, ObjectStoreFull
from keelfs.protos import admin_pb2, changelog_pb2
from keelfs.protos import meta_pb2 as pb
from tests.kit.servers.stream_peer import Harness, Peer
from tests.kit.waiting import let_pass_async, until
from tests.unit.metaserver.archived import KEY, Bucket, Fault, ask, back_up, deletable, flush, remove


@pytest.fixture
def refused(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """A set of substrings. A put fails with `ObjectStoreFull` if the object's URL contains any of them."""
    substrings, put = set[str](), LocalDir.put

    def put_unless_full(store: LocalDir, key: str, parts: Any) -> None:
        if any(text in f"{store.url}/{key}" for text in list(substrings)):
            raise ObjectStoreFull("the quota is reached")
        put(store, key, parts)

    monkeypatch.setattr(LocalDir, "put", put_unless_full)
    return substrings


async def two_failed_uploads(site: Harness) -> None:
    """Wait for two failed uploads, so that at least one of them began after this call."""
    for _ in range(2):
        with pytest.raises(ClientError, match="quota"):
            await flush(site)


async def release(site: Harness, volume: str = "vol") -> bool:
    return await ask(site, lambda client: client.release_deletions(volume))


async def deletable_if_released(site: Harness, peer: Peer) -> list[int]:
    """Call this repeatedly if a snapshot is being deleted, because that queues its slices in the background."""
    assert await release(site)
    return await deletable(peer)


async def lacks_data(site: Harness) -> bool:
    group = protection.of_status(await ask(site, lambda client: client.status()))
    return group is not None and any("deleted ahead of the backups" in problem.text for problem in protection.problems(group))


async def test_deletions_wait_in_a_full_store_until_they_are_released_and_backups_recover_afterwards(
    bucket: Bucket, tmp_path: Path, refused: set[str]
) -> None:
    """Regression: the leader gave up the data of the latest backup without being asked."""
    async with bucket.served(tmp_path / "data") as site:
        await bucket.write(peer := await site.peer(), 1)
        await back_up(site)
        second_slice = await bucket.write(peer, 2)
        refused.add("/")
        await remove(peer, 1)
        await remove(peer, 2)
        await until(lambda: list(reads.pending_deletions(site.server.store)), "the deletion to be queued")
        for _ in range(2):  # a mount has asked before the second round of uploads
            await two_failed_uploads(site)
            assert (await deletable(peer), await lacks_data(site)) == ([], False)
        assert await release(site)
        assert await until(lambda: deletable(peer)) == [second_slice], "the earlier backup keeps the first"
        assert await lacks_data(site)
        refused.clear()
        await until(lambda: not site.server.leader_state.archiver.error)
        await bucket.assert_restorable(site)
        assert not await lacks_data(site)


@pytest.mark.full
async def test_a_release_outlasts_its_leader_and_covers_neither_later_removals_nor_other_volumes(
    bucket: Bucket, tmp_path: Path, refused: set[str]
) -> None:
    async with bucket.served(tmp_path / "data") as site:
        await site.make_volume("other", store=bucket.store.url)
        first_slice = await bucket.write(peer := await site.peer(), 1)
        await bucket.write(peer, 2)
        refused.add("/")
        await remove(peer, 1)
        assert await release(site, "other")
        assert not await deletable(peer)
        assert await release(site)
        await remove(peer, 2)
    async with bucket.served(tmp_path / "data", session_ttl_s=2.0) as site:
        await until(lambda: site.server.leader_state.archiver.stalled)
        peer = await site.peer()
        assert await until(lambda: deletable(peer)) == [first_slice]


@pytest.mark.full
async def test_a_destroyed_volume_leaves_no_release_behind(bucket: Bucket, tmp_path: Path, refused: set[str]) -> None:
    async with bucket.served(tmp_path / "data") as site:
        await bucket.write(peer := await site.peer(), 1)
        refused.add("/")
        await remove(peer, 1)
        assert await release(site)
        refused.clear()
        await until(lambda: not site.server.leader_state.archiver.error)
        await ask(site, lambda client: client.destroy_volume("vol", force=True))
        assert not list(site.server.store.scan(keys.RELEASED))


@pytest.mark.full
async def test_destroying_a_volume_warns_if_the_backups_cannot_record_that(
    bucket: Bucket, tmp_path: Path, refused: set[str], capsys: pytest.CaptureFixture[str]
) -> None:
    """Regression: the command silently deleted data that a restore of the cluster would need."""
    async with bucket.served(tmp_path / "data") as site:
        await site.make_volume("other", store=bucket.store.url)
        await bucket.write(peer := await site.peer(), 1)
        for name in ("other", "vol"):
            await ask(site, lambda client, name=name: store_owner.take_ownership_at(client, client.volume(name)))
        destroy = partial(asyncio.to_thread, destroy_volume, yes=True, force=True, admin_at=site.admin)
        await destroy(f"keel://{site.listen}/other")
        assert "without its data" not in capsys.readouterr().err
        refused.add("/")
        await remove(peer, 1)
        await two_failed_uploads(site)
        await destroy(f"keel://{site.listen}/vol")
        assert "without its data" in capsys.readouterr().err


@pytest.mark.full
async def test_nothing_is_released_unless_the_store_of_the_backups_is_full(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with bucket.served(tmp_path / "data") as site:
        await bucket.write(peer := await site.peer(), 1)
        assert not await release(site)
        Fault(monkeypatch, "put", "/log/")
        await remove(peer, 1)
        with pytest.raises(ClientError, match=r"not known to be full.*the store refuses"):
            await release(site)
        assert not await deletable(peer)


@pytest.mark.full
@pytest.mark.parametrize("turns_off", [False, True])
async def test_a_restore_names_the_files_whose_data_is_gone(
    bucket: Bucket, tmp_path: Path, refused: set[str], turns_off: bool
) -> None:
    async with bucket.served(tmp_path / "lost") as site:
        slice_id = await bucket.write(peer := await site.peer(), 1)
        await bucket.write(peer, 2)
        await flush(site)
        refused.add("/")
        if turns_off:
            await ask(site, lambda client: client.set_backups("", b""))
        await remove(peer, 1)
        assert await release(site) != turns_off
        assert await until(lambda: deletable(peer)) == [slice_id]
        bucket.store.delete([info.key for info in bucket.store.list("vol/chunks/") if f"/{slice_id}_" in info.key])
    refused.clear()
    [problem] = (await bucket.restore(tmp_path / "data")).problems
    assert ("file-1" in problem, "file-2" in problem) == (True, False)


@pytest.mark.full
@pytest.mark.parametrize("has_changelog", [True, False])
async def test_a_new_leader_can_delete_backups_and_volumes_in_a_full_store(
    bucket: Bucket, tmp_path: Path, refused: set[str], has_changelog: bool
) -> None:
    """Without its changelog, the leader would have to begin a new timeline first, which the full store refuses."""
    async with bucket.served(tmp_path / "data") as site:
        slice_id = await bucket.write(peer := await site.peer(), 1)
        name = await back_up(site)
        refused.add("/")
        await remove(peer, 1)
    if not has_changelog:
        shutil.rmtree(tmp_path / "data" / "changelog")
    async with bucket.served(tmp_path / "data", session_ttl_s=2.0) as site:
        await until(lambda: site.server.leader_state.archiver.stalled)
        # Update the ownership record, because the restarted server has new addresses.
        await ask(site, lambda client: store_owner.take_ownership_at(client, client.volume("vol")))
        await ask(site, lambda client: client.delete_backup(admin_pb2.Backup(uuid=bucket.earlier()[0].uuid, name=name)))
        peer = await site.peer()
        assert await until(lambda: deletable_if_released(site, peer)) == [slice_id]
        await ask(site, lambda client: client.destroy_volume("vol", force=True, begin_only=True))
        await ask(site, lambda client: client.destroy_volume("vol", force=True))
        assert bucket.archive.volumes() == ([], [])


@pytest.mark.full
async def test_a_backup_does_not_block_deletions_if_uploading_its_description_fails(
    bucket: Bucket, tmp_path: Path, refused: set[str]
) -> None:
    async with bucket.served(tmp_path / "data") as site:
        slice_id = await bucket.write(peer := await site.peer(), 1)
        await let_pass_async(1, "a snapshot from the second of the set-up counts as a former archive's")
        refused.add("Z_1_")
        with pytest.raises(ClientError, match="quota"):
            await back_up(site)
        refused.add("/")
        await remove(peer, 1)
        assert await until(lambda: deletable_if_released(site, peer)) == [slice_id]


@pytest.mark.full
async def test_deletions_wait_for_a_full_backup_store_that_is_not_the_data_store(
    bucket: Bucket, tmp_path: Path, refused: set[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("keelfs.metaserver.leader.held_deletions.USUAL_LAG_S", 0)
    other = Bucket(tmp_path / "other")
    async with bucket.served(tmp_path / "data") as site:
        await ask(site, lambda client: client.set_backups(other.store.url, KEY))
        first_slice = await bucket.write(peer := await site.peer(), 1)
        refused.add(other.store.url)
        await remove(peer, 1)
        assert await until(lambda: ask(site, lambda client: list(client.kept_data("vol").held))) == [
            admin_pb2.HeldData(bytes=5000)
        ]
        await two_failed_uploads(site)
        assert not await deletable(peer)
        assert await release(site)
        assert await until(lambda: deletable(peer)) == [first_slice]
        assert not await ask(site, lambda client: list(client.kept_data("vol").held))


@pytest.mark.full
async def test_a_restore_checks_the_data_even_if_the_archive_is_intact(bucket: Bucket, tmp_path: Path) -> None:
    async with bucket.served(tmp_path / "lost") as site:
        await bucket.write(await site.peer(), 1)
        await flush(site)
    bucket.store.delete([info.key for info in bucket.store.list("vol/chunks/")])
    [problem] = (await bucket.restore(tmp_path / "data")).problems
    assert "file-1" in problem


@pytest.mark.full
@pytest.mark.parametrize("limit", ["CHECK_S", "CHECKED_STATE_BYTES_MAX"])
async def test_a_restore_leaves_a_long_check_to_fsck(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    async with bucket.served(tmp_path / "lost") as site:
        await bucket.write(await site.peer(), 1)
        await flush(site)
    monkeypatch.setattr(f"keelfs.admin.backup.cluster_restore.{limit}", 0)
    listing = Fault(monkeypatch, "list", "/chunks/")
    [problem] = (await bucket.restore(tmp_path / "data")).problems
    assert (listing.hits, "the check is incomplete" in problem) == (0, True)


@pytest.mark.full
async def test_a_restore_reports_a_data_check_that_times_out_during_the_listing(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with bucket.served(tmp_path / "lost") as site:
        await bucket.write(await site.peer(), 1)
        await flush(site)
    clock, list_objects = Mock(wraps=time), LocalDir.list
    clock.monotonic.return_value = 0

    def list_slowly(store: LocalDir, prefix: str) -> Iterator[ObjectInfo]:
        for second in range(5000 if prefix == "vol/chunks/" else 0):
            clock.monotonic.return_value = second
            yield ObjectInfo(f"{prefix}stray-{second}", 1, 0)
        yield from list_objects(store, prefix)

    monkeypatch.setattr("keelfs.admin.backup.cluster_restore.time", clock)
    monkeypatch.setattr(LocalDir, "list", list_slowly)
    [problem] = (await bucket.restore(tmp_path / "data")).problems
    assert ("the check is incomplete" in problem, 0 < clock.monotonic() < 2000) == (True, True)


@pytest.mark.full
async def test_a_restore_does_not_follow_references_to_other_buckets(bucket: Bucket, tmp_path: Path) -> None:
    """Following them would need requests for each imported file, and credentials that the new machine may lack."""
    async with bucket.served(tmp_path / "lost") as site:
        await flush(site)
    with patch("keelfs.admin.fsck.references.check_references", side_effect=AssertionError):
        assert not (await bucket.restore(tmp_path / "data")).problems


@pytest.mark.full
async def test_a_restore_does_not_report_a_file_as_damaged_if_only_an_old_version_is_missing(
    bucket: Bucket, tmp_path: Path
) -> None:
    """A restore with --until often lacks the data of old versions, because their backups have expired since that time.

    If the restore reported the file as damaged, the user would remove an intact file.
    """
    async with bucket.served(tmp_path / "lost") as site:
        await bucket.write(peer := await site.peer(), 1)
        await back_up(site)
        ino = keys.number_at(next(iter(site.server.store.scan(keys.CHUNK)))[0])
        assert not (await peer.change(setattr=pb.SetAttr(ino=ino, valid=SetAttrValid.SIZE, size=0))).errno
        await flush(site)
    bucket.store.delete([info.key for info in bucket.store.list("vol/chunks/")])
    [problem] = (await bucket.restore(tmp_path / "data")).problems
    assert ("file-1" in problem, "snapshots" in problem) == (False, True)


@pytest.mark.full
async def test_deletions_held_for_a_mirror_are_reported_only_after_a_long_lag(bucket: Bucket, tmp_path: Path) -> None:
    """If a short lag were reported, `gc --delete` would fail after each checkpoint of a job."""
    async with bucket.served(tmp_path / "data") as site:
        await bucket.write(peer := await site.peer(), 1)
        resources, leader = site.server.resources, site.server.leader_state
        await remove(peer, 1)
        deletion = await until(lambda: next(iter(reads.pending_deletions(resources.store)), None))
        await flush(site)
        held_bytes = []
        for lag_s in (60, 3600):
            await leader.followed_by.report("a" * 32, "mirror:7420", 1, deletion.queued_ns)
            with patch.object(leader.held_deletions, "_resources", Mock(store=resources.store, clock=resources.clock)) as later:
                later.time.steady_ns.return_value = deletion.queued_ns + lag_s * 10**9
                held_bytes.append(
                    [data.bytes for data in await leader.held_deletions.of_volume(deletion.volume) if data.mirror]
                )
        assert held_bytes == [[], [5000]]


def test_a_base_upload_to_a_full_store_leaves_no_parts_behind(bucket: Bucket, refused: set[str]) -> None:
    refused.add("/bases/")
    with pytest.raises(ObjectStoreFull):
        Archive(bucket.store, "0" * 16, KEY).add_base(1, "000001-00000000", 1, changelog_pb2.ArchivedBase(), [b"state"])
    assert bucket.keys() == []
