"""While the mount cannot update a copy, descriptors are no more stale than docs/concepts/passthrough.md allows."""

from __future__ import annotations

import contextlib
import errno
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.kit.outcomes import errno_of
from tests.kit.real.backed import MIB, SIZE, contents, is_backed, open_backed
from tests.kit.real.cluster import VOLUME, Cluster, reach_through
from tests.kit.real.tcp_proxy import Proxy
from tests.kit.stores.object_servers import Bucket
from tests.kit.syscalls import copy_file_range
from tests.kit.waiting import wait_for

pytestmark = pytest.mark.full  # each waits until the mount or the leader gives up


def overwrite(path: Path, old: bytes) -> bytes:
    """Overwrite the first MiB, and return the file's new contents once the change is acknowledged."""
    new = os.urandom(MIB) + old[MIB:]
    with path.open("r+b") as file:
        file.write(new[:MIB])
    return new


def test_a_revoked_mount_refuses_opens_and_stops_updating_its_backing_files(cluster: Cluster, home: Path):
    there, url, old = cluster.mountpoint / "team/model", f"{cluster.url}/team", os.urandom(SIZE)
    there.parent.mkdir()
    there.write_bytes(old)
    cluster.keelfs("grant", "add", "team", url)
    cluster.keelfs("token", "create", url, "--grant", "team", "--out", home / "token")
    top = cluster.mount("revoked", "--passthrough", "1G", "--token-file", home / "token", url=url)
    with open(open_backed(top, top / "model"), "rb") as reader:
        cluster.keelfs("grant", "revoke", "team", url)
        wait_for(lambda: errno_of((top / "model").read_bytes) == errno.EACCES, "the revocation")
        new = overwrite(there, old)
        assert (errno_of((top / "model").read_bytes), contents(reader.fileno())) == (errno.EACCES, old)
        cluster.keelfs("grant", "add", "team", url)
        wait_for(lambda: contents(reader.fileno()) == new, "the copy to catch up", every_s=0.05)
        assert is_backed(top, reader.fileno())
    cluster.unmount("revoked")


def test_a_partitioned_mount_refreshes_its_passthrough_copy_after_reconnecting(cluster: Cluster):
    there, old = cluster.mountpoint / "cut-off", os.urandom(SIZE)
    there.write_bytes(old)
    with Proxy(int(cluster.address.rpartition(":")[2])) as proxy, ThreadPoolExecutor(1) as thread:
        reach_through(proxy.port)
        top = cluster.mount("far", "--passthrough", "1G", url=f"keel://127.0.0.1:{proxy.port}/{VOLUME}")
        with open(open_backed(top, top / there.name), "rb") as reader:
            proxy.off()
            try:
                new = overwrite(there, old)
                opening = thread.submit((top / there.name).read_bytes)
                assert contents(reader.fileno()) == old
            finally:
                proxy.on()
            assert opening.result() == contents(reader.fileno()) == new
            newer = overwrite(there, new)  # the mount is asked to acknowledge again
            assert contents(reader.fileno()) == newer
            assert is_backed(top, reader.fileno())
        cluster.unmount("far")


def test_passthrough_sees_truncations_and_opens_no_stale_copy_during_a_store_outage(
    cluster: Cluster, moto: int, monkeypatch: pytest.MonkeyPatch
):
    url, old, new = cluster.url_of("remote"), os.urandom(SIZE), os.urandom(MIB)
    with contextlib.ExitStack() as stack:
        proxy = stack.enter_context(Proxy(moto))
        bucket = stack.enter_context(contextlib.closing(Bucket(moto, proxy.port)))
        monkeypatch.setattr(cluster, "env", {**cluster.env, **bucket.env})
        cluster.keelfs("format", url, "--store", bucket.url)
        there = cluster.mount("writer", url=url)
        stack.callback(cluster.unmount, "writer")
        (there / "model").write_bytes(old)
        (there / "patch").write_bytes(new)
        top = cluster.mount("reader", "--passthrough", "1G", "--no-prefetch", url=url)
        stack.callback(cluster.unmount, "reader")
        reader = stack.enter_context(open(open_backed(top, top / "model"), "rb")).fileno()
        thread = stack.enter_context(ThreadPoolExecutor(1))
        proxy.off()
        try:
            os.truncate(there / "model", 2 * MIB)
            assert contents(reader) == old[: 2 * MIB]
            with (there / "patch").open("rb") as patch, (there / "model").open("r+b") as model:
                assert copy_file_range(patch.fileno(), model.fileno(), MIB) == MIB  # the writer needs no store for this
            opening = thread.submit((top / "model").read_bytes)
            assert contents(reader) == old[: 2 * MIB]
        finally:
            proxy.on()
        assert opening.result() == contents(reader) == new + old[MIB : 2 * MIB]
