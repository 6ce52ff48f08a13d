"""The restore drill with real servers, mounts and stores: a volume with everything comes back from a dump and from a backup,
whole and one directory of it, and is worked with. Every combination of settings is in
tests/unit/core/test_core_restore_drill.py.
"""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path
from typing import Any, cast

import pytest

from tests.kit import acl_text
from tests.kit.real.cluster import VOLUME, Cluster
from tests.kit.real.kernel_caches import sync_file_system
from tests.kit.stores.object_servers import Bucket, Folder
from tests.kit.trees import fill, seen

ACL = acl_text.to_bytes("u::rwx,u:1001:rwx,g::r-x,m::rwx,o::---")


class Drill:
    """A cluster, and commands that may use its store."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster

    def run(self, *arguments: object) -> str:
        return self.cluster.keelfs(*arguments).stdout

    def json(self, *arguments: object) -> Any:
        return json.loads(self.run(*arguments, "--json"))


def removed(drill: Drill, target: object) -> list[tuple[Any, ...]]:
    """What the trash has, as its users know it."""
    facts = ("path", "hour", "uid", "size", "directory", "place")
    return sorted(tuple(one[fact] for fact in facts) for one in drill.json("trash", "list", target))


def limits(drill: Drill, target: object) -> list[dict[str, Any]]:
    """Who may hold how much, and holds it; directories by their paths."""
    found = [one | {"volume": ""} for one in drill.json("quota", "list", target)]
    return [one | {"number": 0} if one["kind"] == "directory" else one for one in found]


def make(drill: Drill, root: Path) -> None:
    """Something of everything that a volume may have."""
    fill(root, seed=7, files=12)
    os.setxattr(root / "d1", "system.posix_acl_default", ACL)
    (root / "d1" / "heir").write_text("x")
    os.setxattr(root / "d1" / "heir", "user.large", b"v" * 9000)
    os.chown(root / "d1" / "heir", 1000, 1000)
    drill.run("quota", "set", root / "d1", "--bytes", "1GiB", "--inodes", "100")
    drill.run("quota", "set", root, "--user", "1000", "--bytes", "1GiB")
    drill.run("file", "clone", root / "d0", root / "d1" / "copy")
    sync_file_system(root)
    (root / "d2" / "e2" / "gone").write_text("removed first")
    sync_file_system(root)
    shutil.rmtree(root / "d2")
    (root / "d1" / "heir too").write_text("removed")
    sync_file_system(root)
    (root / "d1" / "heir too").unlink()


def work_on(drill: Drill, root: Path, *, has_removed: bool) -> None:
    """What people do with a volume that came back."""
    if has_removed:
        drill.run("trash", "restore", root, "d2")
        assert (root / "d2" / "e2" / "gone").read_text() == "removed first"
    (root / "new").write_text("new")
    (root / "new").unlink()
    drill.run("trash", "restore", root, "new")
    assert (root / "new").read_text() == "new"
    shutil.rmtree(root / "e1", ignore_errors=True)
    (root / "new").unlink()
    for removed_here in root.glob(".trash/*/*/*"):
        shutil.rmtree(removed_here) if removed_here.is_dir() and not removed_here.is_symlink() else removed_here.unlink()
    assert removed(drill, root) == []


@pytest.mark.full
@pytest.mark.parametrize("kind", ["file", "s3"])
def test_a_volume_with_everything_comes_back(kind: str, home: Path, request: pytest.FixtureRequest) -> None:
    store = Folder(home / "objects") if kind == "file" else Bucket(cast("int", request.getfixturevalue("moto")))
    with Cluster(home, store=store.url, env=store.env) as cluster:
        cluster.server.env |= store.env
        cluster.start("--trash-days", "1")
        root, drill = cluster.mount("mnt"), Drill(cluster)
        make(drill, root)
        wanted, in_trash, quotas = seen(root), removed(drill, root), limits(drill, root)
        assert len(in_trash) > 3
        drill.run("volume", "dump", root, home / "whole")
        drill.run("volume", "dump", root / "d1", home / "part")
        drill.run("volume", "dump", "--verify", home / "whole")
        drill.run("volume", "dump", "--verify", home / "part")
        drill.run("backup", "run", cluster.url)
        server = cluster.url.rpartition("/")[0]
        drill.run("volume", "load", home / "whole", f"{server}/loaded")
        drill.run("volume", "load", home / "part", f"{server}/part")
        drill.run("backup", "restore", store.url, f"{server}/restored", "--volume", VOLUME)
        for name in ("loaded", "restored"):
            copy = cluster.mount(name, url=f"{server}/{name}")
            assert seen(copy) == wanted
            assert removed(drill, copy) == in_trash
            assert limits(drill, copy) == quotas
            work_on(drill, copy, has_removed=True)
        part = cluster.mount("part-mnt", url=f"{server}/part")
        assert seen(part) == seen(root / "d1")
        assert removed(drill, part) == []
        work_on(drill, part, has_removed=False)
        assert seen(root) == wanted
        drill.run("fsck", "--metadata-only", server)
        assert drill.json("quota", "check", part)["wrong"] in (0, [])
