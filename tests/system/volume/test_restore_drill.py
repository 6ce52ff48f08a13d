"""The restore drill with real servers, mounts and stores.

A volume that uses every feature is restored from a dump and from a backup, and one of its directories from a dump. The copies
are then used. tests/unit/core/test_core_restore_drill.py covers every combination of settings.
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
from tests.kit.trees import describe_tree, fill

ACL = acl_text.to_bytes("u::rwx,u:1001:rwx,g::r-x,m::rwx,o::---")


class Drill:
    """Runs commands against a cluster, with the credentials of its store."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster

    def run(self, *arguments: object) -> str:
        return self.cluster.keelfs(*arguments).stdout

    def json(self, *arguments: object) -> Any:
        return json.loads(self.run(*arguments, "--json"))


def trash_entries(drill: Drill, target: object) -> list[tuple[Any, ...]]:
    """Return the user-visible fields of each entry in the trash."""
    fields = ("path", "hour", "uid", "size", "directory", "place")
    return sorted(tuple(entry[field] for field in fields) for entry in drill.json("trash", "list", target))


def limits(drill: Drill, target: object) -> list[dict[str, Any]]:
    """Return the quotas and their usage. Volume names and directory inode numbers are blanked, as they differ in a copy."""
    quotas = [quota | {"volume": ""} for quota in drill.json("quota", "list", target)]
    return [quota | {"number": 0} if quota["kind"] == "directory" else quota for quota in quotas]


def populate(drill: Drill, root: Path) -> None:
    """Fill the volume with files, ACLs, extended attributes, quotas, a clone and trash entries."""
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
    """Use a restored volume: create and remove files, restore them from the trash, and empty the trash."""
    if has_removed:
        drill.run("trash", "restore", root, "d2")
        assert (root / "d2" / "e2" / "gone").read_text() == "removed first"
    (root / "new").write_text("new")
    (root / "new").unlink()
    drill.run("trash", "restore", root, "new")
    assert (root / "new").read_text() == "new"
    shutil.rmtree(root / "e1", ignore_errors=True)
    (root / "new").unlink()
    for entry in root.glob(".trash/*/*/*"):
        shutil.rmtree(entry) if entry.is_dir() and not entry.is_symlink() else entry.unlink()
    assert trash_entries(drill, root) == []


@pytest.mark.full
@pytest.mark.parametrize("kind", ["file", "s3"])
def test_a_volume_using_every_feature_is_restored_from_a_dump_and_a_backup(
    kind: str, home: Path, request: pytest.FixtureRequest
) -> None:
    store = Folder(home / "objects") if kind == "file" else Bucket(cast("int", request.getfixturevalue("moto")))
    with Cluster(home, store=store.url, env=store.env) as cluster:
        cluster.server.env |= store.env
        cluster.start("--trash-days", "1")
        root, drill = cluster.mount("mnt"), Drill(cluster)
        populate(drill, root)
        expected, in_trash, quotas = describe_tree(root), trash_entries(drill, root), limits(drill, root)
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
            assert describe_tree(copy) == expected
            assert trash_entries(drill, copy) == in_trash
            assert limits(drill, copy) == quotas
            work_on(drill, copy, has_removed=True)
        part = cluster.mount("part-mnt", url=f"{server}/part")
        assert describe_tree(part) == describe_tree(root / "d1")
        assert trash_entries(drill, part) == []
        work_on(drill, part, has_removed=False)
        assert describe_tree(root) == expected
        drill.run("fsck", "--metadata-only", server)
        assert drill.json("quota", "check", part)["wrong"] in (0, [])
