"""An administrator undoes, in the dashboard, what a plain user has done on a mount."""

import html
import re
import subprocess

import pytest

from keelfs.config import own_certificates
from tests.kit.real.cluster import VOLUME, Cluster
from tests.kit.real.served_dashboard import Visitor, dashboard, token_of
from tests.kit.real.users import ALICE
from tests.kit.waiting import wait_for

pytestmark = pytest.mark.full


@pytest.fixture(scope="module")
def cluster(module_home):
    with Cluster(module_home) as running:
        running.start("--trash-days", 1)
        running.mount("mnt")
        yield running


@pytest.fixture(scope="module")
def admin(cluster):
    with dashboard(cluster.home / "dashboard.log", cluster.address, "--allow-actions") as served:
        yield Visitor(served.origin).log_in(token_of(own_certificates.authority(), "admin", actions=True))


def as_alice(cluster, name, script):
    """Run a script in a new directory that an ACL opens to Alice, and wait until the servers know its changes."""
    if not (top := cluster.home / "mnt" / name).exists():
        top.mkdir(0o700)
        subprocess.run(["setfacl", "-m", f"u:{ALICE.uid}:rwx,d:u:{ALICE.uid}:rwx", top], check=True)
    subprocess.run(["sh", "-ec", script], cwd=top, user=ALICE.uid, group=ALICE.gid, extra_groups=(), check=True)
    cluster.keelfs("trash", "list", cluster.url)
    return top


def links(admin, search):
    """The links that restore the results of a search, the newest first."""
    return [
        html.unescape(link) for link in re.findall(r'href="([^"]*/restore\?[^"]*)"', admin.get(f"/trash?search={search}").body)
    ]


def act(admin, link, **fields):
    attempt = re.findall(r'name="attempt" value="([^"]*)"', admin.get(link).body)[0]
    return admin.act(link, {"key": admin.form_key(), "attempt": attempt, **fields}).text


def test_a_file_returns_into_directories_that_were_made_again(cluster, admin):
    """Regression: the restore failed with "File exists", and the file could not be found any more."""
    top = as_alice(cluster, "ci", "mkdir -p build/out; echo x > build/out/result.csv; rm -r build; mkdir -p build/out")
    (link,) = links(admin, "result.csv")
    assert f"{VOLUME}:/ci/build/out/result.csv?" in admin.get(link).text
    assert "1 file or directory is restored." in act(admin, link)
    restored = top / "build/out/result.csv"
    assert (restored.read_text(), restored.stat().st_uid) == ("x\n", ALICE.uid)
    wait_for(lambda: not links(admin, "CI/Build"), "the trash to have nothing of it")


def test_an_older_version_is_chosen_and_a_refusal_changes_nothing(cluster, admin):
    top = as_alice(cluster, "paper", "mkdir src; for n in 1 2 3 4; do echo $n > new; mv new src/draft.tex; done")
    rows = re.findall(
        r"/paper/src/draft.tex \d{4}-\d\d-\d\d \d\d:\d\d:\d\d .*?2 B (\d+)", admin.get("/trash?search=ER/SRC").text
    )
    assert len(set(rows)) == 3
    _, second, _ = before = links(admin, "ER/SRC")
    assert "Nothing has changed" in act(admin, second)
    assert links(admin, "ER/SRC") == before
    assert "is restored" in act(admin, second, name="older.tex")
    assert [(top / "src" / name).read_text() for name in ("older.tex", "draft.tex")] == ["2\n", "4\n"]
    assert "no longer in the trash" in act(admin, before[0].replace("draft.tex", "other.tex"))


def test_nothing_differs_from_a_snapshot_that_has_just_been_restored(cluster, admin):
    top = as_alice(cluster, "data", "for n in $(seq 150); do echo $n > $n; done")
    cluster.keelfs("snapshot", "create", top, "v1")
    as_alice(cluster, "data", "for n in $(seq 150); do echo oops > $n; done")
    assert "150 restored" in act(admin, f"/restore-snapshot?volume={VOLUME}&path=data&snapshot=v1")
    as_alice(cluster, "data", "echo again > 77")
    text = admin.get(f"/snapshots?volume={VOLUME}&path=data&old=v1").text
    assert (text.count("modified"), "77" in text) == (1, True), text


def test_the_changelog_shows_a_restore_with_its_path_alone(cluster, admin):
    top = as_alice(cluster, "logged", "touch notes; rm notes")
    cluster.keelfs("trash", "restore", top, "notes")
    for query in ("path=logged&search=restore", "search=restore"):
        text = admin.get(f"/changelog?{query}").text
        assert ("/logged/notes restore" in text, "to /logged" in text) == (True, False), text
