"""The gateway in combination with encryption, failover and mirrors, and with many or large objects."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from keelfs.protos import meta_pb2 as pb
from tests.kit.real.cluster import Cluster, connect
from tests.kit.real.gateways import PART, Gateway, Keys, everything_in, refused, upload_parts
from tests.kit.stores.object_servers import CREDENTIALS
from tests.kit.stores.strict_s3 import StrictS3
from tests.kit.waiting import wait_for


@contextlib.contextmanager
def presigned(home: Path, count: int = 1, *options: object, **variables: str) -> Iterator[Cluster]:
    """Run a cluster whose clients use presigned URLs. Only the servers get the store's credentials and `variables`."""
    with (
        StrictS3().running() as store,
        Cluster(home, count, env=CREDENTIALS, store=f"s3://data?endpoint=http://127.0.0.1:{store.port}") as cluster,
    ):
        for node in cluster.nodes.values():
            node.env |= CREDENTIALS | variables
        cluster.start("--data-access", "presigned", *options)
        cluster.env = {name: value for name, value in cluster.env.items() if name not in CREDENTIALS}
        yield cluster


@pytest.mark.full
@pytest.mark.needs("fuse")
def test_an_encrypted_upload_survives_a_failover_but_not_session_expiry(home: Path) -> None:
    (key := home / "key").write_text(os.urandom(32).hex())
    key.chmod(0o600)
    with presigned(home, 3, "--key-file", key, "--compression", "lz4", KEELFS_KEY_FILE=str(key)) as cluster:
        (folder := cluster.mount("mnt", "--key-file", key) / "team/bucket").mkdir(parents=True)
        keys, parts = Keys(cluster), (os.urandom(PART), b"an end that is kept in the metadata")
        keys.grant("team", "team")
        with Gateway(keys, "s3", "--key-file", key) as gateway:
            s3 = gateway.client()
            surviving_upload, expired_upload = (
                upload_parts(s3, "bucket", "kept", *parts),
                upload_parts(s3, "bucket", "lost", b"part"),
            )
            cluster.kill(cluster.leader())
            s3.complete_multipart_upload(**surviving_upload)
            assert (folder / "kept").read_bytes() == b"".join(parts)
            name, leader = f"(process {gateway.process.pid})", cluster.place(cluster.leader()).listen
            assert name in cluster.keelfs("status", leader, "--json").stdout
            gateway.process.send_signal(signal.SIGSTOP)
            wait_for(lambda: name not in cluster.keelfs("status", leader, "--json").stdout, "its end", every_s=1)
            gateway.process.send_signal(signal.SIGCONT)
            wait_for(lambda: gateway.raw("PUT", "/bucket/new", b"new")[0] == 200, "a new session", every_s=0.2)
            with refused("NoSuchUpload"):
                s3.complete_multipart_upload(**expired_upload)
            assert everything_in(folder) == ["kept", "new"]


@pytest.mark.full
@pytest.mark.needs("fuse")
def test_two_sites_agree_on_a_conditional_write(keys: Keys, s3: Any, folder: Path, bucket: str) -> None:
    etag = s3.put_object(Bucket=bucket, Key="k", Body=b"one")["ETag"]
    with keys.cluster.mirror("away") as mirror:
        mirror.server.start()
        wait_for(lambda: "follows" in mirror.keelfs("mirror", "status", mirror.address).stdout, "the copy", every_s=0.3)
        mirror_keys = Keys(mirror)
        mirror_keys.add("team", **keys.tables["team"])
        with Gateway(mirror_keys) as gateway:
            mirror_s3 = gateway.client()
            newer = s3.put_object(Bucket=bucket, Key="k", Body=b"two", IfMatch=etag)["ETag"]
            with refused("PreconditionFailed"):
                mirror_s3.put_object(Bucket=bucket, Key="k", Body=b"lost", IfMatch=etag)
            newest = mirror_s3.put_object(Bucket=bucket, Key="k", Body=b"three", IfMatch=newer)["ETag"]
            assert [entry["ETag"] for entry in mirror_s3.list_objects_v2(Bucket=bucket)["Contents"]] == [newest]
        mirror_id = mirror.status()["cluster_id"]
    keys.cluster.keelfs("mirror", "forget", mirror_id, keys.cluster.address)  # or the shared cluster would delete nothing more
    assert (folder / "k").read_bytes() == b"three"


async def _fill(url: str, count: int) -> None:
    """Create `count` empty files in the root, in a scrambled order."""
    meta = await connect(url)
    for first in range(0, count, 1000):
        names = (b"%07d" % (number * 7919 % count) for number in range(first, first + 1000))
        creations = (pb.MkNod(parent=meta.root, name=name, mode=0o100644, cred=pb.Cred(skip_checks=True)) for name in names)
        await asyncio.gather(*(meta.change(pb.Request(mknod=mknod)) for mknod in creations))
    await meta.close()


def _peak_mib(pid: int) -> int:
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) >> 10


@pytest.mark.full
@pytest.mark.needs("fuse")
def test_a_paginated_listing_is_complete_while_the_directory_is_written_to(home: Path) -> None:
    """bench/listings.py measures a million keys."""
    count = 10_000
    with Cluster(home) as cluster:
        cluster.start()
        keys = Keys(cluster)
        keys.add("team", bucket="all")
        asyncio.run(_fill(cluster.url, count))
        with Gateway(keys) as gateway:
            listed_count, token = 0, [b""]
            while token:
                page = gateway.raw("GET", f"/all?list-type=2&continuation-token={quote(token[0])}")[1]
                names, token = re.findall(rb"<Key>(.*?)<", page), re.findall(rb"<NextContinuationToken>(.*?)<", page)
                assert names == [b"%07d" % number for number in range(listed_count, listed_count + 1000)]
                listed_count += 1000
                assert gateway.raw("PUT", f"/all/-{listed_count}")[0] == 200
    assert listed_count == count


@pytest.mark.full
@pytest.mark.needs("fuse")
def test_the_memory_of_an_upload_does_not_grow_with_its_size(keys: Keys, folder: Path, bucket: str) -> None:
    part = os.urandom(64 << 20)
    with Gateway(keys) as gateway:
        s3 = gateway.client()
        s3.complete_multipart_upload(**upload_parts(s3, bucket, "k", *[part] * 16))
        peak = _peak_mib(gateway.process.pid)
    assert (folder / "k").stat().st_size == 1 << 30
    assert peak < 512
    (folder / "k").unlink()
