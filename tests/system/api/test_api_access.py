"""The API under grants, for an ordinary user, and with the features of a volume that tests/pairs does not reach."""

from __future__ import annotations

import contextlib
import errno
import os
import random
import shutil
from pathlib import Path
from typing import Any

import pytest

import keelfs
from keelfs.api.client import Client
from keelfs.tls.certificates import make_client
from tests.kit.outcomes import errno_of
from tests.kit.real.cluster import Cluster, authority_in
from tests.kit.real.team import Team
from tests.kit.real.users import ALICE, User, as_user
from tests.kit.stores.object_servers import CREDENTIALS
from tests.kit.stores.strict_s3 import NO_KEYS, StrictS3, place
from tests.kit.waiting import wait_for

DATA = random.Random(2).randbytes(5 << 20)


def certificate(team: Team) -> dict[str, Any]:
    certs = authority_in(team.cluster.home / f"{team.name}-certs")
    make_client(certs, team.name)
    return {"tls_ca": certs / "ca.crt", "tls_cert": certs / f"{team.name}.crt", "tls_key": certs / f"{team.name}.key"}


def was_refused(team: Team) -> bool:
    return any("access denied" in line and team.name in line for line in team.cluster.log("n1").splitlines())


async def counters(client: Client) -> dict[str, int]:
    return client.parts.data.stats()


def test_an_ordinary_user_without_a_home_needs_only_a_url(cluster: Cluster) -> None:
    team = Team(cluster, "alice", "--users", ALICE.uid, "--groups", ALICE.gid)
    ca = shutil.copy(certificate(team)["tls_ca"], cluster.home / "ca.crt")
    os.chmod(ca, 0o644)
    token = team.token.read_text()

    def work() -> list[object]:
        os.environ |= {"KEELFS_TLS_CA": str(ca), "KEELFS_TOKEN": token, "HOME": "/root"}
        with keelfs.Volume.containing(f"{team.url}/new/file") as volume:
            volume.makedirs("new")
            volume.write_text("new/file", volume.read_text("old"))
            volume.clone("new", "copy")
            paths: list[object] = [volume.url, volume.path_of(f"{team.url}/new/file"), volume.path_of(f"{team.url}2")]
            return [*paths, volume.quota().files, errno_of(lambda: volume.write_text("old", ""))]

    keelfs.Volume(team.url).close()  # loads the modules as root, since the user may not be able to read this checkout
    shutil.chown(cluster.home / "objects", ALICE.uid)
    for path in (cluster.home / "objects").rglob("*"):
        with contextlib.suppress(FileNotFoundError):  # a temporary file of the backups
            shutil.chown(path, ALICE.uid)
    assert as_user(ALICE, work) == [team.url, "/new/file", None, 3, errno.EACCES]
    assert ((team.whole / "copy/file").read_text(), (team.whole / "new/file").stat().st_uid) == ("old\n", ALICE.uid)
    assert not was_refused(team)


def test_a_grant_maps_the_user_and_allows_quotas_only_below_its_directory(cluster: Cluster) -> None:
    team = Team(cluster, "mapped", "--as", "7:8", "--quotas")
    (team.whole / "private").mkdir(0o700)
    options = certificate(team)
    with pytest.raises(PermissionError, match="no grant"):
        keelfs.Volume(cluster.url, **options)
    wait_for(lambda: was_refused(team), "the refusal in the server's log")
    with keelfs.Volume(team.url, **options) as volume:
        volume.mkdir("d")
        with volume.open("d/file", "wb", permissions=0o400) as file:
            file.write(b"12345")
            file.truncate(3)
        assert volume.stat("d/file")[4:7] == (7, 8, 3)
        volume.set_quota("d", inodes=5)
        refused = (lambda: volume.set_quota("/", inodes=5), lambda: volume.listdir("private"), lambda: volume.stat("private/x"))
        assert [errno_of(call) for call in (*refused, lambda: volume.watch("private"))] == [errno.EACCES] * 4
        cluster.keelfs("grant", "revoke", team.name, team.url)
        wait_for(lambda: errno_of(lambda: volume.read_bytes("old")) == errno.EACCES, "the revocation")


def test_the_watch_of_a_tenant_hides_paths_outside_its_directory(cluster: Cluster) -> None:
    team = Team(cluster, "watcher")
    with keelfs.Volume(team.url, **certificate(team)) as volume, volume.watch() as changes:
        (team.whole / "old").rename(cluster.mountpoint / "outside")
        change = next(changes)
    assert (change.op, change.path, change.new_path) == ("rename", "/old", None)


def test_an_append_only_token_allows_appends_but_no_overwrite_or_removal(cluster: Cluster) -> None:
    team = Team(cluster, "logger", "--mode", "append-only")
    with keelfs.Volume(team.url, token_file=team.token) as volume, volume.open_unnamed() as unnamed:
        with volume.open("old", "a") as file:
            file.write("new\n")
        refused = (lambda: volume.write_text("old", ""), lambda: volume.remove("old"), lambda: unnamed.publish("old"))
        assert [errno_of(call) for call in refused] == [errno.EPERM] * 3
        assert (volume.listdir(), volume.read_text("old")) == (["old"], "old\nnew\n")
        assert not was_refused(team)
        assert errno_of(volume.watch) == errno.EACCES


@pytest.mark.full
def test_the_api_works_with_encryption_presigned_urls_and_a_cache_group(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in CREDENTIALS.items():
        monkeypatch.setenv(name, value)
    with StrictS3().running() as s3, Cluster(home, store=place(s3)) as cluster:
        cluster.keelfs("volume", "key", "create", key := home / "key")
        cluster.start("--key-file", key, "--data-access", "presigned")
        top = cluster.mount("mnt", "--key-file", key, "--cache-group", "g")
        for name, value in NO_KEYS.items():
            monkeypatch.setenv(name, value)
        with pytest.raises((OSError, ValueError), match="encrypted"):
            keelfs.Volume(cluster.url)

        def work() -> list[object]:  # runs in a child, because loading a key disables core dumps
            with keelfs.Volume(cluster.url, key_file=key, cache_dir=home / "cache", cache_group="g", leases=True) as volume:
                volume.write_bytes("new", DATA)
                data, stats = volume.read_bytes("old"), volume.run(counters)
                return [data == DATA, stats["group_hits"] + stats["group_misses"] > 0]  # a busy member may be too slow

        (top / "old").write_bytes(DATA)
        assert as_user(User(0, 0), work) == [True, True]
        assert (top / "new").read_bytes() == DATA


@pytest.mark.full
def test_open_files_and_watches_survive_a_failover(home: Path) -> None:
    with Cluster(home, 3) as cluster:
        cluster.start()
        with keelfs.Volume(cluster.url) as volume, volume.watch() as changes:
            with volume.open("file", "wb") as file:
                file.write(DATA)
                cluster.kill(cluster.leader())
                file.write(DATA)
            volume.mkdir("after")
            assert volume.read_bytes("file") == DATA * 2
            assert next(change for change in changes if change.op == "mkdir").path == "/after"


@pytest.mark.full
def test_clients_of_a_mirror_and_its_source_see_each_others_changes(home: Path) -> None:
    with Cluster(home) as source, contextlib.ExitStack() as stack:
        source.start()
        mirror = stack.enter_context(source.mirror("mirror"))
        mirror.server.start()
        wait_for(lambda: not errno_of(lambda: keelfs.Volume(mirror.url).close()), "the mirror to have the volume")
        with keelfs.Volume(mirror.url, consistency="strong") as via_mirror, keelfs.Volume(source.url) as via_source:
            via_mirror.write_bytes("file", DATA)
            assert via_source.read_bytes("file") == DATA
            via_source.rename("file", "renamed")
            assert via_mirror.listdir() == ["renamed"]
