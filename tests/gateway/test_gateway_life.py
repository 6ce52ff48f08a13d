"""The gateway with other features, in the container image, and with many keys."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
import yaml

from keelfs.gateway.serving import HEALTH
from keelfs.protos import meta_pb2 as pb
from tests.access.strict_s3 import strict_s3
from tests.cluster import Cluster, connect
from tests.debian import run
from tests.gateway.site import PART, SECRET, Gateway, Keys, everything_in, login, refused, upload_parts
from tests.integration.object_servers import CREDENTIALS
from tests.kubernetes.harness.containers import KEELFS, USER, keelfs_image
from tests.waiting import wait_for

ROOT = Path(__file__).resolve().parents[2]
DEPLOYMENT, SERVICE = yaml.safe_load_all((ROOT / "packaging/kubernetes/gateway.yaml").read_text())
POD = DEPLOYMENT["spec"]["template"]
[CONTAINER] = POD["spec"]["containers"]


def test_the_parts_of_the_kubernetes_example_fit_together() -> None:
    probe, [port] = CONTAINER["readinessProbe"]["httpGet"], SERVICE["spec"]["ports"]
    assert (CONTAINER["image"], CONTAINER["securityContext"]["runAsUser"], probe["path"]) == (KEELFS, USER, HEALTH)
    assert f"--listen=0.0.0.0:{probe['port']}" in CONTAINER["args"]
    assert port["targetPort"] == probe["port"]
    assert SERVICE["spec"]["selector"] == DEPLOYMENT["spec"]["selector"]["matchLabels"] == POD["metadata"]["labels"]
    assert [one["name"] for one in CONTAINER["volumeMounts"]] == [one["name"] for one in POD["spec"]["volumes"]]


@contextlib.contextmanager
def presigned(home: Path, count: int = 1, *options: object, **variables: str) -> Iterator[Cluster]:
    """Only the servers have the keys of the store, and these variables."""
    with (
        strict_s3() as store,
        Cluster(home, count, env=CREDENTIALS, store=f"s3://data?endpoint=http://127.0.0.1:{store.port}") as cluster,
    ):
        for node in cluster.nodes.values():
            node.env |= CREDENTIALS | variables
        cluster.start("--data-access", "presigned", *options)
        cluster.env = {name: value for name, value in cluster.env.items() if name not in CREDENTIALS}
        yield cluster


@pytest.fixture
def container() -> Iterator[str]:
    """The name of a container of buildah, with the files of the image."""
    with keelfs_image() as image:
        name = run("buildah", "from", image).strip()
    yield name
    run("buildah", "rm", name)


@pytest.mark.soak
@pytest.mark.fuse
@pytest.mark.parametrize("protocol", ["s3", "webdav"])
def test_the_image_runs_the_kubernetes_example(protocol: str, container: str, home: Path) -> None:
    """In the image's files, as its user and without /dev/fuse, but without Kubernetes."""
    root = Path(run("buildah", "mount", container).strip())
    variables = json.loads(run("buildah", "inspect", container))["OCIv1"]["config"]["Env"]
    with presigned(home) as cluster:
        (top := cluster.mount("mnt") / "analytics").mkdir()
        os.chown(top, USER, USER)
        keys = Keys(cluster)
        keys.grant("analytics", "analytics")
        guide = re.search(
            r"--from-file=keys.toml=/dev/stdin <<END\n(.*?)END", (ROOT / "docs/guides/gateway.md").read_text(), re.DOTALL
        )
        for name in ("keys", "analytics"):
            (root / name).mkdir()
        (root / "keys/keys.toml").write_text(guide[1].replace("$SECRET", SECRET))
        for source, name in (("ca.crt", "ca.crt"), ("analytics.crt", "tls.crt"), ("analytics.key", "tls.key")):
            shutil.copy(keys.certs / source, root / "analytics" / name)
        for path in (*root.glob("keys/*"), *root.glob("analytics/*")):
            os.chown(path, 0, POD["spec"]["securityContext"]["fsGroup"])
            path.chmod(POD["spec"]["volumes"][0]["secret"]["defaultMode"])
        gateway = Gateway(keys)
        changes = {"$(SERVERS)/main": f"{cluster.address}/test", "0.0.0.0:7440": f"127.0.0.1:{gateway.port}", "s3": protocol}
        words = [re.sub("|".join(map(re.escape, changes)), lambda found: changes[found[0]], word) for word in CONTAINER["args"]]
        env = dict(one.split("=") for one in variables) | {
            one["name"]: one["value"] for one in CONTAINER["env"] if "value" in one
        }
        with subprocess.Popen(
            [shutil.which("chroot"), f"--userspec={USER}:{USER}", root, "keelfs", *words], env=env
        ) as process:
            try:
                wait_for(lambda: process.poll() is not None or _is_healthy(gateway), "the gateway", every_s=0.2)
                data = os.urandom(100_000)
                if protocol == "s3":
                    with contextlib.closing(gateway.client("analytics")) as s3:
                        s3.put_object(Bucket="analytics", Key="k", Body=data)
                else:
                    assert gateway.send("PUT", "/k", login("analytics"), data)[0] == 201
                assert (top / "k").read_bytes() == data
            finally:
                process.terminate()
        assert process.returncode == 0


def _is_healthy(gateway: Gateway) -> bool:
    with contextlib.suppress(ConnectionError):
        return gateway.send("GET", HEALTH, {})[0] == 200
    return False


@pytest.mark.soak
@pytest.mark.fuse
def test_an_upload_to_an_encrypted_volume_survives_a_failover_but_not_the_end_of_its_session(home: Path) -> None:
    (key := home / "key").write_text(os.urandom(32).hex())
    key.chmod(0o600)
    with presigned(home, 3, "--key-file", key, "--compression", "lz4", KEELFS_KEY_FILE=str(key)) as cluster:
        (folder := cluster.mount("mnt", "--key-file", key) / "team/bucket").mkdir(parents=True)
        keys, parts = Keys(cluster), (os.urandom(PART), b"an end that is kept in the metadata")
        keys.grant("team", "team")
        with Gateway(keys, "s3", "--key-file", key) as gateway:
            s3 = gateway.client()
            kept, lost = upload_parts(s3, "bucket", "kept", *parts), upload_parts(s3, "bucket", "lost", b"part")
            cluster.kill(cluster.leader())
            s3.complete_multipart_upload(**kept)
            assert (folder / "kept").read_bytes() == b"".join(parts)
            name, leader = f"(process {gateway.process.pid})", cluster.place(cluster.leader()).listen
            assert name in cluster.keelfs("status", leader, "--json").stdout
            gateway.process.tell(signal.SIGSTOP)
            wait_for(lambda: name not in cluster.keelfs("status", leader, "--json").stdout, "its end", every_s=1)
            gateway.process.tell(signal.SIGCONT)
            wait_for(lambda: gateway.raw("PUT", "/bucket/new", b"new")[0] == 200, "a new session", every_s=0.2)
            with refused("NoSuchUpload"):
                s3.complete_multipart_upload(**lost)
            assert everything_in(folder) == ["kept", "new"]


@pytest.mark.soak
@pytest.mark.fuse
def test_two_sites_agree_on_a_conditional_write(keys: Keys, s3: Any, folder: Path, bucket: str) -> None:
    etag = s3.put_object(Bucket=bucket, Key="k", Body=b"one")["ETag"]
    with keys.cluster.mirror("away") as mirror:
        mirror.server.start()
        wait_for(lambda: "follows" in mirror.keelfs("mirror", "status", mirror.address).stdout, "the copy", every_s=0.3)
        own = Keys(mirror)
        own.add("team", **keys.tables["team"])
        with Gateway(own) as gateway:
            away = gateway.client()
            newer = s3.put_object(Bucket=bucket, Key="k", Body=b"two", IfMatch=etag)["ETag"]
            with refused("PreconditionFailed"):
                away.put_object(Bucket=bucket, Key="k", Body=b"lost", IfMatch=etag)
            away.put_object(Bucket=bucket, Key="k", Body=b"three", IfMatch=newer)
    assert (folder / "k").read_bytes() == b"three"


async def _fill(url: str, count: int) -> None:
    """With empty files, in no order."""
    meta = await connect(url)
    for first in range(0, count, 1000):
        names = (b"%07d" % (number * 7919 % count) for number in range(first, first + 1000))
        made = (pb.MkNod(parent=meta.root, name=name, mode=0o100644, cred=pb.Cred()) for name in names)
        await asyncio.gather(*(meta.change(pb.Request(mknod=one)) for one in made))
    await meta.close()


def _figures(pid: int) -> tuple[float, int]:
    """CPU time in seconds, and the peak of memory in MiB."""
    ticks = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    peak = re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
    return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK"), int(peak[1]) >> 10


@pytest.mark.soak
@pytest.mark.fuse
@pytest.mark.timeout(1800)
def test_a_million_keys_in_one_directory_that_is_being_written_to(home: Path) -> None:
    """With -s, prints the figures of docs/reference/gateway.md. KEELFS_TEST_KEYS gives another number of keys."""
    count = int(os.environ.get("KEELFS_TEST_KEYS", 1_000_000))
    with Cluster(home) as cluster:
        cluster.start()
        keys = Keys(cluster)
        keys.add("team", bucket="all")
        asyncio.run(_fill(cluster.url, count))
        with Gateway(keys) as gateway:
            found, token, pages, before_s = 0, [b""], [], _figures(gateway.process.pid)[0]
            while token:
                began_s = time.monotonic()
                page = gateway.raw("GET", f"/all?list-type=2&continuation-token={quote(token[0])}")[1]
                pages.append(time.monotonic() - began_s)
                names, token = re.findall(rb"<Key>(.*?)<", page), re.findall(rb"<NextContinuationToken>(.*?)<", page)
                assert names == [b"%07d" % number for number in range(found, found + 1000)]
                found += 1000
                assert gateway.raw("PUT", f"/all/-{found}")[0] == 200
            cpu_s, peak = _figures(gateway.process.pid)
    print(
        f"{count} keys in {sum(pages):.1f} s, first page {pages[0]:.1f} s; gateway: {cpu_s - before_s:.1f} s of CPU, {peak} MiB"
    )
    assert found == count


@pytest.mark.soak
@pytest.mark.fuse
def test_the_memory_of_an_upload_does_not_grow_with_its_size(keys: Keys, folder: Path, bucket: str) -> None:
    part = os.urandom(64 << 20)
    with Gateway(keys) as gateway:
        s3 = gateway.client()
        s3.complete_multipart_upload(**upload_parts(s3, bucket, "k", *[part] * 16))
        cpu_s, peak = _figures(gateway.process.pid)
    print(f"1 GiB in 16 parts: {cpu_s:.1f} s of CPU, {peak} MiB")
    assert (folder / "k").stat().st_size == 1 << 30
    assert peak < 512
    (folder / "k").unlink()
