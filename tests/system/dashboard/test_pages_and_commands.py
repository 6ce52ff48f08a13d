"""In Chromium: the pages say what the commands say, and each action happens once."""

from __future__ import annotations

import errno
import json
import os
import re

import pytest
from playwright.sync_api import expect

from tests.kit.real.cluster import Cluster
from tests.kit.real.served_dashboard import dashboard
from tests.system.dashboard.scene import MIB, chromium
from tests.system.dashboard.tab import Tab, new_page, watched

pytestmark = [pytest.mark.full, pytest.mark.needs("chromium", "fuse")]


@pytest.fixture(scope="module")
def cluster(module_home):
    with Cluster(module_home, options=("--rehearsal-interval", "0")) as running:
        running.start("--trash-days", 1)
        running.mount("mnt")
        yield running


@pytest.fixture(scope="module")
def shared(cluster):
    with (
        dashboard(cluster.home / "dashboard.log", cluster.address, "--allow-actions") as served,
        chromium() as browser,
        new_page(browser) as page,
    ):
        page.goto(served.link)
        yield Tab(page, None, served.origin)


@pytest.fixture
def tab(shared):
    with watched(shared):
        yield shared


def directory(cluster, name):
    (path := cluster.mountpoint / name).mkdir()
    return path


def allocate(path, size):
    with path.open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, size)


def quota_of(cluster, *account):
    return json.loads(cluster.keelfs("quota", "get", *account, "--json").stdout)


def submit_quota(tab, **fields):
    for name, text in fields.items():
        tab.page.locator(f"input[name={name}]").fill(text)
    tab.press("Set quota")


def test_a_directory_full_of_empty_files_is_full_on_the_page_too(tab, cluster):
    top = directory(cluster, "empty-files")
    tab.open("/quota?volume=test&path=empty-files")
    submit_quota(tab, bytes="1 MiB")
    tab.expect_text("now has a hard limit of 1 MiB and 8,448 inodes.")
    for number in range(8448):
        (top / str(number)).touch()
    with pytest.raises(OSError, match=os.strerror(errno.EDQUOT)):
        (top / "more").touch()
    assert re.search(r"8448 +8448 +100%", cluster.keelfs("quota", "get", top).stdout)
    tab.follow("Continue")
    expect(tab.row("Quotas", "empty-files")).to_contain_text("8,448 of 8,448 100%")
    expect(tab.row("Quotas", "empty-files").locator(".badge")).to_have_text(quota_of(cluster, top)["state"])
    assert quota_of(cluster, top)["state"] == "full"


def test_what_snapshots_keep_fills_a_quota_on_the_page_and_in_the_command(tab, cluster):
    top = directory(cluster, "kept")
    cluster.keelfs("quota", "set", top, "--bytes", "4MiB")
    for number in range(2):
        (top / "file").write_bytes(b"x" * MIB)
        cluster.keelfs("snapshot", "create", top, f"s{number}")
        os.truncate(top / "file", 0)
    cluster.keelfs("quota", "set", top, "--bytes", "1MiB")
    tab.open("/quotas?volume=test")
    expect(tab.row("Quotas", "test:/kept")).to_contain_text(re.compile(r"100%\s+1 MiB kept by snapshots.*full", re.DOTALL))
    assert re.search(r"0 B +1 MiB +100%", cluster.keelfs("quota", "get", top).stdout)
    assert "'/kept' in volume test is full" in cluster.keelfs("status", cluster.address).stdout


def test_the_quota_form_shows_changes_and_removes_all_limits(tab, cluster):
    allocate((top := directory(cluster, "form")) / "file", 3 * MIB)
    cluster.keelfs("quota", "set", top, "--bytes", "10000001", "--soft-bytes", "2MiB", "--grace", "36h")
    tab.open("/quotas?volume=test")
    tab.follow("Change: test:/form")
    tab.expect_text(re.compile(r"3 MiB of 9.5 MiB.*over the soft limit", re.DOTALL))
    shown = [field.input_value() for field in tab.page.get_by_role("textbox").all()]
    assert shown == ["10000001B", "2MiB", "", "", "36h"]
    before = quota_of(cluster, top)["limits"]
    submit_quota(tab, bytes="0.4B")
    expect(tab.page.get_by_role("alert")).to_contain_text("0.4B")
    assert quota_of(cluster, top)["limits"] == before
    cluster.keelfs("quota", "set", top, "--inodes", 50)  # somebody else, while the form is open
    submit_quota(tab, bytes="0", soft_inodes="20")
    tab.expect_text("now has a hard limit of 50 inodes, and a soft limit of 2 MiB and 20 inodes.")
    assert quota_of(cluster, top)["limits"] == before | {"bytes": 0, "inodes": 50, "soft_inodes": 20}
    tab.follow("Continue")
    tab.follow("Change: test:/form")
    submit_quota(tab, soft_bytes="")
    assert quota_of(cluster, top)["limits"]["soft_bytes"] == 0
    tab.follow("Continue")
    tab.follow("Change: test:/form")
    tab.follow("Remove quota")
    tab.expect_text("Remove the quota of test:/form?")
    tab.press("Remove quota")
    assert quota_of(cluster, top)["limits"] is None
    tab.follow("Continue")
    expect(tab.row("Quotas", "test:/form")).to_have_count(0)


def test_the_form_changes_the_quota_of_a_user(tab, cluster):
    cluster.keelfs("quota", "set", cluster.url, "--user", 4711, "--bytes", "1GiB")
    tab.open("/quotas?volume=test")
    tab.follow("Change: user 4711")
    submit_quota(tab, bytes="2GiB")
    tab.expect_text("The quota of user 4711 in volume test now has a hard limit of 2 GiB")
    assert quota_of(cluster, cluster.url, "--user", 4711)["limits"]["bytes"] == 2 << 30


def test_the_overview_names_each_full_and_nearly_full_directory_once(tab, cluster):
    sizes = {f"{name}-{number}": size for number in range(4) for name, size in (("full", MIB), ("nearly", MIB - 8192))}
    for name, size in sizes.items():
        allocate(directory(cluster, name) / "file", size)
        cluster.keelfs("quota", "set", cluster.mountpoint / name, "--bytes", "1MiB")
    tab.open("/")
    for name in reversed(sizes):
        named = tab.page.locator(".notice p, .hints li").filter(has_text=f"/{name}")
        expect(named).to_have_text([re.compile("is full" if name.startswith("full") else "uses 99% of its quota")])
    for path in ("/", "/nodes"):
        tab.open(path)
        expect(tab.page.locator(".health p").nth(1)).to_contain_text("is full")


def test_usage_shows_its_age_at_the_top_and_counts_again(tab, cluster):
    allocate((top := directory(cluster, "owners")) / "small", MIB)
    with new_page(tab.page.context.browser) as page:
        page.context.add_cookies(tab.page.context.cookies())
        page.clock.install()
        own = Tab(page, None, tab.origin)
        own.open("/usage?volume=test&path=owners")
        counted = page.locator(".counted")
        expect(counted).to_contain_text(re.compile(r"test:/owners was counted\s+less than a minute ago"))
        assert counted.bounding_box()["y"] < page.locator(".facts").bounding_box()["y"]
        allocate(top / "large", 5 * MIB)
        os.chown(top / "large", 4711, 4711)
        page.clock.fast_forward("07:00")
        expect(counted).to_contain_text("7 minutes ago")
        own.press("Count again")
        expect(counted).to_contain_text("less than a minute ago")
        rows = json.loads(cluster.keelfs("usage", top, "--json").stdout)["rows"]
        assert own.rows("By owner").locator("th").all_inner_texts() == [row["name"] for row in rows] == ["4711", "root"]


def test_neither_a_reload_nor_the_back_button_restores_a_snapshot_again(tab, cluster):
    (top := directory(cluster, "restored")).joinpath("old").touch()
    cluster.keelfs("snapshot", "create", top, "first")
    (top / "old").unlink()
    tab.open("/snapshots?volume=test&path=restored")
    tab.follow("Restore: first")
    tab.expect_text("Restore the snapshot first of test:/restored?")
    tab.press("Restore snapshot")
    tab.expect_text("1 restored and 0 removed.")
    (top / "newer").touch()
    assert tab.page.reload().request.method == "GET"
    tab.expect_text("1 restored and 0 removed.")
    tab.follow("Continue")
    tab.page.go_back()
    while "/restore-snapshot" in tab.page.url:
        tab.expect_text("1 restored and 0 removed.")
        tab.page.go_back()
    assert sorted(os.listdir(top)) == ["newer", "old"]


def test_a_double_click_acts_once_and_reports_the_success(tab, cluster):
    top = directory(cluster, "clicked")
    tab.open("/create-snapshot?volume=test&path=clicked")
    tab.page.get_by_label("Name").fill("only")
    posts = []
    tab.page.on("request", lambda request: request.method == "POST" and posts.append(request.url))
    cluster.freeze("n1")  # so that the second click comes before the answer
    try:
        tab.page.locator(".primary").evaluate("button => [0, 300].forEach(ms => setTimeout(() => button.click(), ms))")
        while len(posts) < 2:
            tab.page.wait_for_event("request")
    finally:
        cluster.thaw("n1")
    tab.expect_text("The snapshot only of test:/clicked is created.")
    assert os.listdir(top / ".snapshots") == ["only"]


def test_live_updates_move_no_row_under_the_pointer(tab, cluster):
    top, page = directory(cluster, "moving"), tab.page
    for name, size in (("a", 3), ("b", 2), ("c", 1)):
        allocate(top / name, size * MIB)
    cluster.keelfs("file", "summary", top)  # waits for the mount's changes
    tab.open("/space?volume=test&path=moving")
    names, row = tab.rows("Entries by size").locator("th"), tab.rows("Entries by size").nth(1)
    row.hover()
    place = row.bounding_box()["y"]
    allocate(top / "new", 20 * MIB)
    allocate(top / "c", 9 * MIB)
    (top / "a").unlink()
    expect(tab.rows("Entries by size").nth(2)).to_contain_text("9 MiB")
    expect(tab.rows("Entries by size").first).to_have_class("gone")
    expect(page.get_by_text("The rows under the pointer keep their order.")).to_be_visible()
    assert (names.all_inner_texts(), row.bounding_box()["y"]) == (["a", "b", "c"], pytest.approx(place, abs=1))
    for name in ("new", "b", "c"):
        os.truncate(top / name, 0)
    expect(page.locator(".map")).to_have_count(0)  # it was above the table
    assert row.bounding_box()["y"] == pytest.approx(place, abs=1)
    allocate(top / "new", 20 * MIB)
    allocate(top / "c", 9 * MIB)
    expect(page.locator(".map > svg")).to_have_count(2)
    assert row.bounding_box()["y"] == pytest.approx(place, abs=1)
    tab.point_away()
    expect(names).to_have_text(["new", "c", "b"])


def test_the_confirmation_of_a_restore_shows_the_path(tab, cluster):
    for name in ("here", "there"):
        (file := directory(cluster, name) / "result.csv").touch()
        file.unlink()
    tab.open("/trash?volume=test&search=result")
    with tab.page.expect_navigation():
        tab.row("Removed files", "/there/result.csv").get_by_role("link", name="Restore").click()
    expect(tab.page.locator(".dialog")).to_contain_text("/there/result.csv")


def test_a_new_volume_shows_no_rehearsal_from_before_it_existed(tab, cluster):
    cluster.keelfs("backup", "verify", cluster.address)
    cluster.keelfs("format", cluster.url_of("young"), "--store", f"file://{cluster.home}/young", "--capacity", "1MiB")
    tab.open("/backups")
    for volume, text in (("young", "never"), ("test", re.compile(" ago"))):
        expect(tab.row("Backups", volume).locator("[data-label='Restore rehearsed']")).to_have_text(text)
    backups = json.loads(cluster.keelfs("status", cluster.address, "--json").stdout)["backups"]
    assert [backup["volume"] for backup in backups if backup["rehearsal_age_s"] is None] == ["young"]
    tab.follow("Volumes")
    expect(tab.row("Volumes", "young")).to_contain_text("of 8,448")
    assert re.search("capacity_inodes +8448", cluster.keelfs("volume", "show", cluster.url_of("young")).stdout)
