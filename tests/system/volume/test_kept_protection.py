"""Removing, recreating, restoring or copying a directory keeps its protection or warns, and never lets a stranger in.

Each row of PLACES works on a new tree:

    guarded/file         `guarded` has its own owner, group, ACLs, quota and policy
    guarded/open/file    only `guarded` protects these
    secret               a file with an ACL

Claims are tested in tests/unit/csi, and files that are set aside in tests/unit/client/lease/test_lease_conflicts.py.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import shutil
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import fsspec
import pytest

import keelfs
from keelfs.protos import admin_pb2
from tests.kit.acl_text import ACCESS, DEFAULT, to_bytes
from tests.kit.real.cluster import VOLUME, Cluster
from tests.kit.real.gateways import Gateway, Keys, login, refused, upload_parts
from tests.kit.real.kernel_caches import sync_file_system
from tests.kit.real.user_commands import keelfs_as
from tests.kit.real.users import ALICE, BOB, User, outcome, refusal_to
from tests.kit.stores.object_servers import CREDENTIALS
from tests.kit.stores.strict_s3 import StrictS3, place
from tests.kit.waiting import wait_for

pytestmark = pytest.mark.full

TEAM = 4300  # Alice is not in it
STRANGERS = User(4900, 4900), User(4901, ALICE.gid)
SHARED = to_bytes(f"u::rwx,u:{BOB.uid}:r-x,g::r-x,m::r-x,o::---")
#: The words that warnings use for the keys of `protection_of`.
WORDS = {"mode": ("mode", "permissions"), "ACLs": ("ACL", "permissions")}
_NUMBERS = itertools.count()


class Site(NamedTuple):
    cluster: Cluster
    s3: Gateway
    dav: Gateway
    lake: str

    def logs(self) -> set[str]:
        return {line for gateway in (self.s3, self.dav) for line in gateway.process.log.read_text().splitlines()}


@pytest.fixture(scope="module")
def site(module_home: Path) -> Iterator[Site]:
    with StrictS3().running() as lake, pytest.MonkeyPatch.context() as patch:
        for name, value in CREDENTIALS.items():
            patch.setenv(name, value)
        with Cluster(module_home, groups=2) as cluster:
            cluster.start("--trash-days", 1)
            (top := cluster.mount("mnt") / "top").mkdir()
            os.chown(top, ALICE.uid, ALICE.gid)
            keys = Keys(cluster)
            keys.grant("root", "top")
            keys.grant("alice", "top", "--as", f"{ALICE.uid}:{ALICE.gid}")
            with Gateway(keys) as s3, Gateway(keys, "webdav") as dav:
                yield Site(cluster, s3, dav, place(lake))


@dataclass
class Scene:
    site: Site
    who: str
    top: Path
    stderr: str = ""

    def run(self, *words: object) -> None:
        sync_file_system(self.top)
        self.stderr += (self.site.cluster.keelfs(*words) if self.who == "root" else keelfs_as(ALICE, *words)).stderr

    def s3(self, call: str, key: str, **options: Any) -> Any:
        return getattr(self.site.s3.client(self.who), call)(Bucket=self.top.name, Key=key, **options)

    def dav(self, method: str, path: str, to: str = "") -> int:
        headers = login(self.who) | ({"Destination": f"http://gateway/{self.top.name}/{to}"} if to else {})
        return self.site.dav.send(method, f"/{self.top.name}/{path}", headers, b"new" * (method == "PUT"))[0]

    def url(self, path: str) -> str:
        return f"{self.site.cluster.url}/top/{self.top.name}/{path}"

    def fsspec(self, call: str, *arguments: object, **options: object) -> None:
        files = fsspec.filesystem("keel", skip_instance_cache=True)
        try:
            getattr(files, call)(
                *[self.url(argument) if isinstance(argument, str) else argument for argument in arguments], **options
            )
        finally:
            files.disconnect()

    def create_tree(self) -> None:
        (self.top / "guarded/open").mkdir(parents=True)
        for name in ("guarded/file", "guarded/open/file", "secret"):
            (self.top / name).write_text("old")
        for path in (self.top, *self.top.rglob("*")):
            os.chown(path, ALICE.uid, ALICE.gid)
        for path in (guarded := self.top / "guarded", self.top / "secret"):
            os.chown(path, ALICE.uid, TEAM)
            os.setxattr(path, ACCESS, SHARED)
        os.setxattr(guarded, DEFAULT, SHARED)
        guarded.chmod(0o2750)
        sync_file_system(guarded)
        with self.site.cluster.admin() as admin:
            account = admin_pb2.QuotaAccount(volume=VOLUME, number=guarded.stat().st_ino)
            admin.set_quota(admin_pb2.SetQuotaRequest(account=account, bytes=1 << 30))
            admin.set_policy(VOLUME, f"top/{self.top.name}/guarded".encode(), "exempt")


def protection_of(path: Path) -> dict[str, object]:
    def xattr(name: str) -> object:
        return outcome(lambda: os.getxattr(path, name))

    attributes = {"owner": path.stat().st_uid, "group": path.stat().st_gid, "mode": path.stat().st_mode}
    return attributes | {
        "ACLs": (xattr(ACCESS), xattr(DEFAULT)),
        "quota": xattr("keel.quota"),
        "policy": xattr("system.keel.policy"),
    }


def s3_prune(scene: Scene, source: str, *extra_names: str) -> None:
    os.setxattr(scene.top / source, "user.s3", b"implicit %d:%d" % (ALICE.uid, TEAM))
    shutil.rmtree(scene.top / source / "open")
    for name in ("file", *extra_names):
        scene.s3("delete_object", f"{source}/{name}")
    scene.s3("put_object", f"{source}/file", Body=b"new")


def s3_delete_bucket(scene: Scene, source: str) -> None:
    shutil.rmtree(scene.top / source / "open")
    (scene.top / source / "file").unlink()
    bucket = (scene.top / source).rename(f"{scene.top}-bucket")
    with refused("AccessDenied"):
        scene.site.s3.client(scene.who).delete_bucket(Bucket=bucket.name)
    bucket.rename(scene.top / source)


def s3_parts(scene: Scene, source: str) -> None:
    client = scene.site.s3.client(scene.who)
    client.complete_multipart_upload(**upload_parts(client, scene.top.name, source, b"new"))


def s3_copy(scene: Scene, source: str) -> None:
    slash = "/" * (scene.top / source).is_dir()
    if slash:
        scene.s3("put_object", source + slash)
    scene.s3("copy_object", "copy" + slash, CopySource=f"{scene.top.name}/{source}{slash}")


def s3_copy_part(scene: Scene, source: str) -> None:
    upload = scene.s3("create_multipart_upload", "copy")["UploadId"]
    part = scene.s3("upload_part_copy", "copy", UploadId=upload, PartNumber=1, CopySource=f"{scene.top.name}/{source}")
    parts = [{"PartNumber": 1, "ETag": part["CopyPartResult"]["ETag"]}]
    scene.s3("complete_multipart_upload", "copy", UploadId=upload, MultipartUpload={"Parts": parts})


def dav_replace(scene: Scene, source: str) -> None:
    assert scene.dav("MKCOL", "plain") == 201
    assert [scene.dav(method, "plain", source) for method in ("COPY", "MOVE")] == [403, 403]


def trash_restore(scene: Scene, source: str, *options: object) -> None:
    shutil.rmtree(scene.top / "guarded")
    scene.run("trash", "restore", scene.top, source, *options)


def snapshot_restore(damage: Callable[[Path], object], *words: str) -> Callable[[Scene, str], None]:
    def act(scene: Scene, source: str) -> None:
        scene.run("snapshot", "create", scene.top, "then")
        damage(scene.top / "guarded")
        scene.run("snapshot", "restore", scene.top, "then", *[word.format(top=scene.top) for word in words])

    return act


def recreate(directory: Path) -> None:
    shutil.rmtree(directory)
    directory.mkdir()
    os.chown(directory, ALICE.uid, ALICE.gid)


def api_clone(scene: Scene, source: str) -> None:
    with keelfs.Volume(scene.url("")) as volume:
        volume.clone(source, "copy")


def export_and_import(scene: Scene, source: str) -> None:
    scene.run("export", scene.top / source, scene.site.lake)
    assert "keep no owner" in scene.stderr
    (scene.top / source).write_text("changed")
    scene.run("import", scene.site.lake, scene.top, "--overwrite")
    assert (scene.top / source).read_text() == "old"


def dump_and_load(scene: Scene, source: str) -> None:
    scene.run("volume", "dump", scene.top / source, dump := scene.site.cluster.home / scene.top.name)
    scene.run("volume", "load", dump, scene.site.cluster.url_of(scene.top.name))
    scene.run("volume", "attach", scene.top.name, scene.top / "copy")


def back_up_and_restore(scene: Scene, source: str) -> None:
    cluster = scene.site.cluster
    [backup] = json.loads(cluster.keelfs("backup", "run", cluster.url, "--json").stdout)
    scene.run("backup", "restore", cluster.url, cluster.url_of(scene.top.name), "--backup", backup["name"])
    scene.run("volume", "attach", scene.top.name, scene.top / "restored")
    (scene.top / "copy").symlink_to(f"restored/top/{scene.top.name}/{source}")


def move_volume(scene: Scene, source: str) -> None:
    with scene.site.cluster.admin() as admin:
        group = 1 if admin.volume(VOLUME).group == 2 else 2
    scene.run("volume", "move", scene.site.cluster.url, "--group", group)


def move_across_junction(scene: Scene, source: str) -> None:
    scene.run("format", scene.site.cluster.url_of(scene.top.name), "--store", scene.site.cluster.store)
    scene.run("volume", "attach", scene.top.name, scene.top / "attached")
    scene.fsspec("mv", source, "attached/moved", recursive=True)
    (scene.top / "copy").symlink_to("attached/moved")


def expire_and_restore(scene: Scene, source: str) -> None:
    def has_expired() -> bool:
        admin.run_policies(VOLUME, top)
        return source not in os.listdir(scene.top)

    top = f"top/{scene.top.name}".encode()
    with scene.site.cluster.admin() as admin:
        admin.set_policy(VOLUME, source_path := top + b"/" + source.encode(), "")  # its own policy would exempt it
        admin.set_policy(VOLUME, top, f"remove name={source} keep=0 unmodified=0s")
        wait_for(has_expired, "the directory to expire")
        admin.set_policy(VOLUME, top, "")
        scene.run("trash", "restore", scene.top, source)
        admin.set_policy(VOLUME, source_path, "exempt")


def swap_protection(directory: Path) -> None:
    recreate(directory)
    (directory / "open").mkdir(0o700)
    os.chown(directory / "open", ALICE.uid, ALICE.gid)


class Place(NamedTuple):
    """A test case: `act` turns the path `source` into the path `result` (by default the same path).

    `loses` lists the protection that is lost when root acts. A plain user may lose more, unless `is_same` is set.
    """

    act: Callable[[Scene, str], object]
    source: str = "guarded"
    result: str = ""
    loses: str = ""
    is_same: bool = False
    users: tuple[str, ...] = ("root", "alice")


def copies(name: str, act: Callable[[Scene, str], object], loses: str = "quota policy", **fields: Any) -> dict[str, Place]:
    return {
        name: Place(act, "guarded", "copy", loses, **fields),
        f"{name}-out": Place(act, "guarded/open", "copy", "mode", **fields),
    }


ROOT = ("root",)
PLACES = {
    "s3-prune": Place(s3_prune, is_same=True),
    "s3-delete-directory": Place(lambda scene, source: s3_prune(scene, source, ""), is_same=True),
    "s3-delete-bucket": Place(s3_delete_bucket, is_same=True),
    "s3-overwrite": Place(lambda scene, source: scene.s3("put_object", source, Body=b"new"), "secret"),
    "s3-multipart": Place(s3_parts, "secret"),
    **copies("s3-copy", s3_copy),
    "s3-copy-file": Place(s3_copy, "guarded/file", "copy", users=("alice",)),
    "s3-copy-part": Place(s3_copy_part, "guarded/file", "copy", users=("alice",)),
    "dav-overwrite": Place(lambda scene, source: scene.dav("PUT", source), "secret"),
    "dav-replace": Place(dav_replace, is_same=True),
    "dav-move": Place(lambda scene, source: scene.dav("MOVE", source, "moved"), result="moved", is_same=True),
    **copies("dav-copy", lambda scene, source: scene.dav("COPY", source, "copy")),
    "trash": Place(trash_restore, is_same=True),
    "trash-parents": Place(lambda scene, _: trash_restore(scene, "guarded/open/file"), is_same=True),
    "trash-out": Place(lambda scene, source: trash_restore(scene, source, "--to", scene.top), "guarded/open", "open", "mode"),
    **copies("clone", lambda scene, source: scene.run("file", "clone", scene.top / source, scene.top / "copy")),
    "snapshot": Place(snapshot_restore(shutil.rmtree), loses="quota policy"),
    "snapshot-opened": Place(snapshot_restore(lambda directory: directory.chmod(0o755))),
    "snapshot-recreated": Place(snapshot_restore(recreate), loses="quota policy"),
    "snapshot-parents": Place(snapshot_restore(shutil.rmtree, "guarded/open/file"), loses="quota policy"),
    "snapshot-into-open": Place(snapshot_restore(recreate, "guarded/open"), "guarded/open", loses="mode"),
    "snapshot-below-open": Place(snapshot_restore(recreate, "guarded/open/file"), "guarded/open/file"),
    "snapshot-parent-in-open": Place(snapshot_restore(recreate, "guarded/open/file"), "guarded/open", loses="mode"),
    "snapshot-swapped": Place(snapshot_restore(swap_protection, "guarded/open"), "guarded/open", loses="mode"),
    "snapshot-out": Place(snapshot_restore(shutil.rmtree, "guarded/open", "--to={top}/copy"), "guarded/open", "copy", "mode"),
    **copies("api-clone", api_clone, users=ROOT),
    **copies("fsspec-copy", lambda scene, source: scene.fsspec("copy", source, "copy", recursive=True), users=ROOT),
    **copies("fsspec-move", lambda scene, source: scene.fsspec("mv", source + "/", "copy", recursive=True), users=ROOT),
    "fsspec-overwrite": Place(lambda scene, source: scene.fsspec("pipe_file", source, b"new"), "secret", users=ROOT),
    "import": Place(export_and_import, "secret", users=ROOT),
    **copies("dump", dump_and_load, loses="", users=ROOT),
    **copies("junction-move", move_across_junction, users=ROOT),
    "expiry": Place(expire_and_restore, users=ROOT),
    "backup": Place(back_up_and_restore, result="copy", users=ROOT),
    "volume-move": Place(move_volume, users=ROOT),
}


def new_scene(site: Site, who: str = "root") -> Scene:
    (scene := Scene(site, who, site.cluster.mountpoint / f"top/tree-{next(_NUMBERS)}")).create_tree()
    return scene


@pytest.mark.parametrize(("name", "who"), [(name, who) for name, row in PLACES.items() for who in row.users])
def test_operations_preserve_owners_and_permissions_or_warn_about_the_loss(
    site: Site, monkeypatch: pytest.MonkeyPatch, name: str, who: str
) -> None:
    row, scene, logged = PLACES[name], new_scene(site, who), list[str]()
    monkeypatch.setattr("keelfs.api.protection._log.warning", logged.append)
    before, old_lines = protection_of(scene.top / row.source), site.logs()
    row.act(scene, row.source)
    after = protection_of(result := scene.top / (row.result or row.source))
    warnings = " ".join([scene.stderr, *logged, *site.logs() - old_lines])
    lost = {key for key in before if before[key] != after[key]}
    if who == "root" or row.is_same:
        assert lost == set(row.loses.split()), warnings
    assert not [key for key in lost if not any(word in warnings for word in WORDS.get(key, (key,)))], warnings
    for stranger in STRANGERS:
        assert not refusal_to(stranger, lambda: os.listdir(scene.top))
        assert refusal_to(stranger, lambda: os.open(result, os.O_RDONLY))
        assert refusal_to(stranger, (result / "file").read_bytes)
    if "guarded/" not in row.source:
        assert not refusal_to(BOB, lambda: os.open(result, os.O_RDONLY))
    if (result / "file").exists() and not name.startswith("s3"):
        assert (result / "file").stat().st_mode & 0o777 == 0o644


def test_attaching_a_volume_warns_that_it_hides_the_directorys_permissions_and_quota(site: Site) -> None:
    (private := site.cluster.mountpoint / "private").mkdir(0o700)
    site.cluster.keelfs("quota", "set", private, "--bytes", "1GiB")
    site.cluster.keelfs("format", site.cluster.url_of("other"), "--store", site.cluster.store)
    assert "(permissions, quota)" in site.cluster.keelfs("volume", "attach", "other", private).stderr


@pytest.mark.parametrize("name", ["s3-copy", "dav-copy", "api-clone", "snapshot", "fsspec-copy", "dump"])
def test_a_copy_does_not_keep_an_owner_who_could_not_reach_the_source(site: Site, name: str) -> None:
    scene, stranger = new_scene(site), STRANGERS[0]
    os.chown(scene.top / "guarded/open", stranger.uid, stranger.gid)
    PLACES[f"{name}-out"].act(scene, "guarded/open")
    assert (scene.top / "copy").stat().st_uid == 0
    assert refusal_to(stranger, lambda: os.listdir(scene.top / "copy"))


def test_a_clone_made_through_a_public_hard_link_is_public(site: Site) -> None:
    scene = new_scene(site)
    (scene.top / "public").mkdir()
    os.link(scene.top / "guarded/file", scene.top / "public/file")
    api_clone(scene, "public/file")
    assert protection_of(scene.top / "copy") == protection_of(scene.top / "public/file")


def test_an_emptied_s3_prefix_is_removed_unless_its_owner_was_changed(site: Site) -> None:
    scene = new_scene(site, "alice")
    for key in (keys := ("plain/deep/file", "given/file")):
        scene.s3("put_object", key, Body=b"new")
    os.chown(scene.top / "given", BOB.uid, -1)
    scene.who = "root"
    for key in keys:
        scene.s3("delete_object", key)
    assert sorted(os.listdir(scene.top)) == ["given", "guarded", "secret"]


def test_the_gateway_logs_lost_ownership_if_a_directory_key_is_deleted_before_its_files(site: Site) -> None:
    scene = new_scene(site)
    scene.s3("put_object", "out/file", Body=b"new")
    os.chown(scene.top / "out", BOB.uid, TEAM)
    old_lines = site.logs()
    for key in ("out/", "out/file"):
        scene.s3("delete_object", key)
    assert "owner, group" in " ".join(site.logs() - old_lines)
    assert not (scene.top / "out").exists()


@pytest.mark.parametrize(("mode", "stays"), [(0o755, False), (0o775, False), (0o750, True), (0o2775, True)])
def test_a_gateway_deletes_a_users_ordinary_directory_on_request(site: Site, mode: int, stays: bool) -> None:
    scene = new_scene(site)
    for directory in (directories := (scene.top / "output", scene.top / "replaced", Path(f"{scene.top}-bucket"))):
        directory.mkdir()
        os.chown(directory, BOB.uid, BOB.gid)
        directory.chmod(mode)
    old_lines = site.logs()
    scene.s3("delete_object", "output/")
    assert "owner, group" in " ".join(site.logs() - old_lines)
    assert scene.dav("COPY", "secret", "replaced") == (403 if stays else 204)
    with refused("AccessDenied") if stays else contextlib.nullcontext():
        site.s3.client("root").delete_bucket(Bucket=directories[2].name)
    assert [directory.is_dir() for directory in directories] == [stays] * 3
