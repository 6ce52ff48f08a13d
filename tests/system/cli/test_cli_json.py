"""`--json` of every verb that reads: one document on stdout and nothing else, with the documented keys and types."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from keelfs.base.console import emit_json
from keelfs.cli.commands import status
from keelfs.config.target import volume_path
from keelfs.protos import admin_pb2
from tests.kit.real.cluster import Cluster, keelfs

VOLUME = {
    "name": str,
    "id": int,
    "root": int,
    "created_ns": int,
    "bytes_used": int,
    "inodes_used": int,
    "trash_bytes": int,
    "trash_inodes": int,
    "slices_pending_deletion": int,
    "settings": dict,
    "quarantine": str | None,
}
SETTINGS = {
    "store": str,
    "block_bytes": int,
    "inline_bytes": int,
    "capacity_bytes": int,
    "capacity_inodes": int,
    "acl": bool,
    "backup_interval_s": int,
    "backup_count": int,
    "user_snapshots": int,
    "durability": str,
    "data_access": str,
    "trash_days": int,
    "uuid": str,
}
STATUS = {
    "version": str,
    "format": int,
    "format_newest": int,
    "cluster_id": str,
    "node_id": str,
    "role": str,
    "term": int,
    "index_applied": int,
    "index_checkpointed": int,
    "wal_bytes": int,
    "store_bytes": int,
    "uptime_ms": int,
    "time_ns": int,
    "ca": str,
    "cas_trusted": list,
    "certificate_expires_s": int,
    "certificate_expiring": bool,
    "sessions": list,
    "orphans": int,
    "slices_pending_deletion": int,
    "read_only": bool,
    "read_only_reason": str,
    "rss_bytes": int,
    "inodes": int,
    "name": str,
    "leader": str,
    "index_last": int,
    "index_committed": int,
    "log_first": int,
    "soft_exceeded": list,
    "overheads": list,
    "deletions_held": list,
    "mirrors_lapsed": list,
    "refusals": dict,
    "inodes_shared": int,
    "directories_leased": int,
    "leases_recalled": int,
    "slowest_recall_ms": int,
    "slowest_recall_client": str,
    "quarantines": list,
    "backup": dict,
    "backups": list,
    "stores_lost": list,
    "schedules_overdue": list,
    "policies_failing": list,
    "set_aside": list,
    "clock_jump_s": int,
    "stalls": list,
}
SESSION = {
    "session": int,
    "identity": str,
    "client": str,
    "volume": str,
    "connected": bool,
    "proxy": str,
    "silent_ms": int,
    "open_files": int,
    "results_kept": int,
    "cache_group": str,
    "cache_group_members": int,
    "claim": str,
    "ca": str,
    "certificate_expires_s": int,
    "certificate_expiring": bool,
}
INFO = {
    "ino": int,
    "paths": list,
    "mode": str,
    "nlink": int,
    "uid": int,
    "gid": int,
    "size": int,
    "allocated": int,
    "atime_ns": int,
    "mtime_ns": int,
    "ctime_ns": int,
    "btime_ns": int,
    "version": int,
    "data_version": int,
    "open_by": int,
    "shared_by": int,
    "shared_with": list,
    "last_read": str | None,
    "classes": list,
    "leased_to": str | None,
    "leased_directory": str | None,
    "symlink": str | None,
    "xattrs": list,
    "sources": list,
    "truncated": bool,
    "chunks": list,
}
EXTENT = {"pos": int, "len": int, "slice": int, "off": int, "size": int, "inline": bool, "objects": list, "owners": int}


@pytest.fixture
def document() -> Callable[..., Any]:
    """What a command says with --json."""

    def read(*arguments: object) -> Any:
        done = keelfs(*arguments, "--json", check=False)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    return read


def assert_shape(found: dict[str, Any], keys: dict[str, Any]) -> None:
    assert found.keys() == keys.keys()
    for key, kind in keys.items():
        assert isinstance(found[key], kind), f"{key}: {found[key]!r}"


@pytest.mark.full
def test_status(document: Callable[..., Any], cluster: Cluster) -> None:
    for server in (cluster.address, cluster.url, cluster.mountpoint):
        found = document("status", server)["server"]
        assert_shape(found, STATUS)
        (session,) = (one for one in found["sessions"] if str(cluster.mountpoint) in one["client"])
        assert_shape(session, SESSION)
        assert session["connected"]


def test_volume_set_shows_only_the_settings_that_it_was_given(cluster: Cluster) -> None:
    shown = keelfs("volume", "set", cluster.url, "--backups", "24").stdout
    assert [line.split()[0] for line in shown.splitlines()] == ["name", "backup_count"]


@pytest.mark.full
def test_volumes(document: Callable[..., Any], cluster: Cluster, home: Path) -> None:
    (listed,) = document("volume", "list", cluster.address)
    shown = document("volume", "show", cluster.url)
    assert listed == shown
    assert document("volume", "show", cluster.mountpoint) == shown
    assert document("volume", "set", cluster.mountpoint / "below", "--backups", "24") == shown
    keelfs("backup", "run", cluster.url)
    earlier, latest = document("backup", "list", cluster.mountpoint)
    assert_shape(earlier, {"volume": str, "uuid": str, "name": str, "created_s": int, "files": int, "bytes": int})
    assert (latest["name"], document("backup", "list", cluster.url)[0]) == ("latest", earlier)
    keelfs("backup", "delete", cluster.url, earlier["name"], "--yes")
    assert_shape(shown, VOLUME)
    assert_shape(shown["settings"], SETTINGS)
    made = document("format", f"keel://{cluster.address}/second", "--store", f"file://{home}/second", "--block-size", "64KiB")
    assert_shape(made, VOLUME)
    assert made["settings"]["block_bytes"] == 65536
    gone = document("volume", "destroy", f"keel://{cluster.address}/second", "--yes")
    assert_shape(gone, {"name": str, "inodes": int, "slices": int, "objects": int})
    assert [volume["name"] for volume in document("volume", "list", cluster.address)] == ["test"]


@pytest.mark.full
def test_info(document: Callable[..., Any], cluster: Cluster, here: Path) -> None:
    path = here / "f\udcff\nname"
    path.write_bytes(bytes(5_000_000))
    os.link(path, here / "second")
    os.setxattr(path, "user.x", b"1")
    found = document("file", "info", here / "second")
    assert_shape(found, INFO)
    assert sorted(found["paths"]) == sorted(f"/{here.name}/{name}" for name in ("f\udcff\nname", "second"))
    assert (found["size"], found["nlink"], found["xattrs"]) == (5_000_000, 2, ["user.x"])
    (chunk,) = found["chunks"]
    objects = [key for extent in chunk["extents"] for key in extent["objects"]]
    assert_shape(chunk["extents"][0], EXTENT)
    # Where info says that the bytes are, they are.
    assert len(objects) == 2
    assert all((cluster.home / "objects" / key).is_file() for key in objects)
    assert document("file", "info", str(found["ino"]), "--url", cluster.url)["paths"] == found["paths"]
    assert document("file", "info", f"{here.name}/second", "--url", cluster.url)["ino"] == found["ino"]
    os.symlink("to there", here / "link")
    assert document("file", "info", here / "link")["symlink"] == "to there"
    (here / "small").write_bytes(b"inline")
    (chunk,) = document("file", "info", here / "small")["chunks"]
    assert chunk["extents"][0]["inline"]
    assert_shape(document("file", "info", here), INFO)


def test_a_path_on_a_bind_mount_is_that_of_its_file(document: Callable[..., Any], here: Path, home: Path) -> None:
    """`keelfs file remove` removed a file of the same name at the volume's root."""
    (here / "f").touch()
    subprocess.run(["mount", "--bind", here, home], check=True)
    try:
        assert volume_path(str(home / "f"))[1] == os.fsencode(f"{here.name}/f")
        assert document("file", "info", home / "f")["paths"] == [f"/{here.name}/f"]
    finally:
        subprocess.run(["umount", home], check=True)


@pytest.mark.full
def test_garbage_and_compaction(document: Callable[..., Any], cluster: Cluster, here: Path) -> None:
    path = here / "f\udcff\nname"
    with path.open("wb", buffering=0) as file:
        for _ in range(3):
            file.write(bytes(10_000))
            os.fsync(file.fileno())
    numbers = (
        "files",
        "compacted",
        "pieces",
        "slices",
        "copied_bytes",
        "freed_bytes",
        "spilled_bytes",
        "skipped_packs",
        "other_class_bytes",
        "failed",
    )
    done = document("compact", here)
    assert_shape(done, dict.fromkeys(numbers, int) | {"failures": list})
    assert [done[name] for name in numbers] == [1, 1, 2, 2, 30_000, 0, 0, 0, 0, 0]
    kinds = ("live", "queued", "writing", "young", "leaked", "unknown", "removed")
    found = document("gc", here)
    assert_shape(found, {"volume": str, "unknown_names": list} | dict.fromkeys(kinds, dict))
    assert (found["live"]["objects"] > 0, found["leaked"], found["unknown_names"]) == (True, {"objects": 0, "bytes": 0}, [])
    assert path.read_bytes() == bytes(30_000)


def test_version_and_bench(document: Callable[..., Any], here: Path) -> None:
    rows = document("client", "bench", here, "--big", "2MiB", "--files", "3", "--jobs", "2")
    for row in rows:
        assert_shape(row, {"what": str, "value": float, "unit": str, "p50_ms": float})
        assert row["value"] > 0
    assert os.listdir(here) == []


@pytest.mark.parametrize("arguments", [("status",), ("volume", "list"), ("volume", "show"), ("file", "info")])
def test_without_json_people_read_text_without_colour(cluster: Cluster, arguments: tuple[str, ...]) -> None:
    target = cluster.mountpoint if arguments == ("file", "info") else cluster.url
    text = keelfs(*arguments, target, check=False).stdout
    assert text
    assert "\x1b" not in text


def test_status_with_a_stall(capsys: pytest.CaptureFixture[str]) -> None:
    stall = admin_pb2.RecentStall(stall=admin_pb2.Stall(identity="ann", place=b"vol/ann"), age_s=7)
    emit_json(status.describe_server(admin_pb2.StatusReply(stalls=[stall])))
    (told,) = json.loads(capsys.readouterr().out)["stalls"]
    assert (told["identity"], told["place"], told["age_s"]) == ("ann", "vol/ann", 7)


@pytest.mark.parametrize(("options", "more"), [(("--check",), {}), ((), {"nodes": [], "server": None})])
def test_status_is_json_when_no_node_answers(options: tuple[str, ...], more: dict[str, Any]) -> None:
    done = keelfs("status", "127.0.0.1:9", "--json", *options, check=False)
    facts = json.loads(done.stdout)
    assert (done.returncode, facts["health"], [one["kind"] for one in facts["problems"]]) == (11, "down", ["no-leader"])
    assert {key: facts[key] for key in facts.keys() & {"nodes", "server"}} == more
    assert "no server answers" in done.stderr
