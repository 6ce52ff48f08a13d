"""Quotas from a user's point of view: the commands, df, extended attributes, and the errors at a limit."""

from __future__ import annotations

import errno
import json
import os
import re
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from keelfs.base.exit_codes import ExitCode
from tests.kit.real.cluster import Cluster, keelfs
from tests.kit.waiting import DEADLINE_S, wait_for

MIB = 1 << 20
QUOTA = {
    "volume": str,
    "kind": str,
    "number": int,
    "path": str | None,
    "bytes_used": int,
    "inodes_used": int,
    "files": int,
    "dirs": int,
    "limits": dict | None,
    "trash": dict | None,
    "kept": dict,
    "inodes_max": int,
    "state": str,
    "inherited": bool,
    "soft_exceeded_since_ns": int | None,
    "grace_left_s": int | None,
}


@pytest.fixture
def document() -> Callable[..., Any]:
    """Return a function that runs a command with --json and parses its output."""

    def read(*arguments: object) -> Any:
        process = keelfs(*arguments, "--json", check=False)
        assert process.returncode == 0, process.stderr
        return json.loads(process.stdout)

    return read


def sizes(path: Path) -> tuple[int, int]:
    """Return the total and the available bytes, as df shows them."""
    stats = os.statvfs(path)
    return stats.f_blocks * stats.f_frsize, stats.f_bavail * stats.f_frsize


@pytest.mark.full
def test_a_directory_quota_is_set_enforced_resized_and_removed(
    document: Callable[..., Any], cluster: Cluster, here: Path
) -> None:
    quota = document("quota", "set", here, "--bytes", "1MiB", "--inodes", "1k", "--soft-bytes", "512KiB", "--grace", "1h")
    assert quota.keys() == QUOTA.keys()
    assert all(isinstance(quota[key], kind) for key, kind in QUOTA.items())
    assert quota["path"] == f"/{here.name}"
    limits = {"bytes": MIB, "inodes": 1000, "soft_bytes": MIB // 2, "soft_inodes": 0, "grace_s": 3600}
    assert quota["limits"] == limits | {"trash_bytes": 0, "trash_inodes": 0}
    assert quota["trash"] == {"bytes_used": 0, "inodes_used": 0, "bytes_max": MIB, "inodes_max": 1000}
    assert sizes(here) == (MIB, MIB)
    assert sizes(cluster.mountpoint)[0] > 1 << 40
    url = f"{cluster.url}/{here.name}"
    inside = cluster.mount("inside", url=url)
    assert sizes(inside) == (MIB, MIB)
    cluster.unmount("inside")

    with (here / "f").open("wb", buffering=0) as file:
        file.write(bytes(1000 << 10))
        assert file.write(bytes(100 << 10)) == 24 << 10  # a short write, up to the limit
        with pytest.raises(OSError, match="quota") as full:
            file.write(b"x")
        assert full.value.errno == errno.EDQUOT
        file.seek(0)
        assert file.write(b"y" * 5000) == 5000  # an overwrite needs no new space
    assert (here / "f").read_bytes() == b"y" * 5000 + bytes(MIB - 5000)
    usage = document("quota", "get", url)
    assert (usage["bytes_used"], usage["files"]) == (MIB, 1)
    assert 3500 < usage["grace_left_s"] <= 3600
    assert os.getxattr(here, "keel.rsize") == b"%d" % MIB
    assert os.getxattr(here, "keel.quota").startswith(b"bytes=1048576 inodes=1000 ")
    assert os.listxattr(here) == []

    document("quota", "set", url, "--bytes", "2MiB")
    (here / "g").write_bytes(bytes(MIB))
    document("quota", "set", here, "--bytes", "600KiB")  # below the current usage
    (here / "f").unlink()
    with pytest.raises(OSError, match="quota"):
        (here / "h").write_bytes(b"x")
    assert document("quota", "unset", f"{cluster.url}/{here.name}")["limits"] is None
    (here / "h").write_bytes(b"x")


@pytest.mark.full
def test_user_quotas_and_default_group_quotas_are_listed_and_enforced(
    document: Callable[..., Any], cluster: Cluster, here: Path
) -> None:
    document("quota", "set", cluster.url, "--user", "4001", "--bytes", "8KiB")
    document("quota", "set", here, "--default-group", "--inodes", "1")
    quotas = document("quota", "list", here)
    assert [(quota["kind"], quota["number"]) for quota in quotas] == [("user", 4001), ("group", 2**32 - 1)]
    (here / "mine").write_bytes(bytes(8192))
    os.chown(here / "mine", 4001, 4002)
    assert document("quota", "get", here, "--group", "4002")["inherited"]
    (here / "more").touch()
    with pytest.raises(OSError, match="quota"):
        os.chown(here / "more", -1, 4002)
    os.chown(here / "more", 4001, -1)
    with pytest.raises(OSError, match="quota"), (here / "more").open("wb", buffering=0) as file:
        file.write(b"x")
    assert any(quota["number"] == 4002 for quota in document("quota", "list", here, "--all"))
    table = keelfs("quota", "list", here, check=False).stdout
    assert re.search(r"user 4001 .* 8194 ", table)  # the limit of inodes that 8 KiB imply
    assert "all groups" in table
    document("quota", "unset", here, "--user", "4001")
    document("quota", "unset", here, "--default-group")
    assert "no quotas found" in keelfs("quota", "list", here, check=False).stderr


@pytest.mark.full
def test_df_shows_the_tightest_quota_of_its_caller(document: Callable[..., Any], here: Path) -> None:
    def df(uid: int, gid: int) -> list[int]:
        """The total KiB and inodes."""
        text = subprocess.check_output(["df", "-k", "--output=size,itotal", here], user=uid, group=gid)
        return list(map(int, text.split()[2:]))

    document("quota", "set", here, "--bytes", "3MiB", "--inodes", "30")
    document("quota", "set", here, "--user", "4011", "--bytes", "1MiB", "--inodes", "40")
    document("quota", "set", here, "--group", "daemon", "--bytes", "2MiB", "--inodes", "10")
    assert [df(4011, 4011), df(4011, 1), df(4012, 1), df(4012, 4012)] == [[1024, 30], [1024, 10], [2048, 10], [3072, 30]]
    os.chown(here, 0, 1)
    here.chmod(0o2755)
    assert df(4013, 4013) == [2048, 10]
    assert "group daemon " in keelfs("quota", "unset", here, "--group", "1").stdout
    document("quota", "unset", here, "--user", "4011")
    document("quota", "unset", here)


@pytest.mark.full
def test_a_volumes_capacity_can_be_lowered_enforced_and_removed(
    document: Callable[..., Any], cluster: Cluster, here: Path
) -> None:
    used = document("volume", "show", cluster.url)["bytes_used"]
    assert re.search(r"capacity_inodes +270336\n", keelfs("volume", "set", cluster.url, "--capacity", "1GiB").stdout)
    changed = document("volume", "set", cluster.url, "--capacity", str(used + MIB), "--inodes", "1M")
    assert changed["settings"]["capacity_inodes"] == 1_000_000
    wait_for(lambda: sizes(here) == (used + MIB, MIB), "df to follow")
    with (here / "f").open("wb", buffering=0) as file:
        assert file.write(bytes(MIB)) == MIB
        with pytest.raises(OSError, match="space") as full:
            file.write(b"x")
        assert full.value.errno == errno.ENOSPC
    document("volume", "set", cluster.url, "--capacity", "0", "--inodes", "0")
    (here / "g").write_bytes(bytes(MIB))


def test_file_summary_shows_totals_and_the_largest_entries(document: Callable[..., Any], cluster: Cluster, here: Path) -> None:
    (here / "a/b").mkdir(parents=True)
    (here / "a/b/big").write_bytes(bytes(50_000))
    (here / "small").write_bytes(b"x")
    (here / "link").symlink_to("small")
    summary = document("file", "summary", here, "--depth", "3", "--limit", "1")
    assert (summary["bytes"], summary["files"], summary["dirs"], summary["truncated"]) == (53248 + 4096, 3, 2, False)
    largest, others = summary["entries"]
    assert (largest["name"], largest["type"], largest["bytes"]) == ("a", "directory", 53248)
    assert largest["entries"][0]["entries"][0]["name"] == "big"
    assert (others["name"], others["files"]) == (None, 2)
    assert document("file", "summary", f"{cluster.url}/{here.name}", "--depth", "0")["entries"] == []
    table = keelfs("file", "summary", here, "--limit", "1", check=False).stdout
    assert "a/" in table
    assert "(all others)" in table


def test_quota_check_finds_no_wrong_account(document: Callable[..., Any], here: Path) -> None:
    (here / "f").write_bytes(b"x")
    report = document("quota", "check", here)
    assert report["wrong"] == []
    assert report["accounts"] > 3


@pytest.mark.full
@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("set", "{here}"), "give a limit"),
        (("set", "{here}", "--user", "1", "--group", "1", "--bytes", "1"), "name one of"),
        (("set", "{here}", "--user", "nobody at all", "--bytes", "1"), "give its number"),
        (("get", "/"), "not on a KeelFS mount"),
        (("set", "{here}", "--inodes", "many"), "not a count"),
    ],
)
def test_invalid_quota_arguments_are_usage_errors(here: Path, words: tuple[str, ...], message: str) -> None:
    process = keelfs("quota", *[word.format(here=here) for word in words], check=False)
    assert process.returncode == ExitCode.USAGE
    assert message in process.stderr


@pytest.mark.full
@pytest.mark.parametrize("driver", ["kernel", "pyfuse3"])
def test_one_user_does_not_use_up_anothers_share_of_the_upload_limit(cluster: Cluster, here: Path, driver: str) -> None:
    """One block uses up minutes of the limit, so the second user would time out if it were charged for the first."""
    here.chmod(0o777)
    mount = cluster.mount(f"limited-{driver}", "--driver", driver, "--upload-limit", "16KiB")
    for uid in (4021, 4022):
        file = mount / here.relative_to(cluster.mountpoint) / str(uid)
        subprocess.run(
            ["dd", "if=/dev/zero", f"of={file}", "bs=4M", "count=1", "conv=fsync"], user=uid, timeout=DEADLINE_S, check=True
        )
    cluster.unmount(mount.name)
