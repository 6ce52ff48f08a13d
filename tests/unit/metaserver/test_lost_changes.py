"""A session that ends with unsettled claims leaves a record, and a rename that would publish them fails once (L13)."""

from __future__ import annotations

import asyncio
import errno
import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from structlog.testing import capture_logs

from keelfs.admin.node import health
from keelfs.cli.commands import status
from keelfs.core import entry as ops
from keelfs.core import keys, lost_changes
from keelfs.core.access.grant import Role
from keelfs.core.cluster import formats
from keelfs.core.lock import claims
from keelfs.metaserver.lease import losses
from keelfs.metaserver.replica import log_format
from keelfs.protos import admin_pb2, raft_pb2
from keelfs.protos import meta_pb2 as pb
from keelfs.raft.errors import NotLeader
from tests.kit.servers.granted import secured
from tests.kit.servers.meta_calls import meta_calls
from tests.kit.servers.mirrored import equal, sites
from tests.kit.servers.stream_peer import Harness, Peer, ino_of, serving
from tests.kit.waiting import until
from tests.unit.metaserver.leased_scene import Mount, mount

KEYS = (keys.LOST_SESSION, keys.LOST_DIRECTORY, keys.LOST_REPORT)


@pytest.fixture(autouse=True)
def short_periods(short_lease: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(losses, "TRIM_INTERVAL_S", 3600)  # the tests trim by themselves


class Job:
    """A server with the directories /ckpt/tmp/ranks and /ckpt/other, and a `publisher` that takes no leases."""

    def __init__(self, harness: Harness) -> None:
        self.harness = harness
        self.inos: dict[str, int] = {}

    async def begin(self) -> Job:
        self.publisher = await self.harness.peer()
        self.inos[""] = self.publisher.root
        for path in ("ckpt", "ckpt/tmp", "ckpt/tmp/ranks", "ckpt/other"):
            parent, name = self.split(path)
            self.inos[path] = ino_of(await self.publisher.change(mkdir=pb.MkDir(parent=parent, name=name, mode=0o755)))
        return self

    def split(self, path: str) -> tuple[int, bytes]:
        parent, _, name = path.rpartition("/")
        return self.inos[parent], name.encode()

    @property
    def leader(self) -> Any:
        return self.harness.server.leader_state

    def stored(self) -> list[bytes]:
        return [key for prefix in KEYS for key, _ in self.harness.server.store.scan(prefix)]

    async def fail_over(self) -> None:
        before, old = self.leader, self.publisher
        self.harness.fail_over()
        await until(lambda: self.leader not in (None, before))
        self.publisher = await self.harness.peer(**secret_of(old))
        self.publisher.seq = old.seq
        await self.publisher.send(pb.ClientFrame())

    async def die_with_the_leader(self, *paths: str) -> Mount:
        """Let a new mount lease these directories, and leave its claims unsettled."""
        await until(lambda: not self.leader.leases.any_grace())
        writer = await mount(self.harness, client="node7")
        for path in paths or ("ckpt/tmp/ranks",):
            assert not (await writer.read(acquire_lease=pb.AcquireLease(ino=self.inos[path], entries_max=99))).errno
        await writer.close()
        await self.fail_over()
        return writer

    async def expire(self, writer: Peer) -> None:
        await self.leader.sessions.close(self.leader.sessions.get(writer.attached.session), expired=True)

    async def lose(self, *paths: str) -> Mount:
        await self.expire(writer := await self.die_with_the_leader(*paths))
        return writer

    async def come_back(self, writer: Peer, **attach: Any) -> Mount:
        """Attach the writer's session again, without answering the recall."""
        resumed = self.harness.stranger(Mount)
        resumed.frozen = True
        return await resumed.attach(leases=True, acknowledges=True, **secret_of(writer), **attach)

    async def rename(self, path: str, new_path: str = "", *, by: Peer | None = None, **request: Any) -> int:
        """Return the errno. Without `new_path`, the entry gets a suffix."""
        (parent, name), (parent2, name2) = self.split(path), self.split(new_path or f"{path}.done")
        rename = pb.Rename(parent=parent, name=name, parent2=parent2, name2=name2)
        return (await (by or self.publisher).change(rename=rename, **request)).errno


def secret_of(peer: Peer) -> dict[str, Any]:
    return {"session": peer.attached.session, "secret": peer.attached.secret}


@pytest.fixture
async def job(tmp_path: Path) -> AsyncIterator[Job]:
    async with serving(tmp_path) as harness:
        yield await Job(harness).begin()


async def test_a_rename_that_waits_for_a_claim_fails_once_when_the_session_ends(job: Job) -> None:
    writer = await job.die_with_the_leader()
    rename = pb.Rename(parent=job.inos["ckpt"], name=b"tmp", parent2=job.inos["ckpt"], name2=b"step")
    publishing = asyncio.create_task(job.publisher.change(rename=rename))
    await until(lambda: job.leader.leases.claims.blocking_s(writer.attached.session))
    await job.expire(writer)
    refusal = await publishing
    assert (refusal.errno, "files may be missing" in refusal.detail) == (errno.EIO, True)
    assert await job.rename("ckpt/tmp") == 0


async def test_each_directory_above_a_loss_is_refused_once_under_any_leader(job: Job) -> None:
    await job.lose()
    assert await job.rename("ckpt/other") == 0
    for path in ("ckpt/tmp/ranks", "ckpt/tmp", "ckpt"):
        await job.fail_over()
        assert await job.rename(path) == errno.EIO
        await job.fail_over()
        await job.leader.leasing.losses.trim()
        assert await job.rename(path, seq=job.publisher.seq) == errno.EIO
        assert await job.rename(path) == 0


async def test_a_rename_fails_once_for_all_earlier_losses_and_again_for_a_later_one(job: Job) -> None:
    await job.lose("ckpt/tmp/ranks")
    await job.lose("ckpt/tmp")
    assert [await job.rename("ckpt/tmp") for _ in range(2)] == [errno.EIO, 0]
    await job.lose("ckpt/tmp/ranks")
    assert [await job.rename("ckpt/tmp.done") for _ in range(2)] == [errno.EIO, 0]


async def test_a_loss_follows_its_directory_into_another_tree(job: Job) -> None:
    await job.lose()
    assert [await job.rename("ckpt/tmp/ranks", "ckpt/other/ranks") for _ in range(2)] == [errno.EIO, 0]
    assert (await job.rename("ckpt/tmp"), await job.rename("ckpt/other")) == (0, errno.EIO)


async def test_a_second_loss_under_one_leader_is_noticed(job: Job) -> None:
    first, second = await job.die_with_the_leader("ckpt/tmp"), await job.die_with_the_leader("ckpt/other")
    await job.expire(first)
    assert await job.rename("ckpt/tmp") == errno.EIO
    await job.expire(second)
    assert await job.rename("ckpt/other") == errno.EIO


async def test_all_attempts_of_a_grpc_rename_fail_also_under_the_next_leader(job: Job) -> None:
    await job.lose()
    publish = {"rename": {"path": "ckpt/tmp", "new_path": "ckpt/step", "request_id": "1"}}
    async with meta_calls(job.harness) as meta:
        assert await meta.errnos(publish, publish) == [errno.EIO] * 2
        await job.fail_over()
        (response,) = (await meta.batch(publish)).responses
        assert (response.error.error_number, "files may be missing" in str(response.error)) == (errno.EIO, True)
        await meta.Rename("ckpt/tmp", new_path="ckpt/step", request_id="2")
        assert await meta.names("ckpt") == ["other", "step"]


def test_the_mark_is_outside_the_bytes_that_a_client_sends() -> None:
    mark = ops.Incomplete((2, 3), "why")
    forged = raft_pb2.Item(incomplete=mark._asdict()).SerializeToString()
    request = forged + pb.Request(seq=1, rename={"name": b"a", "name2": b"b"}).SerializeToString()
    item = ops.Item(1, 1, 0, ops.Rename(0, b"a", 0, b"b", 0, ops.ROOT))
    payload = log_format.encode_payload(1, [(item, request), (item._replace(incomplete=mark), request)])
    assert [item.incomplete for item in log_format.decode_entry(1, payload).items] == [None, mark]


@pytest.mark.parametrize("has_written_back", [False, True])
async def test_a_detach_is_a_loss_unless_the_mount_has_written_back(job: Job, has_written_back: bool) -> None:
    """A successor ends the session of a dead mount with a detach too."""
    resumed = await job.come_back(await job.die_with_the_leader())
    await resumed.send(pb.ClientFrame(returned_all=has_written_back, detach=True))
    await resumed.ending()
    assert bool(job.stored()) != has_written_back
    assert await job.rename("ckpt/tmp") == (0 if has_written_back else errno.EIO)


@pytest.mark.parametrize("detaches", [False, True])
async def test_a_record_ends_when_its_session_has_woken_and_written_back(job: Job, detaches: bool) -> None:
    woken = await job.come_back(await job.lose(), wakes=True)
    await job.leader.leasing.losses.trim()
    assert job.stored()
    assert await job.rename("ckpt", by=woken) == 0  # it has sent its journal before
    await woken.send(pb.ClientFrame(returned_all=True, detach=detaches))
    await (woken.ending() if detaches else until(lambda: job.leader.leases.is_up_to_date(woken.attached.session)))
    await woken.close()
    job.inos["ckpt.done"] = job.inos["ckpt"]
    assert await job.rename("ckpt.done/tmp") == 0
    await job.leader.leasing.losses.trim()
    assert not job.stored()


@pytest.mark.parametrize("cause", ["age", "removal"])
async def test_the_leader_ends_a_record_and_its_reports(job: Job, monkeypatch: pytest.MonkeyPatch, cause: str) -> None:
    monkeypatch.setattr(losses, "TRIM_INTERVAL_S", 0.01)
    await job.lose()
    assert await job.rename("ckpt") == errno.EIO
    assert len(job.stored()) == 3
    if cause == "age":
        monkeypatch.setattr(lost_changes, "KEPT_NS", 0)
    else:
        assert not (await job.publisher.change(rmdir=pb.RmDir(parent=job.inos["ckpt/tmp"], name=b"ranks"))).errno
    assert await job.rename("ckpt/tmp") == 0
    await until(lambda: not job.stored())


async def test_an_administrator_dismisses_one_record(job: Job, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lost_changes, "STEP", 1)
    session = (await job.lose("ckpt/tmp", "ckpt/tmp/ranks")).attached.session
    other = (await job.lose("ckpt/other")).attached.session
    request = admin_pb2.DismissLostChangesRequest(volume="vol", session=session)
    async with job.harness.admin_stub() as stub:
        finding = health._lost_changes_finding((await stub.Status(admin_pb2.StatusRequest())).evidence.lost_changes[-1])
        assert finding.advice.endswith(f"`keelfs client dismiss keel://SERVER/vol {session}`")
        assert re.search(r" \d\d:\d\d:\d\d UTC ", finding.text)
        assert (await stub.DismissLostChanges(request)).client == "node7"
        assert [lost.session for lost in (await stub.Status(admin_pb2.StatusRequest())).evidence.lost_changes] == [other]
        with pytest.raises(grpc.aio.AioRpcError, match="has no lost changes"):
            await stub.DismissLostChanges(request)
    assert [await job.rename(path) for path in ("ckpt/tmp", "ckpt/other")] == [0, errno.EIO]


async def test_many_claims_are_recorded_in_steps_before_the_session_ends(job: Job, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lost_changes, "STEP", 2)
    paths = ("ckpt/tmp", "ckpt/tmp/ranks", "ckpt/other")
    writer = await job.die_with_the_leader(*paths)
    session, logged, call = writer.attached.session, [], job.leader.writes.call

    async def lose_office_at_the_second_step(op: ops.Op, **options: Any) -> ops.Result:
        if isinstance(op, ops.NoteLostChanges):
            logged.append(len(op.directories))
            if len(logged) == 2:
                raise NotLeader(None)
        return await call(op, **options)

    monkeypatch.setattr(job.leader.writes, "call", lose_office_at_the_second_step)
    with pytest.raises(NotLeader):
        await job.expire(writer)
    store = job.harness.server.store
    assert (logged, len(list(claims.of_session(store, session)))) == ([2, 1], 3)
    await job.fail_over()
    await job.expire(writer)
    assert set(lost_changes.directories(store, writer.attached.volume_id, session)) == {job.inos[path] for path in paths}


async def test_a_claim_on_a_removed_directory_is_no_loss(job: Job) -> None:
    writer = await mount(job.harness)
    job.leader.leases.claims.unsettle(writer.attached.session, writer.attached.volume_id, [1 << 30])
    await job.expire(writer)
    assert not job.stored()


@pytest.mark.parametrize("is_finalized", [False, True])
async def test_the_log_names_a_loss_but_only_the_new_format_records_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_finalized: bool
) -> None:
    monkeypatch.setattr(formats, "NEWEST", formats.NEWEST if is_finalized else 10)
    monkeypatch.setattr(losses, "NAMED_MAX", 1)
    async with serving(tmp_path) as harness:
        job, writer = await Job(harness).begin(), await harness.peer(client="node7")
        claimed = (job.inos["ckpt/tmp"], job.inos["ckpt/other"])
        await job.leader.writes.call(ops.SetClaims(writer.attached.session, claimed, ()))  # as an earlier leader has left them
        await job.fail_over()
        with capture_logs() as logs:
            await job.expire(writer)
        (line,) = [line for line in logs if "may lack" in line["event"]]
        assert (line["client"], line["directories"], line["count"]) == ("node7", ["/ckpt/tmp"], 2)
        assert bool(job.stored()) == is_finalized
        assert await job.rename("ckpt/tmp") == (errno.EIO if is_finalized else 0)


async def test_the_status_names_the_mount_and_shows_paths_only_to_administrators(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(losses, "NAMED_MAX", 1)
    async with secured(tmp_path) as site:
        await site.admin.make_volume()
        await site.grant("operator", Role.OPERATOR)
        job = await Job(site.admin).begin()
        await job.lose("ckpt/tmp", "ckpt/other")
        ino = job.inos["ckpt/tmp"]
        for caller, path in ((site.admin, "/ckpt/tmp"), (site.client("operator"), "")):
            async with caller.admin_stub() as stub:
                reply = await stub.Status(admin_pb2.StatusRequest())
            (lost,) = status.describe_server(reply)["lost_changes"]
            assert (lost["volume"], lost["client"], lost["has_more"]) == ("vol", "node7", True)
            assert lost["directories"] == [{"inode": ino, "path": path}]
            text = health._lost_changes_finding(reply.evidence.lost_changes[0]).text
            assert "'node7'" in text
            assert text.endswith(f"{repr(path) if path else f'inode {ino}'} and other directories")
            assert (b"ckpt" in reply.SerializeToString()) == bool(path)


async def test_a_mirror_gets_the_record_and_the_report(tmp_path: Path) -> None:
    async with sites(tmp_path, "west") as (source, mirror):
        job = await Job(source).begin()
        await job.lose()
        assert await job.rename("ckpt/tmp") == errno.EIO
        await equal(source, mirror)
        assert Job(mirror).stored() == job.stored() != []
