"""Leases under quotas of users and groups (invariant L3). Each scene ends with a check that no answered change was refused."""

from __future__ import annotations

import asyncio
import errno
import random
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, Final

import pytest

from keelfs.base.errors import FsError
from keelfs.client.lease import demand
from keelfs.client.operations import Caller
from keelfs.core import footprint, keys
from keelfs.core.entry import QUOTA_GROUP, QUOTA_USER, SetAttrValid
from keelfs.core.space import quotas
from keelfs.core.space.accounts import DEFAULT_ID
from keelfs.metaserver.lease import headroom
from keelfs.metaserver.serving.changes import LoggedChanges
from keelfs.protos import meta_pb2 as pb
from tests.kit.budget import Budget
from tests.kit.waiting import until
from tests.unit.client.lease_scene import Mount, Scene, scene

MIB: Final = 1 << 20
ANN, BEN = Caller(7, 70, 1), Caller(8, 80, 2)


@pytest.fixture
def small_windows(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (footprint, headroom):
        monkeypatch.setattr(module, "WINDOW_BYTES", 8 * footprint.CHANGE_BYTES)
    monkeypatch.setattr(headroom, "WINDOW_CHANGES", 8)


@pytest.fixture
async def both(tmp_path: Path) -> AsyncIterator[Scene]:
    async with scene(tmp_path, trash_days=1) as mounts:
        yield mounts


async def change(mount: Mount, kind: str, path: str, **fields: Any) -> None:
    await mount.meta.change(pb.Request(**{kind: {"ino": await mount.ino(path), **fields}}))


async def fill(mount: Mount, directory: str, caller: Caller = ANN) -> int:
    """Create empty files until the quota is exhausted, and return how many were created."""
    for n in range(1000):
        try:
            await mount.write(f"{directory}/{caller.uid}-{n}", who=caller)
        except FsError as error:
            assert error.errno == errno.EDQUOT  # noqa: PT017
            return n
    raise AssertionError("the quota does not hold")


async def allocate_in_journal(both: Scene) -> None:
    """Make mount `one` allocate 20 MiB for ANN locally. The change waits in the journal behind a pack."""
    await both.one.mkdir("held")
    await both.one.write("held/first", b"reserves quota for further writes", who=ANN)
    await both.one.write("held/f", bytes(9000), who=ANN)
    await change(both.one, "fallocate", "held/f", length=20 * MIB)
    assert await both.one.holds("held/f")


@pytest.mark.full
@pytest.mark.parametrize(("kind", "number"), [(QUOTA_USER, 7), (QUOTA_USER, DEFAULT_ID), (QUOTA_GROUP, 99)])
async def test_leaseholders_fill_the_quota_of_an_owner_exactly(
    both: Scene, small_windows: None, kind: int, number: int
) -> None:
    """The files inherit their group from setgid directories. The limit is set while these directories are leased."""
    places = ((both.one, "one"), (both.two, "two"))
    for mount, path in places:
        await mount.mkdir(path)
        await change(mount, "setattr", path, valid=SetAttrValid.MODE | SetAttrValid.GID, mode=0o2777, gid=99)
    await both.limit_owner(kind, number, inodes=100)
    for mount, path in places:
        await mount.take(path)
        await mount.write(f"{path}/first", who=ANN)
        assert await mount.holds(f"{path}/first")
    created = sum(await asyncio.gather(*[fill(mount, path) for mount, path in places]))
    assert created == (96 if kind == QUOTA_GROUP else 98)


async def test_an_owner_near_the_limit_causes_no_recall_for_other_owners(both: Scene) -> None:
    await both.limit_owner(QUOTA_USER, ANN.uid, inodes=5)
    await both.limit_owner(QUOTA_USER, BEN.uid, bytes=1 << 30)
    for path in ("ann", "ben"):
        await both.one.mkdir(path)
    await both.one.write("ben/f", b"data", who=BEN)
    assert await fill(both.one, "ann") == 5
    with pytest.raises(FsError, match="EDQUOT"):
        await change(both.one, "setattr", "ben/f", valid=SetAttrValid.UID, uid=ANN.uid)
    await both.one.write("ben/g", b"data", who=BEN)
    assert await both.one.holds("ben/g")
    assert not both.harness.server.leader_state.leases.recalled


@pytest.mark.full
@pytest.mark.parametrize("operation", ["fallocate", "chown", "chown in progress", "clone", "after its journal"])
async def test_a_remote_change_cannot_use_quota_reserved_by_a_leaseholder(both: Scene, operation: str) -> None:
    await both.limit_owner(QUOTA_USER, ANN.uid, bytes=500 * MIB)
    other_mount, size = both.two, (245 if operation == "clone" else 490) * MIB
    await other_mount.write("large", who=BEN if operation.startswith("chown") else ANN)
    if operation in ("chown", "clone"):
        await change(other_mount, "fallocate", "large", length=size)
    ino = await other_mount.ino("large")
    await other_mount.mkdir("own")
    await change(other_mount, "setattr", "", valid=SetAttrValid.MODE, mode=0o777)
    await allocate_in_journal(both)
    if operation == "after its journal":
        await other_mount.write("own/large", who=ANN)
        ino = await other_mount.ino("own/large")
    grow, chown = {"fallocate": {"ino": ino, "length": size}}, {"setattr": {"ino": ino, "valid": SetAttrValid.UID, "uid": 7}}
    clone = {"clone": {"ino": ino, "parent": other_mount.fs.root, "name": b"copy", "cred": {"uid": ANN.uid}}}
    changes = {"chown": [chown], "chown in progress": [chown, grow], "clone": [clone]}.get(operation, [grow])
    with pytest.raises(FsError, match="EDQUOT"):
        await asyncio.gather(*[other_mount.meta.change(pb.Request(**fields)) for fields in changes])
    await both.one.sync()


async def test_an_owner_whose_usage_drops_to_zero_gets_the_default_limits(both: Scene) -> None:
    await both.one.write("older than the defaults", who=ANN)
    await both.limit_owner(QUOTA_USER, DEFAULT_ID, inodes=3)
    await both.one.mkdir("d")
    await both.one.write("d/f", who=ANN)
    for path in ("d/f", "older than the defaults"):
        await both.one.unlink(path)
    await both.one.sync()
    assert await fill(both.one, "d") == 3


async def test_quota_that_a_trash_restore_could_need_is_not_reserved_for_a_lease(both: Scene) -> None:
    await both.limit_owner(QUOTA_USER, ANN.uid, bytes=500 * MIB)
    await both.one.write("large", who=ANN)
    await change(both.one, "fallocate", "large", length=490 * MIB)
    await both.one.unlink("large")
    await both.one.mkdir("d")
    await both.one.write("d/f", who=ANN)
    assert not await both.one.holds("d/f")


async def test_user_quota_reservations_are_released_with_the_last_lease(both: Scene) -> None:
    await both.limit_owner(QUOTA_USER, ANN.uid, bytes=500 * MIB)
    await allocate_in_journal(both)
    await both.two.read("held/first")
    assert both.one.meta.router.state.owners is None
    assert not both.harness.server.leader_state.leases.headroom.reserved(both.one.meta.session_id)


async def test_owner_quota_is_reserved_again_if_a_new_lease_races_with_the_last_release(
    both: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    await both.limit_owner(QUOTA_USER, ANN.uid, bytes=500 * MIB)
    leaseholder, answers, return_result = both.one, [], LoggedChanges._return_result
    await leaseholder.mkdir("last")
    await leaseholder.write("last/f", who=ANN)
    await leaseholder.unlink("last/f")
    await leaseholder.sync()
    with monkeypatch.context() as patch:  # as if another mount were slow to acknowledge
        patch.setattr(LoggedChanges, "_return_result", lambda *args: answers.append(args))
        removing = asyncio.ensure_future(
            leaseholder.meta.change(pb.Request(rmdir={"parent": leaseholder.fs.root, "name": b"last"}))
        )
        await until(lambda: answers)
    await leaseholder.mkdir("next")
    return_result(*answers[0])
    await removing
    await leaseholder.write("next/f", who=ANN)
    assert await leaseholder.holds("next/f")
    assert both.harness.server.leader_state.leases.headroom.reserved(leaseholder.meta.session_id)


async def test_a_mount_reserves_quota_for_every_owner_that_the_leader_may_charge(both: Scene) -> None:
    """The leader must assume the owners if it does not know the parent yet. Without their reservations, it refuses the journal
    of a restricted mount (growth.py).
    """
    await both.limit_owner(QUOTA_USER, ANN.uid, bytes=500 * MIB)
    await both.one.mkdir("shared")
    await change(both.one, "setattr", "shared", valid=SetAttrValid.MODE | SetAttrValid.GID, mode=0o2777, gid=99)
    await both.one.write("shared/f", who=ANN)
    create = pb.Create(parent=1 << 40, cred={"uid": ANN.uid, "gid": ANN.gid, "skip_checks": True})
    assert both.one.meta.router.state.owners >= set(footprint.owners(both.harness.server.store, "create", create))


async def work(both: Scene, rng: random.Random, worker: int, steps: int) -> None:
    mount, top, files = (both.one, both.two)[worker % 2], f"w{worker}", []
    await mount.mkdir(top)
    for step in range(steps):
        caller, kind = rng.choice((ANN, BEN)), rng.randrange(8) if files else 0
        try:
            if kind < 3:
                await mount.write(f"{top}/{step}", who=caller)
                files.append(f"{top}/{step}")
            elif kind < 5:
                await change(mount, "fallocate", rng.choice(files), length=rng.choice((5000, 60_000, 300_000)))
            elif kind == 5:
                await change(mount, "setattr", rng.choice(files), valid=rng.choice((2, 4, 6)), uid=caller.uid, gid=caller.gid)
            elif kind == 6:
                await change(mount, "setattr", top, valid=5, mode=rng.choice((0o777, 0o2777)), gid=caller.gid)
            else:
                await mount.unlink(files.pop(rng.randrange(len(files))))
        except FsError as error:
            assert error.errno == errno.EDQUOT  # noqa: PT017


@pytest.mark.full
async def test_random_changes_stay_within_the_quotas_of_owners(
    tmp_path_factory: pytest.TempPathFactory, small_windows: None, monkeypatch: pytest.MonkeyPatch, budget: Budget
) -> None:
    monkeypatch.setattr(demand.Demand, "count", lambda *_, **__: 1000)
    for seed in budget.seeds():
        async with scene(tmp_path_factory.mktemp("round"), trash_days=seed % 2) as both:
            await both.limit_owner(QUOTA_USER, DEFAULT_ID, bytes=3 * MIB)
            await both.limit_owner(QUOTA_GROUP, BEN.gid, bytes=2 * MIB)
            await asyncio.gather(*[work(both, random.Random(f"{seed} {n}"), n, 100) for n in range(4)])
            for mount in (both.one, both.two):
                await mount.sync()
            server, volume = both.harness.server, both.one.meta.attachment.volume_id
            assert server.leader_state.leases.recalled
            for kind, number in ((keys.USER, ANN.uid), (keys.USER, BEN.uid), (keys.GROUP, BEN.gid)):
                account = quotas.of_owner(server.store, volume, kind, number)
                assert account.bytes <= account.limits.bytes
