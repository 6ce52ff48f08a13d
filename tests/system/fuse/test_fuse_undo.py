"""Plain users undo removals and changes on real mounts, in a team's directory that has an ACL."""

from __future__ import annotations

import errno
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.kit.examples.blocks import blocks_of
from tests.kit.examples.reader import follow
from tests.kit.real.cluster import Cluster, keelfs
from tests.kit.real.pod_traits import Trait
from tests.kit.real.user_commands import keelfs_as
from tests.kit.real.users import ALICE, BOB, CAROL, User, refusal_to

full = pytest.mark.full


@pytest.fixture(scope="module")
def cluster(module_home: Path) -> Iterator[Cluster]:
    with Cluster(module_home) as running:
        running.start("--trash-days", "1")
        running.mount("one", traits=Trait.NONE)  # it must see the processes of the commands
        running.mount("two")
        yield running
        running.keelfs("fsck", running.url)


@pytest.fixture
def team(cluster: Cluster, request: pytest.FixtureRequest) -> Path:
    """A directory for Alice and Bob, which is closed to Carol."""
    top = cluster.home / "one" / re.sub(r"\W", "-", request.node.name)
    top.mkdir(0o700)
    admit(top, ALICE, BOB)
    return top


def admit(directory: Path, *users: User) -> None:
    subprocess.run(["setfacl", "-m", ",".join(f"u:{u.uid}:rwx,d:u:{u.uid}:rwx" for u in users), directory], check=True)


def sh(user: User, directory: Path, script: str) -> None:
    subprocess.run(["sh", "-ec", script], cwd=directory, user=user.uid, group=user.gid, extra_groups=user.groups, check=True)


def tree(top: Path) -> dict[str, tuple[object, ...]]:
    """Describe a directory's contents, as the other mount sees them."""
    top = Path(str(top).replace("/one/", "/two/"))
    return {
        str(path.relative_to(top)): (
            path.stat().st_uid,
            path.stat().st_mode,
            {name: os.getxattr(path, name) for name in os.listxattr(path)},
            path.is_file() and path.read_text(),
        )
        for path in top.rglob("*")
    }


def listed(user: User | None, top: Path, *options: str) -> list[dict]:
    words = ("trash", "list", top, "--json", *options)
    return json.loads((keelfs(*words) if user is None else keelfs_as(user, *words)).stdout)


def names(user: User | None, top: Path, *options: str) -> list[str]:
    return sorted(entry["path"].partition("/")[2] for entry in listed(user, top, *options))


def test_a_file_returns_into_directories_that_were_made_again(team: Path) -> None:
    """Regression: the restore failed with EEXIST, and had hidden the file inside its old directory."""
    sh(ALICE, team, "mkdir -p build/out; echo x > build/out/result.csv; echo y > build/log")
    before = tree(team)
    sh(ALICE, team, "rm -r build; mkdir -p build/out")
    keelfs_as(ALICE, "trash", "restore", team, "build/out/result.csv")
    assert tree(team) == {path: facts for path, facts in before.items() if path != "build/log"}
    assert names(ALICE, team) == ["build", "build/log"]
    keelfs_as(ALICE, "trash", "restore", team, "build")
    assert (tree(team), names(None, team)) == (before, [])


@pytest.mark.parametrize("remover", [ALICE, pytest.param(BOB, marks=full)])
def test_one_command_restores_a_tree_with_several_owners(team: Path, remover: User) -> None:
    sh(BOB, team, "mkdir -p project/data; echo b > project/data/b; echo secret > project/key; chmod 600 project/key")
    sh(ALICE, team, "echo a > project/data/a")
    (team / "project/roots").write_text("r")
    before = tree(team)
    sh(remover, team, "rm -rf project")
    assert "warning" not in keelfs_as(ALICE, "trash", "restore", team, "project").stderr
    assert tree(team) == before
    assert refusal_to(ALICE, (team / "project/key").read_text) == errno.EACCES


@full
def test_a_tree_comes_back_with_what_its_restorer_may_not_list(team: Path) -> None:
    sh(BOB, team, "mkdir -p project/private; chmod 700 project/private; echo s > project/private/hush")
    before = tree(team)
    sh(BOB, team, "rm -r project")
    assert names(ALICE, team, "--all") == ["project", "project/private"]
    assert keelfs_as(ALICE, "trash", "restore", team, "project/private/hush", "--to", team, check=False).returncode == 1
    keelfs_as(ALICE, "trash", "restore", team, "project")
    assert tree(team) == before


@full
def test_a_merge_takes_nothing_out_of_a_directory_that_was_closed_to_the_restorer(team: Path) -> None:
    sh(BOB, team, "mkdir private; chmod 700 private; echo s > private/hush; rm -r private")
    sh(ALICE, team, "mkdir private")
    assert "leaves out" in keelfs_as(ALICE, "trash", "restore", team, "private").stderr
    assert (os.listdir(team / "private"), names(BOB, team)) == ([], ["private", "private/hush"])


@full
@pytest.mark.parametrize("way", ["admitted later", "read-only", "sticky", "secret name", "has left", "opened, then removed"])
def test_nobody_sees_or_gets_what_was_out_of_reach(team: Path, way: str) -> None:
    loot = team.with_name(team.name + "-loot")
    loot.mkdir()
    os.chown(loot, CAROL.uid, CAROL.gid)
    if way not in ("admitted later", "opened, then removed"):
        admit(team, CAROL)
    sh(BOB, team, "mkdir -p d/e; echo s > d/e/hush")
    if way == "read-only":
        sh(BOB, team, f"setfacl -m u:{CAROL.uid}:rx d/e")
    elif way == "sticky":
        sh(BOB, team, "chmod +t d/e")
    elif way == "secret name":
        sh(BOB, team, f"setfacl -m u:{CAROL.uid}:x d")
    sh(CAROL if way == "has left" else BOB, team, "rm d/e/hush")
    if way == "has left":
        sh(BOB, team, f"setfacl -x u:{CAROL.uid} d")
    elif way in ("admitted later", "opened, then removed"):
        for directory in (team, team / "d", team / "d/e"):
            admit(directory, CAROL)
    if way == "opened, then removed":
        sh(CAROL, team, "rm -r d")
    for top in (team, team.parent):
        assert "hush" not in keelfs_as(CAROL, "trash", "list", top, "--all").stdout
    for words in (["d"], ["."], [".", "--to", loot], *[["d/e/hush", "--to", loot]] * (way != "secret name")):
        keelfs_as(CAROL, "trash", "restore", team, *words, check=False)
    assert not [*team.rglob("hush"), *loot.rglob("hush")]
    assert "d/e/hush" in names(None, team)


@full
def test_the_remover_restores_the_files_of_others_after_the_acl_has_changed(team: Path) -> None:
    sh(BOB, team, "mkdir project; echo b > project/b")
    before = tree(team)
    sh(ALICE, team, "rm -r project")
    admit(team, CAROL)
    keelfs_as(ALICE, "trash", "restore", team, "project")
    assert tree(team) == before


@full
def test_a_file_of_another_user_never_goes_to_its_restorer(team: Path) -> None:
    shared, loot = team / "shared", team.with_name(team.name + "-loot")
    for directory, mode in ((shared, 0o770), (loot, 0o777)):
        directory.mkdir()
        subprocess.run(["setfacl", "-b", directory], check=True)
        os.chown(directory, ALICE.uid, BOB.gid)
        directory.chmod(mode)
    sh(BOB, shared, "echo s > key; chmod 600 key")
    sh(ALICE, shared, "rm -f key")
    keelfs_as(ALICE, "trash", "restore", shared, "key", "--to", loot)
    assert refusal_to(ALICE, (loot / "key").read_text) == errno.EACCES


@full
@pytest.mark.parametrize("cause", ["file in the way", "name in use", "directory quota", "user quota", "no write", "immutable"])
def test_a_failed_restore_changes_nothing(team: Path, cause: str) -> None:
    user = CAROL if cause == "user quota" else ALICE
    admit(team, user)
    sh(user, team, "mkdir -p a/x b/y; for f in a/x/1 b/y/2 b/y/3; do yes | head -c 400000 > $f; done; rm -r a b; mkdir b")
    if cause == "file in the way":
        sh(user, team, "touch b/y")
    elif cause == "name in use":
        sh(user, team, "mkdir b/y; touch b/y/3")
    elif cause.endswith("quota"):
        whose = ("--user", str(user.uid)) if cause == "user quota" else ()
        keelfs("quota", "set", team, *whose, "--bytes", "1MiB", "--trash-bytes", "1GiB")
    elif cause == "no write":
        sh(user, team, "chmod 500 b")
    else:
        subprocess.run(["chattr", "+i", team / "b"], check=True)
    before = tree(team), listed(None, team, "--all")
    refusal = keelfs_as(user, "trash", "restore", team, "a", "b/y/2", "b/y/3", check=False)
    assert (refusal.returncode, "Nothing has changed" in refusal.stderr) == (1, True), refusal.stderr
    assert (tree(team), listed(None, team, "--all")) == before
    if cause == "user quota":
        keelfs("quota", "set", team, *whose, "--bytes", "0")


@full
@pytest.mark.parametrize("at_once", [False, True])
def test_a_merge_keeps_newer_files_and_names_them(team: Path, at_once: bool) -> None:
    sh(ALICE, team, "mkdir -p d/e/f; echo old > d/e/same; echo 1 > d/e/f/one; ln d/e/f/one d/link; echo 2 > d/two; rm d/two")
    keelfs("file", "remove", team / "d") if at_once else sh(ALICE, team, "rm -r d")
    assert names(ALICE, team, "--search", "E/SA") == ["d/e/same"]
    sh(ALICE, team, "mkdir -p d/e; echo new > d/e/same")
    done = keelfs_as(ALICE, "trash", "restore", team, "d", "--json", check=False)
    assert (done.returncode, "d/e/same exists" in done.stderr) == (3, True)
    assert json.loads(done.stdout)["failed"] == [{"path": f"{team.name}/d/e/same", "error": "EEXIST"}]
    assert [(team / "d" / name).read_text() for name in ("e/same", "two")] == ["new\n", "2\n"]
    assert (team / "d/link").samefile(team / "d/e/f/one")
    keelfs_as(ALICE, "trash", "restore", team, "d/e/same", "--as", "older")
    assert ((team / "d/e/older").read_text(), names(None, team, "--all")) == ("old\n", [])


@full
@pytest.mark.parametrize("paths", [["d"], ["d/a", "d/b", "d/e", "d/e/c", "d/whole"]])
def test_a_merge_brings_back_every_hard_link_of_a_tree_that_was_removed_at_once(team: Path, paths: list[str]) -> None:
    """Regression: only the first link of a file came back, without a warning. The quota has room for the file once."""
    sh(ALICE, team, "mkdir -p d/e d/whole; yes | head -c 400000 > d/a; for name in b e/c whole/f; do ln d/a d/$name; done")
    before = tree(team)
    keelfs("file", "remove", team / "d")
    keelfs("quota", "set", team, "--bytes", "600KiB", "--trash-bytes", "1GiB")
    sh(ALICE, team, "mkdir -p d/e")
    keelfs_as(ALICE, "trash", "restore", team, *paths)
    assert (tree(team), (team / "d/a").stat().st_nlink, names(None, team, "--all")) == (before, 4, [])


@full
@pytest.mark.parametrize("remover", [ALICE, BOB])
def test_the_hard_links_of_a_tree_come_back_after_rm_r(team: Path, remover: User) -> None:
    """Regression: only the name that was removed last came back, and none of a file that has a name elsewhere."""
    sh(ALICE, team, "mkdir -p d/e d/only; echo 1 > d/a; ln d/a d/b; ln d/a d/e/c; echo 2 > cache; ln cache d/only/cached")
    before = tree(team)
    sh(remover, team, "rm -rf d")
    assert "warning" not in keelfs_as(ALICE, "trash", "restore", team, "d").stderr
    assert (tree(team), (team / "d/a").stat().st_nlink, (team / "cache").stat().st_nlink) == (before, 3, 2)


@full
@pytest.mark.parametrize("cause", ["removed", "closed"])
def test_a_hard_link_that_cannot_come_back_is_an_error(team: Path, cause: str) -> None:
    sh(BOB, team, "mkdir d; echo 1 > file; ln file d/link; touch d/other; rm -r d")
    sh(BOB, team, "rm file" if cause == "removed" else "chmod 600 file")
    done = keelfs_as(ALICE, "trash", "restore", team, "d", check=False)
    assert (done.returncode, "d/link was a hard link" in done.stderr, os.listdir(team / "d")) == (3, True, ["other"])


@full
def test_root_links_no_file_of_another_user_into_a_restored_tree(team: Path) -> None:
    sh(ALICE, team, "echo 1 > file; chmod 666 file")
    sh(BOB, team, "mkdir d; ln file d/link; touch d/other; rm -r d")
    sh(ALICE, team, "mkdir private; chmod 700 private; mv file private")
    done = keelfs("trash", "restore", team, "d", check=False)
    assert (done.returncode, "d/link was a hard link" in done.stderr, os.listdir(team / "d")) == (3, True, ["other"])


@full
def test_a_tree_also_gets_back_what_was_removed_before_a_pause(team: Path) -> None:
    """Regression: the hard link was missing, with exit code 0."""
    sh(ALICE, team, "mkdir -p repo/.git; echo 1 > repo/file; ln repo/file repo/link; touch repo/.git/index.lock")
    before = tree(team)
    sh(ALICE, team, "rm repo/link repo/.git/index.lock; sleep 3; rm -r repo")
    keelfs_as(ALICE, "trash", "restore", team, "repo")
    assert (tree(team), (team / "repo/file").stat().st_nlink) == (before, 2)


@full
@pytest.mark.parametrize("is_changed", [False, True])
@pytest.mark.parametrize("removed", ["d/open", "d"])
def test_a_hard_link_shows_nothing_that_was_written_in_private(team: Path, removed: str, is_changed: bool) -> None:
    sh(ALICE, team, "mkdir -p d/open d/private; chmod 700 d/private; echo 1 > d/private/f; ln d/private/f d/open/link")
    sh(ALICE, team, f"rm d/open/link; {'echo secret > d/private/f;' * is_changed} rm -r {removed}")
    done = keelfs_as(ALICE, "trash", "restore", team, removed, check=False)
    assert (done.returncode, os.listdir(team / "d/open")) == (3, [])


@full
def test_a_file_that_was_moved_to_a_private_place_by_a_hard_link_stays_private(team: Path) -> None:
    """Regression: the link came back, and showed the later edits."""
    sh(ALICE, team, "mkdir d private; chmod 700 private; touch d/f d/other; ln d/f private/f; rm d/f d/other")
    done = keelfs("trash", "restore", team, "d", check=False)
    assert (done.returncode, "d/f was a hard link" in done.stderr, os.listdir(team / "d")) == (3, True, ["other"])


@full
@pytest.mark.parametrize("tenant", ["former", "later"])
@pytest.mark.parametrize("offline", [False, True])
def test_an_administrator_merges_no_directory_of_a_root_tenant_with_a_token(
    cluster: Cluster, team: Path, tmp_path: Path, tenant: str, offline: bool
) -> None:
    """Regression: the former tenant's files went to the later one, because tokens are in no table."""
    home, url = team / "home", f"{cluster.url}/{team.name}/home"

    def move_in(who: str) -> None:
        home.mkdir()
        if who == tenant:
            keelfs("token", "create", url, "--out", tmp_path / "token", *["--offline"] * offline)
            if offline:
                keelfs("snapshot", "list", url, "--token-file", tmp_path / "token")

    move_in("former")
    (home / "hush").write_text("s")
    shutil.rmtree(home)
    move_in("later")
    assert "another tenant's" in keelfs("trash", "restore", team, "home/hush", check=False).stderr
    assert [keelfs("trash", "restore", team, path, check=False).returncode for path in ("home", ".")] == [1, 1]
    assert not os.listdir(home)
    keelfs("trash", "restore", team, "home/hush", "--to", home)


@full
@pytest.mark.parametrize("given", ["owner", "group", "grant", "colleague"])
def test_an_administrator_merges_nothing_into_the_directory_of_a_later_tenant(cluster: Cluster, team: Path, given: str) -> None:
    sh(ALICE, team, "mkdir home; echo s > home/hush; rm -r home")
    (home := team / "home").mkdir()
    if given == "grant":
        keelfs("grant", "add", "later", f"{cluster.url}/{team.name}/home")
    else:
        os.chown(home, *{"owner": (CAROL.uid, CAROL.gid), "group": (0, CAROL.gid), "colleague": (BOB.uid, BOB.gid)}[given])
    done = keelfs("trash", "restore", team, "home/hush", check=False)
    if given == "colleague":
        assert (done.returncode, os.listdir(home)) == (0, ["hush"])
        return
    assert "another tenant's" in done.stderr
    assert [keelfs("trash", "restore", team, path, check=False).returncode for path in ("home", ".")] == [1, 1]
    assert not os.listdir(home)


@full
def test_restoring_everything_from_an_empty_trash_says_so(team: Path) -> None:
    newcomer = User(CAROL.uid + 1000, CAROL.gid + 1000)
    assert "the trash has no files;" in keelfs_as(newcomer, "trash", "restore", team.parent, ".", check=False).stderr


@full
def test_an_empty_path_restores_nothing(team: Path) -> None:
    sh(ALICE, team, "touch f; rm f")
    refusal = keelfs_as(ALICE, "trash", "restore", team, "", check=False)
    assert (refusal.returncode, "a path is empty" in refusal.stderr, tree(team)) == (2, True, {})


@full
def test_a_file_taken_from_a_tree_that_was_removed_at_once_stays_private(team: Path) -> None:
    (public := team.with_name(team.name + "-public")).mkdir()
    sh(ALICE, team, "mkdir d; echo s > d/hush; chmod 644 d/hush")
    keelfs("file", "remove", team / "d")
    assert "reduced" in keelfs("trash", "restore", team, "d/hush", "--to", public).stderr
    assert refusal_to(CAROL, (public / "hush").read_text) == errno.EACCES


def test_versions_are_told_apart_found_and_chosen(team: Path) -> None:
    sh(BOB, team, "mkdir Übung; for n in 1 2 3 4; do echo $n > new; mv new Übung/Notes.txt; done; touch other; rm other")
    rows = keelfs_as(ALICE, "trash", "list", team, "--search", "üBUNG/no").stdout.splitlines()[1:]
    pattern = rf"\d{{4}}-\d\d-\d\d \d\d:\d\d:\d\d +\S+ +(\d+) +2 B +{team.name}/Übung/Notes.txt"
    first, _, _ = [re.fullmatch(pattern, row)[1] for row in rows]
    keelfs_as(ALICE, "trash", "restore", team, "Übung/Notes.txt", "--version", first, "--as", "first.txt")
    assert [(team / "Übung" / name).read_text() for name in ("first.txt", "Notes.txt")] == ["1\n", "4\n"]
    refusal = keelfs_as(ALICE, "trash", "restore", team, "other", "--version", first, check=False).stderr
    assert re.search("has no version .*; list the versions with", refusal)


@full
def test_an_older_version_of_a_tree_is_restored_with_its_own_files(team: Path) -> None:
    sh(ALICE, team, "for n in 1 2; do mkdir -p run/out; echo $n > run/out/both; touch run/$n; rm -r run; done")
    older, _ = [entry["ino"] for entry in listed(ALICE, team) if entry["path"].endswith("/run")]
    keelfs_as(ALICE, "trash", "restore", team, "run", "--version", older)
    assert (sorted(tree(team)), (team / "run/out/both").read_text()) == (["run", "run/1", "run/out", "run/out/both"], "1\n")


@full
def test_a_file_whose_directory_is_gone_for_good_is_restored_elsewhere(cluster: Cluster, team: Path) -> None:
    sh(ALICE, team, "mkdir d; echo x > d/homeless; rm d/homeless")
    keelfs("file", "remove", team / "d", "--skip-trash", "--wait")
    assert [entry["path"] for entry in listed(None, team.parent, "--search", "homeless")] == ["?/homeless"]
    assert "--to" in keelfs("trash", "restore", cluster.url, "?/homeless", check=False).stderr
    keelfs("trash", "restore", cluster.url, "?/homeless", "--to", team)
    assert (team / "homeless").read_text() == "x\n"


@pytest.mark.parametrize("files", [(), pytest.param(("d/big", "d/small", "gone", "link", "d/tagged"), marks=full)])
def test_nothing_differs_from_a_snapshot_that_has_just_been_restored(team: Path, files: tuple[str, ...]) -> None:
    top = team / "mine"
    sh(ALICE, team, "mkdir -p mine/d mine/gone/deep; cd mine; echo a > d/small; echo g > gone/deep/g; ln -s d/small link")
    sh(ALICE, top, "head -c 300000 /dev/urandom > d/big; echo t > d/tagged; sync d/big")
    os.setxattr(top / "d/tagged", "user.tag", b"1")
    keelfs_as(ALICE, "snapshot", "create", top, "v1")
    # The sizes and the mtimes stay the same.
    sh(
        ALICE,
        top,
        "for f in big small; do printf Z | dd of=d/$f conv=notrunc status=none; touch -r .snapshots/v1/d/$f d/$f; done",
    )
    sh(ALICE, top, "ln -sfn d/other link; touch -hr .snapshots/v1/link link; rm -r gone")
    os.setxattr(top / "d/tagged", "user.tag", b"2")

    def differences() -> list[str]:
        return [change["path"] for change in json.loads(keelfs_as(ALICE, "snapshot", "diff", top, "v1", "--json").stdout)]

    assert differences() == [".", "d/big", "d/small", "d/tagged", "gone", "gone/deep", "gone/deep/g", "link"]
    keelfs_as(ALICE, "snapshot", "restore", top, "v1", *files)
    assert differences() == []
    shutil.rmtree(top / "gone")
    assert differences() == [".", "gone", "gone/deep", "gone/deep/g"]


@full
def test_the_users_guide_restores_a_file_and_an_older_version(cluster: Cluster) -> None:
    """tests/slurm follows the whole guide, but needs Slurm."""
    (paper := cluster.home / "one/bob/paper").mkdir(parents=True)
    (paper / "results.csv").write_bytes(bytes(48894))
    env = cluster.env | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}

    def run(script: str) -> str:
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        return subprocess.run(["bash", "-c", script], cwd=paper.parent, env=env, check=False, **options).stdout

    blocks = blocks_of("docs/guides/for-users.md", "slurm_bob")
    follow([block for block in blocks if any("keelfs trash" in step.command for step in block.steps)], run)
