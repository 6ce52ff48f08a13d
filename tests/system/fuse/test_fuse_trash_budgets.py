"""The trash and quotas on real mounts: `rm` frees every quota, budgets bound the trash, and tenants restore their own files."""

from __future__ import annotations

import contextlib
import errno
import json
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from keelfs.base.exit_codes import ExitCode
from keelfs.tls.certificates import make_client
from tests.kit.outcomes import errno_of
from tests.kit.real.cluster import Cluster, authority_in, keelfs
from tests.kit.real.file_calls import name_file
from tests.kit.real.team import Team
from tests.kit.real.users import ALICE
from tests.kit.waiting import wait_for

MIB = 1 << 20


@pytest.fixture(scope="module")
def cluster(module_home: Path) -> Iterator[Cluster]:
    with Cluster(module_home) as running:
        running.start("--trash-days", 1)
        running.mount("mnt")
        yield running
        keelfs("fsck", running.url)


def keelfs_json(*arguments: object) -> Any:
    return json.loads(keelfs(*arguments, "--json").stdout)


def in_trash(top: Path, prefix: str) -> list[str]:
    with contextlib.suppress(FileNotFoundError):  # an owner's directory is removed together with its last entry
        names = [path.name.split("-", 2)[2] for path in (top / ".trash").glob("*/*/*")]
        return sorted(name for name in names if name.startswith(prefix))
    return ["?"]


@pytest.mark.full
def test_rotating_checkpoints_stay_within_the_budget_and_evict_no_other_trash(cluster: Cluster) -> None:
    top = cluster.mountpoint
    (top / "bystander").write_bytes(bytes(MIB))
    (top / "bystander").unlink()
    (top / "run").mkdir()
    keelfs("quota", "set", top / "run", "--bytes", "3MiB")
    for number in range(12):
        (top / "run" / f"ckpt{number:02}").write_bytes(bytes(MIB))
        if number > 1:
            (top / "run" / f"ckpt{number - 2:02}").unlink()
    wait_for(lambda: in_trash(top, "ckpt") == ["ckpt07", "ckpt08", "ckpt09"], "the oldest to be evicted")
    trash_budget = keelfs_json("quota", "set", top / "run", "--trash-bytes", "1MiB")["trash"]
    assert trash_budget["bytes_max"] == MIB
    wait_for(lambda: in_trash(top, "ckpt") == ["ckpt09"], "the lower budget to apply")
    assert in_trash(top, "bystander") == ["bystander"]


@pytest.mark.full
def test_a_removed_open_file_has_no_links_and_stays_readable_after_eviction(cluster: Cluster) -> None:
    top, other = cluster.mountpoint, cluster.mount("other")
    (top / "held").mkdir()
    keelfs("quota", "set", top / "held", "--bytes", "2MiB", "--trash-bytes", "1MiB")  # the open file goes on counting
    data = os.urandom(MIB)
    (top / "held/open").write_bytes(data)
    with (top / "held/open").open("rb") as here, (other / "held/open").open("rb") as there:
        (top / "held/open").unlink()
        assert [os.fstat(file.fileno()).st_nlink for file in (here, there)] == [0, 0]
        assert errno_of(lambda: name_file(here.fileno(), top / "again")) == errno.ENOENT
        (top / "held/next").write_bytes(bytes(MIB))
        (top / "held/next").unlink()
        wait_for(lambda: not in_trash(top, "open"), "the eviction")
        assert there.read() == data


def test_removing_a_tree_frees_the_quotas_of_its_owners(cluster: Cluster) -> None:
    top = cluster.mountpoint
    (top / "tree/sub").mkdir(parents=True)
    (top / "tree/sub/hers").write_bytes(bytes(MIB))
    for path in ("tree/sub", "tree/sub/hers"):
        os.chown(top / path, ALICE.uid, ALICE.gid)
    keelfs("quota", "set", top, "--user", ALICE.uid, "--bytes", "1MiB")
    keelfs("file", "remove", top / "tree")
    quota = keelfs_json("quota", "get", top, "--user", ALICE.uid)
    assert (quota["inodes_used"], quota["trash"]["bytes_used"]) == (0, MIB)
    keelfs("trash", "restore", top, "tree")
    assert (top / "tree/sub/hers").stat().st_nlink == 1


@pytest.mark.full
@pytest.mark.parametrize("name", ["token", "certificate"])
def test_a_tenant_lists_and_restores_its_own_files_only(cluster: Cluster, name: str) -> None:
    team = Team(cluster, name)
    top = team.mount()
    (cluster.mountpoint / "secret").write_text("of others")
    (cluster.mountpoint / "secret").unlink()
    (top / "a/b/c").mkdir(parents=True)
    (top / "a/b/c/f").write_text("mine")
    shutil.rmtree(top / "a/b")
    env = {key: value for key, value in os.environ.items() if key not in ("KEELFS_TLS_CERT", "KEELFS_TLS_KEY")}
    certs = authority_in(cluster.home / f"certs-of-{name}")
    env["KEELFS_TLS_CA"] = f"{certs}/ca.crt"  # without it, commands use the admin certificate that the server has recorded
    if name == "certificate":
        make_client(certs, name)
        env |= {"KEELFS_TLS_CERT": f"{certs}/{name}.crt", "KEELFS_TLS_KEY": f"{certs}/{name}.key"}
    else:  # a command on a mount takes that mount's token
        token = team.token.read_text()
        team.token.write_text("invalid")
        assert str(team.token) in keelfs("trash", "list", top, env=env, check=False).stderr
        team.token.write_text(token)
    listed = json.loads(keelfs("trash", "list", top, "--json", env=env).stdout)
    assert {entry["path"] for entry in listed} == {f"{name}/a/b", f"{name}/a/b/c", f"{name}/a/b/c/f"}
    options = ("--token-file", team.token) if name == "token" else ()
    assert "secret" in keelfs("trash", "list", cluster.url).stdout
    for arguments in (("list", cluster.url), ("restore", cluster.url, "secret")):
        assert keelfs("trash", *arguments, *options, env=env, check=False).returncode == ExitCode.DENIED
    refusal = keelfs("trash", "restore", team.url, "a/b", "--to", f"{team.url}/a/none/deeper", *options, env=env, check=False)
    assert f"'/{name}/a/none' does not exist" in refusal.stderr
    keelfs("trash", "restore", f"{team.url}/a/b", ".", *options, env=env)
    assert (top / "a/b/c/f").read_text() == "mine"


@pytest.mark.full
def test_a_full_volume_empties_its_trash_and_refuses_no_write(cluster: Cluster) -> None:
    top = cluster.mountpoint
    space = os.statvfs(top)
    capacity = (space.f_blocks - space.f_bfree) * space.f_frsize + 4 * MIB
    keelfs("volume", "set", cluster.url, "--capacity", capacity)
    for number in range(8):
        wait_for(lambda: os.statvfs(top).f_bavail * space.f_frsize == 4 * MIB, "df to leave out the trash")
        (top / f"full{number}").write_bytes(bytes(4 * MIB))
        (top / f"full{number}").unlink()
    wait_for(lambda: in_trash(top, "") == ["full7"], "all older files to be evicted")
