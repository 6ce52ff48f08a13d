"""A source that starts while its mirror is away, with real mounts whose programs go on working."""

from __future__ import annotations

import errno
import fcntl
import io
import json
import os
import signal
import subprocess
import sys
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, redirect_stderr
from pathlib import Path

import pytest

from keelfs.config.target import require_mount
from keelfs.protos import meta_pb2 as pb
from keelfs.rpc.mount_client import MountChannel
from tests.kit.real.cluster import Cluster
from tests.kit.real.pod_traits import Trait
from tests.kit.real.sites import await_copy
from tests.kit.waiting import DEADLINE_S, let_pass, wait_for

pytestmark = pytest.mark.full

TTL_S = 4


def write(path: Path) -> None:
    with open(path, "wb") as file:
        file.write(b"new" * 10_000)
        file.flush()
        os.fsync(file.fileno())


def lock(path: Path) -> None:
    with open(path, "rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)


def awaited(source: Cluster) -> list[int]:
    """Return the Raft groups that wait for a mirror."""
    with source.admin() as client:
        return [group for group, own in client.each_group().items() if own.mirror_status().awaited]


def lease_directory(top: Path) -> Path:
    """Work alone in a new directory, as a mount does that gets an exclusive lease."""
    (directory := top / "leased").mkdir()
    for number in range(100):
        (directory / str(number)).write_bytes(b"old")
    write(directory / "synced")
    return directory


def require_waiting(changes: list[Future[None]]) -> None:
    let_pass(2 * TTL_S, "a change would return, and a session would expire")
    assert [change.done() for change in changes] == [False] * len(changes)


def test_changes_wait_through_a_failover_and_go_on_when_the_mirror_answers(home: Path) -> None:
    with ThreadPoolExecutor() as pool, Cluster(home, 3, ("--session-ttl", f"{TTL_S}s"), groups=2) as source:
        source.start()
        with source.mirror("away") as away, source.mirror("near") as near:
            away.server.start()
            near.server.start()
            directory = lease_directory(source.mount("a"))
            write(home / "a/file")
            far = source.mount("far", url=near.url)
            wait_for((far / "file").exists, "the file to reach the mirror")
            away.stop()
            for name in source.nodes:
                source.freeze(name)  # or it would start the server of its second Raft group again
                os.kill(source.group_pid(name, 2), signal.SIGKILL)
            source.kill(*source.nodes)
            source.start_nodes()
            wait_for(lambda: awaited(source) == [1, 2], "both Raft groups to wait")
            reader = source.mount("reader", "--prefer-node", source.place(min(source.nodes.keys() - {source.leader()})).listen)
            changes = [pool.submit(write, path) for path in (directory / "new", far / "forwarded", reader / "leased/proxied")]
            changes.append(pool.submit(lock, reader / "file"))
            source.kill(leader := source.leader())
            source.start_nodes([leader])
            require_waiting(changes)
            assert (reader / "file").read_bytes() == b"new" * 10_000
            assert len(os.listdir(source.mount("late") / "leased")) == 101
            source.unmount("late")
            status = source.keelfs("status", source.address, "--check", check=False)
            assert status.returncode
            assert "keelfs mirror proceed" in status.stdout + status.stderr
            away.server.start()
            for change in changes:
                change.result(DEADLINE_S)
            wait_for(lambda: not awaited(source), "the wait to end in both Raft groups")
            assert (reader / "leased/new").read_bytes() == (directory / "proxied").read_bytes() == b"new" * 10_000

            away.stop()
            source.stop()
            source.start_nodes()
            wait_for(lambda: awaited(source) == [1, 2], "both Raft groups to wait again")
            snapshot = pool.submit(source.keelfs, "snapshot", "create", source.url, "one")
            assert source.keelfs("mirror", "proceed", source.address, check=False).returncode  # nobody confirms
            assert "accepts changes now" in source.keelfs("mirror", "proceed", source.address, "--yes").stderr
            assert not awaited(source)
            snapshot.result(DEADLINE_S)
            for name in ("far", "reader", "a"):
                source.unmount(name)


@pytest.mark.parametrize("link_is_first", [False, True])
def test_a_replaced_source_loses_only_what_it_had_accepted_before_and_names_that(home: Path, link_is_first: bool) -> None:
    with ThreadPoolExecutor() as pool, Cluster(home) as old:
        old.start()
        with old.mirror("new", "--store", f"file://{home}/copies") as new:
            new.server.start()
            top = old.mount("a")
            write(top / "kept")
            await_copy(old, new)
            new.stop()
            directory = lease_directory(top)
            old.server.kill()
            new.server.start()
            new.keelfs("mirror", "promote", new.address, "--yes", "--force")
            if not link_is_first:
                new.stop()
            old.server.start()
            changes = [pool.submit(write, path) for path in (directory / "late", top / "late")]
            if not link_is_first:
                require_waiting(changes)
                assert old.keelfs("status", old.address, "--check", check=False).returncode
                new.server.start()
            assert [getattr(change.exception(DEADLINE_S), "errno", 0) for change in changes] == [errno.EROFS] * 2
            assert old.keelfs("status", old.address, "--check", check=False).returncode
            assert old.keelfs("mirror", "proceed", old.address, "--yes", check=False).returncode
            lost = map(json.loads, old.keelfs("mirror", "lost", old.address, "--json").stdout.splitlines())
            names = {"/leased", "/leased/synced", *(f"/leased/{number}" for number in range(100))}
            assert {change["path"] for change in lost} == names
            old.kill_mount("a")


def test_commands_explain_their_wait_and_a_lost_snapshot_is_listed(home: Path) -> None:
    with Cluster(home) as old:
        old.start()
        with old.mirror("new") as new:
            new.server.start()
            assert "this is a mirror" in new.keelfs("volume", "dump", new.url, home / "dump", check=False).stderr
            top = old.mount("a", traits=Trait.NONE)  # a mount relays only the commands of users whom it can see
            old.server.kill()
            new.keelfs("mirror", "promote", new.address, "--yes", "--force")
            new.stop()
            old.server.start()
            words = ["timeout", str(DEADLINE_S), sys.executable, "-m", "keelfs", "snapshot", "create", old.url, "direct"]
            with (
                subprocess.Popen(words, env=old.env, stderr=subprocess.PIPE, text=True) as direct,
                closing(MountChannel(require_mount(top, ""), b"")) as channel,
                redirect_stderr(io.StringIO()) as said,
            ):
                assert direct.stderr is not None
                assert "keelfs mirror proceed" in direct.stderr.readline()
                number = channel.send(pb.Request(create_snapshot=pb.CreateSnapshot(ino=channel.root, name=b"relayed")))
                wait_for(lambda: channel.poll(number) or "keelfs mirror proceed" in said.getvalue(), "the reason")
                assert "does not know yet" in old.keelfs("mirror", "lost", old.address, check=False).stderr
                old.keelfs("mirror", "proceed", old.address, "--yes")
                wait_for(lambda: channel.poll(number), "the relayed snapshot")
                assert not direct.wait()
            assert "keelfs mirror proceed" in said.getvalue()
            new.server.start()
            wait_for(lambda: not old.keelfs("mirror", "lost", old.address, check=False).returncode, "the fence")
            lost = map(json.loads, old.keelfs("mirror", "lost", old.address, "--json").stdout.splitlines())
            assert sorted(change["details"]["name"] for change in lost if change["op"] == "create_snapshot") == [
                "direct",
                "relayed",
            ]
            old.kill_mount("a")
