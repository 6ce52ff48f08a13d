"""Store credentials: read-only keys, keys that may create a bucket, and a server without keys."""

from __future__ import annotations

import json
import os
import uuid
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from jepsen.programs import ProgramError
from keelfs.base.exit_codes import ExitCode
from keelfs.objects import ownership
from keelfs.objects.stores import open_store
from tests.kit.real.cluster import Cluster, keelfs
from tests.kit.stores.gate import Gate
from tests.kit.stores.object_servers import CREDENTIALS, Bucket
from tests.kit.stores.strict_s3 import StrictS3, place
from tests.kit.waiting import wait_for

pytestmark = pytest.mark.full


def test_a_read_only_mount_needs_only_read_access_to_the_store(moto: int, home: Path) -> None:
    with (
        Gate(moto).running() as gate,
        closing(Bucket(moto, gate.port)) as store,
        Cluster(home, store=store.url, env=store.env) as cluster,
    ):
        cluster.start_mounted()
        (cluster.mountpoint / "f").write_bytes(b"x" * 100_000)
        (cluster.mountpoint / "gone").write_bytes(b"x" * 100_000)
        cluster.unmount("mnt")
        gate.only_reads = True
        with pytest.raises(ProgramError, match="object store does not work"):
            cluster.mount("writing")
        gate.refused.clear()
        assert (cluster.mount("reading", "-o", "ro") / "f").read_bytes() == b"x" * 100_000
        assert gate.refused == []


def test_format_creates_a_missing_bucket(moto: int, home: Path) -> None:
    url = f"s3://new-{uuid.uuid4().hex[:12]}/deep?endpoint=http://127.0.0.1:{moto}"
    with Cluster(home, store=url, env=CREDENTIALS) as cluster:
        cluster.server.start()
        process = cluster.keelfs("format", cluster.url, "--store", url)
        assert "created s3://" in process.stderr
        (cluster.mount("mnt") / "f").write_bytes(b"x" * 100_000)


def test_keelfs_up_uses_the_given_store_and_refuses_to_change_it(moto: int, home: Path) -> None:
    url = f"s3://up-{uuid.uuid4().hex[:12]}?endpoint=http://127.0.0.1:{moto}"
    env = os.environ | CREDENTIALS
    keelfs("up", "-d", home / "dir", home / "mnt", "--store", url, env=env)
    (home / "mnt" / "f").write_bytes(b"x" * 100_000)
    keelfs("umount", home / "mnt")
    assert not (home / "dir" / "objects").exists()
    refused = keelfs("up", home / "dir", home / "mnt", "--store", f"file://{home}/other", env=env, check=False)
    assert refused.returncode == 2
    assert "keelfs volume set" in refused.stderr


def test_health_reports_a_server_without_store_credentials(moto: int, home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", "/dev/null")

    def health() -> dict[str, Any]:
        report: dict[str, Any] = json.loads(keelfs("status", "--check", cluster.address, "--json", check=False).stdout)
        return report

    with closing(Bucket(moto)) as store, Cluster(home, store=store.url, env=store.env) as cluster:
        cluster.server.start()
        stderr = cluster.keelfs("format", cluster.url, "--store", store.url).stderr
        assert "this cluster has no backups" in stderr
        assert "credentials" in stderr
        [problem] = health()["problems"]
        assert "no backup protects" in problem["text"]
        cluster.server.stop()
        env_without_keys, cluster.server.env = cluster.server.env, {**cluster.server.env, **store.env}
        cluster.server.start()
        cluster.keelfs("backup", "setup", cluster.address, "--store", store.url)
        cluster.keelfs("backup", "run", cluster.url)
        assert health()["health"] == "ok"
        assert health()["backups"][0]["earlier_age_s"] is not None
        cluster.server.stop()
        cluster.server.env = env_without_keys
        cluster.server.start()
        wait_for(lambda: health()["health"] == "degraded", "the missing credentials to be noticed")
        assert "credentials" in health()["problems"][0]["advice"]


def test_two_spellings_of_a_bucket_url_are_the_same_location(moto: int, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in CREDENTIALS.items():
        monkeypatch.setenv(name, value)
    with closing(Bucket(moto)) as bucket, closing(open_store(bucket.url)) as store:
        name = bucket.url.split("/")[2]
        for prefix, is_same in (("some/prefix", True), ("/some/prefix/", True), ("some", False)):
            url = f"s3://{name}/{prefix}?path_style=1&region=eu-west-1&endpoint=http://localhost:{moto}/"
            with closing(open_store(url)) as other:
                assert ownership.same_place(store, other) is is_same


@pytest.mark.parametrize("access", ["direct", "presigned"])
def test_mount_exits_as_unavailable_when_the_store_is_down(home: Path, access: str) -> None:
    """The mount helper waits and retries on this exit code."""
    with ExitStack() as running:
        s3 = running.enter_context(StrictS3().running())
        with Cluster(home, store=place(s3), env=CREDENTIALS) as cluster:
            cluster.server.env = {**cluster.server.env, **CREDENTIALS}
            cluster.start("--data-access", access)
            running.close()
            (home / "m").mkdir()
            refused = cluster.keelfs("mount", "-d", cluster.url, home / "m", check=False)
            assert refused.returncode == ExitCode.UNAVAILABLE, refused.stderr
