"""A server that may have started from a copy of a disk keeps the data of the original, which is stopped and leaves no marks."""

from __future__ import annotations

import asyncio
import errno
import os
import shutil
import socket
import subprocess
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from keelfs.admin.node import cluster_view
from keelfs.admin.node.bucket_keys import BucketKeys
from keelfs.admin.node.health import HealthVerdict, judge
from keelfs.admin.node.problems import Level
from keelfs.admin.stores import store_owner
from keelfs.base import mount_table
from keelfs.base.errors import ClientError
from keelfs.cli.commands.gc import gc
from keelfs.cli.commands.volume import claim_volume, destroy_volume
from keelfs.core import reads
from keelfs.core.entry import SetAttrValid
from keelfs.core.model import ORIGIN_SHIFT
from keelfs.metaserver import copy_guard
from keelfs.metaserver.backup import retention
from keelfs.metaserver.leader import held_deletions
from keelfs.metaserver.replica import start_record
from keelfs.metaserver.replica.start_holds import Hold
from keelfs.metaserver.replica.start_record import Start, StartRecord
from keelfs.objects.layout import object_key
from keelfs.objects.marks import CLAIM_JSON
from keelfs.protos import admin_pb2
from keelfs.protos import meta_pb2 as pb
from keelfs.raft.log.disk import RealDisk
from keelfs.raft.offline.founding import join_cluster
from keelfs.raft.peer.peer_wire import GREETING_MAX
from keelfs.rpc.admin_client import admin
from tests.kit.servers.disk_images import clone_disk
from tests.kit.servers.stream_peer import Harness, serving
from tests.kit.waiting import until
from tests.unit.metaserver.archived import KEY, Bucket, ask, back_up, detach
from tests.unit.metaserver.raft_nodes import Node, add_voter, grown_cluster

pytestmark = pytest.mark.usefixtures("short_grace")

HOUR_NS = 3600 * 10**9


@pytest.fixture
async def bucket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Bucket:
    """A store, and the disk "original" of a stopped server. Its volume has the files 1 and 2, and a trash of one day."""
    monkeypatch.setattr(held_deletions, "INTERVAL_S", 0.02)
    (tmp_path / "objects").mkdir()
    bucket = Bucket(tmp_path / "objects")
    async with server(tmp_path / "original") as site:
        await site.make_volume(store=bucket.store.url, trash_days=1, backup_interval_s=0)
        await ask(site, lambda client: store_owner.take_ownership_at(client, client.volume("vol")))
        peer = await site.peer()
        for number in (1, 2):
            await bucket.write(peer, number)
        await detach(peer)
    return bucket


def server(data: Path) -> AbstractAsyncContextManager[Harness]:
    return serving(data, volume=False, delete_delay_s=0.0, buckets=BucketKeys())


def url(site: Harness) -> str:
    return f"keel://{site.listen}/vol"


async def truncate(site: Harness, number: int) -> int:
    """Empty a file, which bypasses the trash, and return the slice that this has queued."""
    before, peer = queued(site), await site.peer()
    ino = reads.lookup(site.server.store, reads.volume(site.server.store, 1).root, b"file-%d" % number).ino
    assert not (await peer.change(setattr=pb.SetAttr(ino=ino, valid=SetAttrValid.SIZE))).errno
    await detach(peer)
    [slice_id] = queued(site) - before
    return slice_id


def queued(site: Harness) -> set[int]:
    return {deletion.slice for deletion in reads.pending_deletions(site.server.store)}


def due(site: Harness) -> set[int]:
    """The slices that the leader would give to a mount now."""
    deletes = site.server.leader_state.background.deletes
    slices = {deletion.slice for deletion in deletes.assign(-1, 1, 0)}
    deletes.drop_session(Mock(id=-1))
    return slices


async def pass_hours(site: Harness, hours: int) -> None:
    site.server.resources.time._steady_ahead_ns += hours * HOUR_NS
    await ask(site, lambda client: client.set_volume("vol", "{}"))  # so that a restart keeps the time


async def verdict(site: Harness) -> HealthVerdict:
    return judge(await asyncio.to_thread(cluster_view.query_group, [site.admin], admin))


async def claim(site: Harness) -> None:
    await asyncio.to_thread(claim_volume, url(site), admin_at=site.admin)


async def collect_garbage(site: Harness) -> None:
    await asyncio.to_thread(gc, url(site), delete=True, older_than="0s", processes=1, admin_at=site.admin)


async def destroy(site: Harness) -> None:
    await asyncio.to_thread(destroy_volume, url(site), yes=True, force=True, admin_at=site.admin)


def copy_files(original: Path, copy: Path) -> None:
    """Copy a data directory as `cp -a` does, and confirm that."""
    shutil.copytree(original, copy, ignore=shutil.ignore_patterns(copy_guard.FILE_NAME, "admin"))


# --- where nobody can know ---


async def test_a_clone_keeps_the_earlier_data_for_the_time_of_the_trash(bucket: Bucket, tmp_path: Path) -> None:
    clone_disk(tmp_path / "original", tmp_path / "clone")
    async with server(tmp_path / "clone") as site:
        assert await bucket.write(await site.peer(), 3)
        old, new = await truncate(site, 1), await truncate(site, 3)
        assert due(site) == {new}

        async def warns() -> bool:
            return "keelfs volume claim" in str((await verdict(site)).warnings)

        await until(warns)
        assert "volume claim" not in str((await verdict(site)).problems)
        await pass_hours(site, 23)
        late = await truncate(site, 2)
        assert due(site) == {new}
        await pass_hours(site, 2)
        assert due(site) == {new, old}
        await pass_hours(site, 23)
        assert due(site) == {new, old, late}


@pytest.mark.full
async def test_frequent_restarts_neither_end_a_hold_nor_prolong_it(bucket: Bucket, tmp_path: Path) -> None:
    async with server(tmp_path / "original") as site:
        old = await truncate(site, 1)
    for is_due in (False, False, False, True):
        async with server(tmp_path / "original") as site:
            await pass_hours(site, 7)
            assert due(site) == ({old} if is_due else set())


@pytest.mark.full
async def test_a_restart_does_not_hold_what_was_due_before(bucket: Bucket, tmp_path: Path) -> None:
    async with server(tmp_path / "original") as site:
        await pass_hours(site, 25)
        old = await truncate(site, 1)
    async with server(tmp_path / "original") as site:
        await truncate(site, 2)
        assert due(site) == {old}


@pytest.mark.parametrize("way", ["claim", "no trash", "full store"])
@pytest.mark.full
async def test_an_operator_can_end_a_hold(bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, way: str) -> None:
    async with server(tmp_path / "original") as site:
        old = await truncate(site, 1)
        await collect_garbage(site)
        assert not due(site)
        if way == "claim":
            await claim(site)
        elif way == "no trash":
            await ask(site, lambda client: client.set_volume("vol", '{"trash_days": 0}'))
        else:
            monkeypatch.setattr(store_owner, "is_full", lambda *_: True)
            await collect_garbage(site)
        assert due(site) == {old}
        await destroy(site)


@pytest.mark.full
async def test_a_clone_neither_collects_nor_destroys_what_the_original_may_need(bucket: Bucket, tmp_path: Path) -> None:
    clone_disk(tmp_path / "original", tmp_path / "clone")
    async with serving(tmp_path / "original", volume=False) as site:  # without keys, it leaves no mark
        unmarked = await bucket.write(await site.peer(), 3)
    paths = list(bucket.path.glob("vol/chunks/*/*/*"))
    async with server(tmp_path / "clone") as site:
        assert await bucket.write(await site.peer(), 3) != unmarked
        bucket.store.put(leaked := object_key("vol", 1 << 25, 0, 1), [b"?"])  # the clone has skipped this number
        await collect_garbage(site)
        with pytest.raises(ClientError, match="for 24 hours more"):
            await destroy(site)
        assert all(path.exists() for path in (*paths, bucket.path / leaked))
        await pass_hours(site, 24)
        await collect_garbage(site)
        assert not (bucket.path / leaked).exists()
        await destroy(site)


@pytest.mark.full
async def test_the_backups_of_a_clone_displace_none_of_the_original(bucket: Bucket, tmp_path: Path) -> None:
    async with server(tmp_path / "original") as site:
        await ask(site, lambda client: client.set_backups(bucket.store.url, KEY))
        await ask(site, lambda client: client.set_volume("vol", '{"backup_count": 1}'))
        first = await back_up(site)
    clone_disk(tmp_path / "original", tmp_path / "clone")
    async with server(tmp_path / "clone") as site:
        await back_up(site)
        last = await back_up(site)
        assert [backup.name for backup in bucket.earlier()] == [first, last]
        await pass_hours(site, 24)
        last = await back_up(site)
        assert [backup.name for backup in bucket.earlier()] == [last]


def test_backups_expire_late_but_surely_if_a_server_starts_every_day() -> None:
    hourly = [retention.AgedBackup(number, "", (100 - number) * 3600.0) for number in range(100)]
    expired = retention.expired_after_start(hourly, 2, 3600, started_s=1800, keep_s=86400)
    assert expired == hourly[:75]


def test_a_hold_covers_the_slices_of_a_loaded_dump() -> None:
    hold = Hold((Start(10, 15, 20, 5, 2),), keep_ns=100, now_ns=30)
    assert [hold.keeps(number, 25) for number in (4, 5, 1 << ORIGIN_SHIFT | 9)] == [True, False, True]


# --- known copies ---


async def test_status_and_gc_say_which_volume_a_start_holds(
    bucket: Bucket, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async def gc_output() -> str:
        await asyncio.to_thread(gc, url(site), processes=1, admin_at=site.admin)
        return capsys.readouterr().out

    async with server(tmp_path / "original") as site:
        await truncate(site, 1)

        async def warnings() -> list[str]:
            return [str(warning) for warning in (await verdict(site)).warnings if "volume claim" in str(warning)]

        [warning] = await until(warnings)
        assert "of volume vol " in warning
        assert "keel://SERVER/vol`" in warning
        assert "remove it soon" not in await gc_output()
        await claim(site)
        assert "remove it soon" in await gc_output()


@pytest.mark.parametrize("kind", ["files", "machine", pytest.param("files of 0.5.0", marks=pytest.mark.full)])
async def test_a_known_copy_deletes_nothing_until_it_is_claimed(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    original, copy = tmp_path / "original", tmp_path / "copy"
    if kind == "files of 0.5.0":
        (original / start_record.FILE_NAME).unlink()
        os.utime(original / "identity.json", (1e9, 1e9))
    if kind == "machine":
        clone_disk(original, copy)
        monkeypatch.setattr(socket, "gethostname", lambda: "another")
    else:
        copy_files(original, copy)
    async with server(copy) as site:
        await ask(site, lambda client: client.set_volume("vol", '{"trash_days": 0}'))
        old = await truncate(site, 1)
        await pass_hours(site, 100)
    async with server(copy) as site:
        health = await verdict(site)
        assert (health.level, "keelfs volume claim keel://SERVER/vol" in str(health.problems)) == (Level.DEGRADED, True)
        assert not due(site)
        await claim(site)
        assert (due(site), "claim" in str((await verdict(site)).problems)) == ({old}, False)
    async with server(copy) as site:
        assert due(site) == {old}


@pytest.mark.full
async def test_a_known_copy_refuses_every_command_that_deletes(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with server(tmp_path / "original") as site:
        await site.make_volume("other", store=bucket.store.url)
        await ask(site, lambda client: client.set_backups(bucket.store.url, KEY))
        await ask(site, lambda client: client.set_volume("vol", '{"backup_count": 1}'))
        name = await back_up(site)
    copy_files(tmp_path / "original", tmp_path / "copy")
    monkeypatch.setattr(store_owner, "is_full", lambda *_: True)
    async with server(tmp_path / "copy") as site:
        await pass_hours(site, 100)
        await back_up(site)
        backup = admin_pb2.Backup(volume="vol", uuid=bucket.earlier()[0].uuid, name=name)
        for command in (
            collect_garbage,
            destroy,
            lambda site: ask(site, lambda client: client.destroy_volume("vol", force=True)),
            lambda site: ask(site, lambda client: client.delete_backup(backup)),
            lambda site: ask(site, lambda client: client.set_volume("vol", f'{{"far_store": "{bucket.store.url}"}}')),
        ):
            with pytest.raises(ClientError, match="started from a copy"):
                await command(site)
        assert name in [backup.name for backup in bucket.earlier()]
        await site.make_volume("new", store=bucket.store.url)
        await claim(site)
        assert [volume.name for volume in site.server.resources.starts.unclaimed()] == ["other"]


@pytest.mark.full
async def test_a_copy_stays_known_if_its_disk_is_full_or_its_record_is_damaged(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy_files(tmp_path / "original", copy := tmp_path / "copy")
    copy_guard.protect(copy)
    with monkeypatch.context() as patch:
        patch.setattr(copy_guard, "write_stamped", Mock(side_effect=OSError(errno.ENOSPC, "full")))
        async with server(copy) as site:
            assert site.server.resources.starts.is_unclaimed(1)
    copy_guard.write_stamped(tmp_path / "original" / start_record.FILE_NAME, b'{"latest": [1]}')
    for data in (copy, tmp_path / "original"):
        async with server(data) as site:
            assert site.server.resources.starts.is_unclaimed(1)


@pytest.mark.parametrize(
    ("now", "is_elsewhere"),
    [
        ({"path": "new"}, False),
        ({"device": "new"}, False),
        ({"cards": "b c"}, False),
        ({"board": "only root reads this"}, False),
        ({"path": "new", "device": "new"}, True),
        ({"cards": "c"}, True),
        ({"system": "new"}, True),
    ],
)
def test_which_changes_of_the_surroundings_reveal_a_clone(now: dict[str, str], is_elsewhere: bool) -> None:
    before = {"path": "p", "device": "d", "cards": "a b", "system": "s"}
    assert copy_guard.is_elsewhere(before, before | now) is is_elsewhere


@pytest.mark.parametrize(
    ("file", "is_elsewhere"),
    [
        ("nvme0n1/wwid", True),
        ("sda/device/wwid", True),
        ("vda/serial", True),
        ("loop0/loop/backing_file", True),
        ("dm-0/dm/uuid", True),
        ("dm-0/slaves/sda/device/wwid", True),
        ("md0/slaves/sda/device/wwid", False),  # one disk of two was replaced
    ],
)
def test_the_id_of_a_disk_reveals_a_clone_at_the_same_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, file: str, is_elsewhere: bool
) -> None:
    def write(name: str, text: str) -> dict[str, str]:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
        return copy_guard.surroundings(tmp_path)

    monkeypatch.setattr(copy_guard, "_BLOCK_DEVICES", tmp_path)
    number, device = tmp_path.stat().st_dev, file.partition("/")[0].replace("sda", "sda/sda1")
    (tmp_path / f"{os.major(number)}:{os.minor(number)}").symlink_to(device)
    write("sda/sda1/partition", "1")
    write("md0/slaves/sdb/device/wwid", "kept")
    original, rebooted, clone = [write(file, f"LVM-{'same vendor ' * 9}{serial}") for serial in (1, 1, 2)]
    assert [copy_guard.is_elsewhere(original, other) for other in (rebooted, clone)] == [False, is_elsewhere]


@pytest.mark.parametrize(("fstype", "is_elsewhere"), [("btrfs", True), ("zfs", True), ("xfs", False)])
def test_the_id_of_a_subvolume_reveals_a_clone_at_the_same_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fstype: str, is_elsewhere: bool
) -> None:
    def mounted(fsid: int) -> dict[str, str]:
        with monkeypatch.context() as patch:
            patch.setattr(mount_table, "mounts", lambda: [mount_table.MountedAt("0:40", "/", fstype)])
            patch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_fsid=fsid))
            return copy_guard.surroundings(tmp_path)

    assert [copy_guard.is_elsewhere(mounted(1), mounted(fsid)) for fsid in (1, 2)] == [False, is_elsewhere]


@pytest.mark.full
@pytest.mark.needs("disks", "mkfs.btrfs")
@pytest.mark.parametrize("disks", [1, 2])
def test_a_clone_of_whole_btrfs_disks_is_noticed_at_the_same_path(tmp_path: Path, disks: int) -> None:
    def run(*command: str | Path) -> str:
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout.strip()

    def mounted(name: str, *, is_new: bool = False) -> dict[str, str]:
        with ExitStack() as stack:
            loops = []
            for image in sorted((tmp_path / name).iterdir()):
                loops.append(run("losetup", "--find", "--show", image))
                stack.callback(run, "losetup", "--detach", loops[-1])
            if is_new:
                run("mkfs.btrfs", "--quiet", *loops)
            run("mount", "-o", ",".join(f"device={loop}" for loop in loops), loops[0], tmp_path / "data")
            stack.callback(run, "umount", tmp_path / "data")
            return copy_guard.surroundings(tmp_path / "data")

    for name in ("data", "original"):
        (tmp_path / name).mkdir()
    for number in range(disks):
        run("truncate", "--size=256M", tmp_path / "original" / str(number))
    original = mounted("original", is_new=True)
    run("cp", "-r", tmp_path / "original", tmp_path / "clone")
    assert [copy_guard.is_elsewhere(original, mounted(name)) for name in ("original", "clone")] == [False, True]


def test_a_pod_is_the_same_on_every_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def on(node: str, pod: str) -> dict[str, str]:
        for name, value in {"KUBERNETES_SERVICE_HOST": "api", "KEELFS_MACHINE": node, "POD": pod}.items():
            monkeypatch.setenv(name, value)
        monkeypatch.setattr(socket, "gethostname", lambda: node)
        return copy_guard.surroundings(tmp_path)

    machine, first = copy_guard.surroundings(tmp_path), on("a", "meta-0")
    others = on("b", "meta-0"), on("a", "trial-0"), machine
    assert [copy_guard.is_elsewhere(first, other) for other in others] == [False, True, True]


def test_the_longest_greeting_fits_into_a_handshake() -> None:
    start = Start(*[2**64 - 1] * 5)
    greeting = start_record.greeting(StartRecord(start, start, start, claimed=dict.fromkeys(range(1000), 1)))
    assert len(greeting) <= GREETING_MAX
    assert start_record.decode(greeting) == StartRecord(start, start, start)


# --- clusters ---


@asynccontextmanager
async def cluster(root: Path) -> AsyncIterator[list[Node]]:
    """Three nodes whose volume has a trash, and no hold."""
    async with grown_cluster(root) as nodes:
        await set_volume(nodes, '{"trash_days": 1}')
        await set_volume(nodes, CLAIM_JSON)
        assert await holds(nodes) == {"none"}
        yield nodes


async def leader(nodes: Sequence[Node]) -> Node:
    return await until(lambda: next((node for node in nodes if node.leads), None), "a leader")


async def set_volume(nodes: Sequence[Node], changes: str) -> None:
    async with (await leader(nodes)).harness.admin_stub() as stub:
        await stub.SetVolume(admin_pb2.SetVolumeRequest(name="vol", settings_json=changes))


async def holds(nodes: Sequence[Node]) -> set[str]:
    """What the nodes would hold as leaders, once they have caught up."""
    index = (await leader(nodes)).server.store.index_applied
    all_resources = [node.server.resources for node in nodes]
    await until(lambda: all(own.starts.record.is_running and own.store.index_applied >= index for own in all_resources))
    return {"all" if own.starts.is_unclaimed(1) else "old" if own.hold(1).left_ns else "none" for own in all_resources}


async def restart(nodes: Sequence[Node], copied: Sequence[Node] = ()) -> None:
    """Stop these nodes, and start them together, some from copies."""
    for node in nodes:
        await node.stop()
    for node in copied:
        copy_files(node.data, copy := node.data.with_name(f"{node.data.name}-copy"))
        node.data = copy
    await asyncio.gather(*[node.start() for node in nodes])


@pytest.mark.full
async def test_running_voters_vouch_for_nodes_that_restart_or_move(tmp_path: Path) -> None:
    async with cluster(tmp_path) as nodes:
        for node in nodes:
            await restart([node], [node])
            assert await holds(nodes) == {"none"}


@pytest.mark.full
async def test_a_hold_outlasts_a_rolling_restart_and_ends_on_all_nodes(tmp_path: Path) -> None:
    async with cluster(tmp_path) as nodes:
        await restart(nodes, nodes[:1])
        assert await holds(nodes) == {"old"}
        for node in nodes:
            await restart([node])
            assert await holds(nodes) == {"old"}
        await set_volume(nodes, CLAIM_JSON)
        assert await holds(nodes) == {"none"}


@pytest.mark.full
async def test_copies_of_all_nodes_need_one_claim_even_after_a_node_was_added(tmp_path: Path) -> None:
    async with cluster(tmp_path) as nodes:
        await restart(nodes, nodes)
        assert await holds(nodes) == {"all"}
        first = await leader(nodes)
        nodes.append(new := Node(tmp_path, tmp_path / "certs", "n4"))
        join_cluster(RealDisk(), str(new.data), first.server.cluster_id)
        await new.start()
        await add_voter(first, new)
        assert await holds(nodes) == {"all"}
        await first.stop()
        await set_volume(nodes, CLAIM_JSON)
        await first.start()
        assert await holds(nodes) == {"none"}
        await restart(nodes)
        assert await holds(nodes) == {"old"}
