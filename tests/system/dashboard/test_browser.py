"""Every page in Chromium, against three nodes with two mounts (scene.py). The last tests kill the nodes, one by one."""

from __future__ import annotations

import asyncio
import os
import re
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import expect

from keelfs import __version__
from keelfs.dashboard.pages import PAGES
from keelfs.metaserver.activity.claims import MARK
from tests.kit.csi import objects
from tests.kit.real.cluster import connect
from tests.kit.real.served_dashboard import dashboard, options_of
from tests.system.dashboard import scene as scenes
from tests.system.dashboard.tab import LAPTOP, PHONE, Tab, new_page, watched

pytestmark = [pytest.mark.full, pytest.mark.needs("chromium")]

HOSTILE = b'<img src=x onerror=alert(1)>"&amp;%2e\x1b[2J\xe2\x80\xae\xff' + b"w" * 150
HOSTILE_SHOWN = r'<img src=x onerror=alert(1)>"&amp;%2e\x1b[2J\u202e\udcffwww'


@pytest.fixture(scope="module")
def scene(module_home):
    with scenes.scene(module_home) as running:
        yield running


@pytest.fixture(scope="module")
def browser(scene):
    with scenes.chromium() as running:
        yield running


@pytest.fixture(scope="module")
def shared(browser):
    """A tab that most tests share, because opening a new one is slow."""
    with new_page(browser) as page:
        yield page


@pytest.fixture
def tab(shared, scene):
    shared.set_viewport_size(LAPTOP)
    shared.emulate_media(color_scheme="light")
    with watched(Tab(shared, scene.certs, scene.served.origin)) as watched_tab:
        yield watched_tab


@pytest.fixture
def admin(tab):
    return tab.log_in("admin")


def test_login_redirects_to_the_requested_page_and_logout_ends_the_login(tab):
    tab.open("/nodes")
    tab.page.get_by_label("Token").fill("nonsense")
    tab.press("Log in")
    expect(tab.page.get_by_role("alert")).to_contain_text("The token is not valid")
    tab.paste_token("admin", "/nodes")
    expect(tab.page).to_have_title("Nodes · KeelFS")
    expect(tab.page.get_by_role("link", name="Make leader")).to_have_count(0)
    tab.press("Log out")
    tab.open("/nodes")
    expect(tab.page).to_have_title("Log in · KeelFS")


def test_the_space_map_and_its_table_link_to_subdirectories(admin):
    admin.open("/")
    admin.follow("Space")
    expect(admin.rows("Entries by size").first).to_contain_text(re.compile(r"datasets/.*14\.4 GiB", re.DOTALL))
    with admin.page.expect_navigation():
        admin.page.locator(".map a", has_text="datasets/").click()
    expect(admin.rows("Entries by size").locator("th")).to_have_text(["images/", "audio/"])
    images, audio = (box.bounding_box() for box in admin.page.locator(".map > svg rect").all())
    assert images["width"] / audio["width"] == pytest.approx(10_500 / 4200, rel=0.05)
    admin.follow("images/")
    expect(admin.row("Entries by size", "train.tar")).to_contain_text("86%")
    admin.follow("test")
    admin.expect_text("archive.tar")


def test_the_volume_page_shows_size_history_and_quotas(admin):
    admin.open("/volumes")
    expect(admin.row("Volumes", "file://")).to_contain_text("of 200 GiB")
    admin.follow("test")
    expect(admin.rows("Quotas").first).to_contain_text(re.compile(r"test:/speech.*3\.6 GiB of 4 GiB 90%", re.DOTALL))
    admin.follow("Hour")
    expect(admin.page.get_by_role("img", name=re.compile("^Size over time: .* GiB at"))).to_be_visible()


def test_sessions_can_be_sorted_searched_and_opened(admin):
    admin.open("/sessions")
    expect(admin.rows("Sessions").first).to_contain_text(re.compile(rf"/slow.*store slow.*{__version__}", re.DOTALL))
    admin.follow("Mount")
    expect(admin.rows("Sessions").first).to_contain_text("/fast")
    expect(admin.page.locator("[aria-sort=ascending]")).to_have_text("Mount")
    admin.page.get_by_role("searchbox").fill("SLOW")
    admin.press("Search")
    expect(admin.rows("Sessions")).to_have_count(1)
    admin.rows("Sessions").get_by_role("link").click()
    admin.expect_text("This mount waits for its object store")
    expect(admin.row("Operations", "fsync")).to_be_visible()


def test_the_changelog_can_be_searched_by_directory_and_text(admin):
    admin.open("/changelog")
    expect(admin.rows("Changes").filter(has_text=f"/{scenes.GROWING}/step-").first).to_be_visible()
    admin.page.get_by_label("File or directory").fill("/home")
    admin.page.get_by_label("From (UTC)").fill("yesterday")
    admin.page.get_by_role("searchbox").fill("remove draft root")
    admin.press("Search")
    expect(admin.rows("Changes")).to_have_text([re.compile(r"/home/ada/draft\.txt\s*remove.*root.*admin", re.DOTALL)])


def test_a_tree_is_restored_from_the_trash(admin, scene):
    admin.open("/trash")
    expect(admin.row("Removed files", "/home/ada/draft.txt")).to_contain_text("1 MiB")
    admin.follow("Restore: old")
    admin.expect_text(" of test:/old?")
    assert not (scene.fast / "old").exists()
    admin.press("Restore")
    admin.expect_text("3 files and directories are restored.")
    assert (scene.fast / "old/logs/monday").stat().st_size == 20 * scenes.MIB
    admin.follow("Continue")
    expect(admin.row("Removed files", "/old/")).to_have_count(0)


def test_the_quota_form_validates_and_sets_a_size_limit(admin):
    admin.open("/space?volume=test&path=home")
    admin.follow("Set quota: test:/home")
    admin.page.get_by_label("Size").fill("much")
    admin.press("Set quota")
    expect(admin.page.get_by_role("alert")).to_contain_text("'much' is not a size")
    admin.page.get_by_label("Size").fill("70GiB")
    admin.press("Set quota")
    admin.follow("Continue")
    expect(admin.row("Quotas", "test:/home")).to_contain_text("of 70 GiB")


def test_the_kubernetes_page_links_problems_to_pods_and_updates_live(admin, scene):
    admin.open("/kubernetes")
    problems = admin.page.get_by_role("list", name="Problems").get_by_role("listitem")
    expect(problems.first).to_contain_text("The node is not ready")
    expect(admin.rows("Pods")).to_have_count(50)
    admin.follow("Next")
    admin.expect_text("51 to 100 of 3,00")
    with admin.page.expect_navigation():
        problems.filter(has_text="refuses the grant").get_by_role("link", name="1 pod").click()
    expect(admin.rows("Pods")).to_have_text([re.compile("refused.*Pending.*refuses the grant", re.DOTALL)])
    admin.follow("refused")
    expect(admin.rows("Events")).to_contain_text("<b>has no grant</b>")
    admin.follow("Clear the filters")
    admin.page.get_by_role("searchbox").fill("late")
    admin.press("Search")
    admin.follow("Claims 0")
    scene.kubernetes.put(*objects.bound("late", "vision", prefix="test:", volume="test", path="speech"))
    expect(admin.rows("Claims")).to_have_text([re.compile("late.*The claim is nearly full.*test:/speech", re.DOTALL)])
    admin.open("/quotas?volume=test")
    expect(admin.row("Quotas", "claim vision/late")).to_contain_text("Edit the claim")
    admin.log_in("ops").open("/kubernetes?table=claims&search=late")
    assert "test:/speech" not in admin.page.content()
    expect(admin.rows("Claims")).to_have_text([re.compile("late.*The claim is nearly full", re.DOTALL)])
    admin.open("/")
    admin.expect_text("kubectl -n vision edit pvc late")
    assert not re.search("quota set|pv-vision-late", admin.page.content())
    assert sorted(scene.kubernetes.lists.values()) == [1] * 7


def test_the_kubernetes_page_and_the_quotas_agree_on_a_full_claim(admin, scene):
    (directory := scene.fast / "scratch").mkdir()
    os.setxattr(directory, MARK, b"pv-vision-tight")
    (directory / "only").touch()
    scene.cluster.keelfs("quota", "set", directory, "--inodes", 1)
    scene.kubernetes.put(*objects.bound("tight", "vision", prefix="test:", volume="test", path="scratch"))
    admin.open("/kubernetes?table=claims&search=tight")
    expect(admin.rows("Claims")).to_have_text([re.compile("tight.*The claim is full.*test:/scratch", re.DOTALL)])
    admin.follow("Quotas")
    expect(admin.row("Quotas", "claim vision/tight").locator(".badge")).to_have_text("full")
    (directory / "only").unlink()
    expect(admin.row("Quotas", "claim vision/tight").locator(".badge")).to_have_text("within limits")
    for table, name in (("mounts", "Mount pods"), ("nodes", "Nodes"), ("events", "Events")):
        admin.open(f"/kubernetes?table={table}")
        expect(admin.rows(name).first).to_be_visible()
        assert "The claim is full" not in admin.page.content()


def test_an_operator_sees_no_file_names_but_can_start_a_backup(tab):
    tab.log_in("ops").open("/")
    assert tab.menu() == ["Overview", "Nodes", "Volumes", "Sessions", "Kubernetes", "Backups", "Mirrors"]
    expect(tab.rows("Fastest-growing directories").first).to_contain_text("test:inode ")
    assert not re.search("checkpoints|:/speech|directory /", tab.page.content())  # `speech` is also a namespace
    for path in ("/space", "/usage", "/quotas", "/trash", "/changelog"):
        assert tab.open(path).status == 403
        tab.expect_text("has only the role operator")
    tab.open("/volume?volume=test")
    tab.expect_text("Your role does not show quotas")
    tab.follow("Backups")
    expect(tab.row("Backups", "test")).to_contain_text(
        re.compile("backed up.*everything, if the store is at the site.*never", re.DOTALL)
    )
    tab.follow("Back up now: test")
    tab.press("Back up now")
    tab.follow("Continue")
    expect(tab.row("Backups", "test")).to_contain_text(" ago")


def test_a_tenant_sees_only_its_directory(tab):
    tab.log_in("speech").open("/")
    assert tab.menu() == ["Space", "Usage", "Quotas", "Snapshots", "Changelog"]
    expect(tab.rows("Entries by size").locator("th")).to_have_text(["corpus/"])
    tab.follow("Usage")
    expect(tab.row("By owner", "root")).to_contain_text("3.6 GiB")
    assert tab.open("/usage?path=models").status == 403
    tab.follow("Quotas")
    expect(tab.rows("Quotas").locator("th")).to_have_text(["test:/speech"])
    tab.follow("Changelog")
    assert not re.search("datasets|checkpoints", tab.page.content())
    for path in ("/space?path=models", "/space?path=speech/../models", "/space?volume=remote", "/sessions", "/nodes", "/trash"):
        assert tab.open(path).status == 403, path
    assert tab.open("/kubernetes").status == 403


def test_hostile_names_are_rendered_as_plain_text(admin, scene):
    top = os.fsencode(scene.fast) + b"/builds/" + HOSTILE
    os.makedirs(top + b"/inner")
    os.mkdir(top + b"/" + HOSTILE)
    os.rmdir(top + b"/" + HOSTILE)
    scene.cluster.keelfs("file", "summary", scene.cluster.url)  # waits for the mount's changes
    admin.open("/space?volume=test&path=builds")
    with admin.page.expect_navigation():
        admin.row("Entries by size", HOSTILE_SHOWN).get_by_role("link").click()
    admin.expect_text("inner/")
    for path in ("/trash?volume=test", "/changelog?volume=test&path=builds"):
        admin.open(path)
        while not admin.page.get_by_text(HOSTILE_SHOWN).count():
            admin.follow("Older")
    with ThreadPoolExecutor(1) as thread, asyncio.Runner() as runner:  # Playwright has this thread's event loop
        client = thread.submit(runner.run, connect(scene.cluster.url, "<script>alert(1)</script>\u202e")).result()
        admin.open("/sessions?search=script")
        admin.expect_text("<script>alert(1)</script>")
        thread.submit(runner.run, client.close()).result()
        thread.submit(runner.close).result()


def test_dashboard_refreshes_preserve_focus_and_typed_text_and_can_be_paused(admin, scene):
    page = admin.page
    page.set_viewport_size({"width": 1366, "height": 400})
    admin.open("/space?volume=test")
    field = page.get_by_label("Go to a directory")
    field.fill("half-typ")
    link = page.get_by_role("link", name="models/")
    link.focus()
    position = page.evaluate("scrollY")
    with (scene.fast / "newcomer").open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, 10_000 * scenes.MIB)  # sorts into the position of the focused row
    expect(admin.rows("Entries by size").nth(1)).to_contain_text("newcomer")
    expect(link).to_be_focused()
    expect(field).to_have_value("half-typ")
    assert page.evaluate("scrollY") == position > 0
    page.get_by_role("button", name="Pause updates").click()
    admin.follow("Nodes")
    resource_types = []
    page.on("request", lambda request: resource_types.append(request.resource_type))
    page.evaluate("async () => { await refresh(); }")
    assert "fetch" not in resource_types
    page.get_by_role("button", name="Resume updates").click()
    admin.wait_for_update()


def test_pages_can_be_navigated_with_the_keyboard_alone(admin):
    page, keys = admin.page, admin.page.keyboard
    admin.open("/backups")
    keys.press("Tab")
    expect(page.get_by_role("link", name="Skip to the content")).to_be_in_viewport(ratio=1)
    for target in ("Space", "datasets/"):
        for _ in range(40):
            keys.press("Tab")
            if page.evaluate("document.activeElement.innerText") == target:
                break
        assert page.evaluate("getComputedStyle(document.activeElement).outlineStyle") == "solid"
        with page.expect_navigation():
            keys.press("Enter")
        if target == "Space":
            page.get_by_label("Volume").focus()
            keys.press("End")
            keys.press("Tab")
            with page.expect_navigation():
                keys.press("Enter")
    admin.expect_text("images/")


def test_pages_work_without_javascript(browser, scene):
    with browser.new_context(java_script_enabled=False) as context:
        tab = Tab(context.new_page(), scene.certs, scene.served.origin).paste_token("admin", "/space?volume=test")
        tab.follow("models/")
        tab.expect_text("large/")
        expect(tab.page.get_by_role("button", name="Pause updates")).to_be_hidden()


def test_the_mirrors_page_shows_the_status_at_both_source_and_mirror(admin, scene):
    admin.open("/mirrors")
    admin.expect_text("This cluster has no mirrors")
    mirror = scene.add_mirror()
    expect(admin.row("Mirrors", mirror.place("n1").admin)).to_contain_text("following")
    admin.page.goto("about:blank")
    with dashboard(mirror.home / "dashboard.log", mirror.address, *options_of(scene.certs, "admin")) as served:
        admin.origin = served.origin
        admin.page.goto(served.link)
        admin.follow("Mirrors")
        admin.expect_text("This cluster is a mirror, and follows its source.")
        admin.expect_text("Last contact with the source")
        admin.page.goto("about:blank")


@pytest.mark.parametrize("part", range(5))
@pytest.mark.rotating(4)
def test_every_page_supports_phones_screen_readers_and_dark_mode(admin, part):
    page, axe = admin.page, Axe()
    admin.open("/sessions")
    session = admin.rows("Sessions").first.get_by_role("link").get_attribute("href")
    paths = [session if listed_page.path == "/session" else f"{listed_page.path}?volume=test" for listed_page in PAGES]
    paths = [f"{path}&search=refused" if path.startswith("/kubernetes") else path for path in paths]  # fewer rows are faster
    for path in (*paths, "/space?volume=test&path=builds", "/quota?volume=test&path=models", "/login?code=used")[part::5]:
        page.set_viewport_size(LAPTOP)
        page.emulate_media(color_scheme="light")
        admin.open(path)
        page.evaluate("sessionStorage.setItem('paused', 'yes')")
        assert not (audit := axe.run(page)).violations_count, (path, audit.generate_report())
        page.set_viewport_size(PHONE)
        page.emulate_media(color_scheme="dark")
        assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"], path
        rules = "axe.run({runOnly: ['color-contrast', 'link-in-text-block', 'td-has-header']}).then(all => all.violations)"
        assert not page.evaluate(rules), path
    page.evaluate("sessionStorage.clear()")


def test_the_overview_shows_health_slow_mounts_and_growth_without_scrolling(admin, scene):
    admin.open("/")
    admin.expect_text(re.compile(r"The servers work, but there are \d+ warnings[^.]*\.\s+The node is not ready \(pod "))
    expect(admin.page.get_by_role("img", name=re.compile("^Operations per second: at most [0-9.]*[1-9]"))).to_be_visible()
    victim = min(scene.cluster.nodes.keys() - {scene.cluster.leader()})
    scene.cluster.kill(victim)
    health = admin.page.get_by_role("region", name="Health")
    slow, growing = admin.rows("Slowest mounts").first, admin.rows("Fastest-growing directories").first
    expect(health).to_contain_text(re.compile(f"{victim} does not answer.*Start {victim} ", re.DOTALL))
    expect(slow).to_contain_text(re.compile("/slow.*store slow", re.DOTALL))
    expect(growing).to_contain_text(f"test:/{scenes.GROWING}")
    for part in (health, slow, growing):
        expect(part).to_be_in_viewport(ratio=1)
    admin.expect_text("waits for its object store")
    admin.follow("Nodes")
    expect(admin.row("Nodes", victim)).to_contain_text("does not answer")


def test_the_nodes_page_can_transfer_leadership(admin, scene):
    old_leader = scene.cluster.leader()
    successor = next(name for name, node in scene.cluster.nodes.items() if node.runs and name != old_leader)
    admin.open("/nodes")
    admin.follow(f"Make leader: {successor}")
    admin.press("Make leader")
    admin.follow("Continue")
    expect(admin.row("Nodes", successor).locator(".badge")).to_have_text("leader")


def test_the_overview_works_without_a_leader_and_without_any_node(admin, scene):
    cluster = scene.cluster
    admin.open("/")
    admin.expect_text("Busiest directories")
    try:
        leader = cluster.leader()
        followers = [name for name, node in cluster.nodes.items() if node.runs and name != leader]
        cluster.kill(leader, *followers[1:])
        admin.expect_text("The cluster is down, because there is no leader: 1 of 3 voters answer")
        admin.expect_text("Some figures are from")
        cluster.kill(*cluster.nodes)
        admin.expect_text("No node of the cluster answers.")
        assert admin.open("/backups").status == 503
    finally:
        cluster.start_nodes(name for name, node in cluster.nodes.items() if not node.runs)
    expect(admin.row("Backups", "remote")).to_be_visible()


def test_an_open_page_warns_when_the_dashboard_has_stopped(shared, scene):
    tab = Tab(shared, scene.certs, scene.served.origin).log_in("admin")
    tab.open("/")
    scene.served.process.send_signal(signal.SIGTERM)
    tab.expect_text("The dashboard does not answer, so this page is out of date.")
