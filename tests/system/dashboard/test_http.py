"""The dashboard's defences, its place on the admin port, and its limits, without a browser."""

from __future__ import annotations

import asyncio
import html
import os
import re
import select
import ssl
import stat
from pathlib import Path

import grpc
import pytest

from keelfs.config import own_certificates
from keelfs.dashboard.pages import PAGES
from keelfs.protos import admin_pb2, admin_pb2_grpc
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.report_pb2 import MountReport
from keelfs.tls.certificates import make_ca
from tests.kit.csi.stored_api import stored_api
from tests.kit.real.cluster import VOLUME, Cluster, connect, keelfs
from tests.kit.real.served_dashboard import Visitor, dashboard, options_of, token_of
from tests.kit.waiting import DEADLINE_S, wait_for

CERTS = own_certificates.authority()
FILES = 120


async def make_and_remove(url):
    """Files f0, f1... in the root; all but the first are removed again."""
    client = await connect(url)
    for number in range(FILES):
        await client.change(pb.Request(mknod=pb.MkNod(parent=client.root, name=b"f%d" % number, mode=stat.S_IFREG)))
    for number in range(1, FILES):
        await client.change(pb.Request(unlink=pb.Unlink(parent=client.root, name=b"f%d" % number)))
    await client.close()


@pytest.fixture(scope="module")
def cluster(module_home):
    with Cluster(module_home, options=["--dashboard"]) as running:
        running.start("--trash-days", 1)
        asyncio.run(make_and_remove(running.url))
        yield running


@pytest.fixture(scope="module")
def served(cluster):
    with dashboard(cluster.home / "dashboard.log", cluster.address, "--host", "Proxy.example") as running:
        yield running


@pytest.fixture
def admin(served):
    return Visitor(served.origin).log_in(token_of(CERTS, "admin", actions=True))


@pytest.fixture(scope="module")
def on_admin_port(cluster):
    """Makes visitors of the server's own dashboard, which allows actions."""
    tls = ssl.create_default_context(cafile=CERTS / "ca.crt")
    tls.set_alpn_protocols(["h2", "http/1.1"])  # as a browser does
    origin = f"https://{cluster.place('n1').admin}"
    wait_for(lambda: Visitor(origin, tls).get("/login").status == 200, "the dashboard", every_s=0.2)
    return lambda: Visitor(origin, tls)


@pytest.mark.full
async def test_the_errors_of_a_session_include_those_of_its_store(cluster, admin):
    """The column sorts by both kinds."""
    client = await connect(cluster.url)
    try:
        await client.read(pb.Request(confirm=pb.Confirm()))
        client.sender.send_frame(
            pb.ClientFrame(report=MountReport(host="failing", store_errors={"put": 1000}).SerializeToString())
        )
        await client.read(pb.Request(confirm=pb.Confirm()))
        page = await asyncio.to_thread(admin.get, "/sessions?search=failing")
    finally:
        await client.close()
    assert re.search(r'data-label="Errors/s"[^>]*>\d', page.body)


@pytest.mark.full
async def test_only_a_hint_about_a_problem_is_a_warning_in_the_overview(home):
    async def overview_after(report, text):
        loop, frame = asyncio.get_running_loop(), pb.ClientFrame(report=report.SerializeToString())

        def shown():
            loop.call_soon_threadsafe(client.sender.send_frame, frame)  # the leader skips a report that comes too early
            return text in (page := visitor.get("/").text) and page

        return await asyncio.to_thread(wait_for, shown, text, every_s=0.5)

    with Cluster(home) as own:
        await asyncio.to_thread(own.start)
        client = await connect(own.url)
        try:
            with dashboard(home / "dashboard.log", own.address) as running:
                visitor = Visitor(running.origin).log_in(token_of(CERTS, "admin"))
                assert "Nothing is urgent" in await overview_after(MountReport(host="old", version="0.1"), "runs version 0.1")
                assert "1 warning" in await overview_after(MountReport(host="old", cache_disks_out=1), "has taken out 1")
        finally:
            await client.close()


@pytest.mark.full
def test_kubernetes_has_no_page_without_access_to_it(admin):
    assert "Kubernetes" not in admin.get("/").text
    wait_for(lambda: "could not" not in admin.get("/").text, "all sources")
    assert admin.get("/kubernetes").status == 404


@pytest.mark.full
def test_the_overview_says_that_kubernetes_cannot_be_read(cluster, tmp_path):
    with (
        stored_api(tmp_path) as api,
        dashboard(tmp_path / "log", cluster.address, "--kubernetes", kubeconfig=api.kubeconfig) as own,
    ):
        api.refusal = 403
        text = Visitor(own.origin).log_in(token_of(CERTS, "admin")).get("/").text
    assert "The dashboard could not read Kubernetes." in text
    assert "warnings may be missing" in text


def test_nothing_is_shown_without_a_login(served):
    stranger = Visitor(served.origin)
    stranger.cookie = f"keelfs{served.origin.rpartition(':')[2]}=guess"
    for path in (*(page.path for page in PAGES), "/backup", "/restore"):
        reply = stranger.get(path)
        assert (reply.status, reply.headers["Location"].partition("?")[0], reply.body) == (303, "/login", "")
    assert stranger.post(f"/backup?volume={VOLUME}", {}).status == 303


def test_the_link_works_once_and_its_cookie_is_protected(served):
    path, first = served.link.removeprefix(served.origin), Visitor(served.origin)
    assert re.fullmatch(r"keelfs\d+=[\w-]{43}; HttpOnly; Path=/; SameSite=lax", first.get(path).headers["Set-Cookie"])
    assert VOLUME in first.get("/volumes").text
    assert "has been used" in Visitor(served.origin).get(path).text
    assert served.process.log.read_text().count(path) == 1, "only where it was printed"


def test_bad_tokens_are_refused(served, cluster, tmp_path):
    make_ca(tmp_path)
    cases = {
        "damaged": "ü.<b>.x",
        "does not trust": token_of(tmp_path, "admin"),
        "expired": token_of(CERTS, "admin", age_s=86400),
        "another service": cluster.keelfs("token", "create", cluster.url).stdout,
        "has no grant": token_of(CERTS, "dash-stranger"),
        "too large": "x" * 40_000,
    }
    for why, token in cases.items():
        reply = Visitor(served.origin).post("/login", {"token": token})
        assert (reply.status, why in reply.text, reply.headers["Set-Cookie"]) == (403, True, None), reply.text


def test_a_login_leads_only_to_the_dashboards_own_pages(served, cluster):
    token = keelfs("token", "login", cluster.address).stdout
    for wanted, led in {
        "/trash%3Fvolume=a": "/trash?volume=a",
        "//evil.example": "/",
        "/%5Cevil": "/",
        "http://x": "/",
    }.items():
        assert Visitor(served.origin).post(f"/login?next={wanted}", {"token": token}).headers["Location"] == led


def test_other_sites_get_nothing(admin):
    assert admin.get("/volumes", Host="evil.example").status == 421
    assert [admin.get("/login", Host=name).status for name in ("localhost:1", "[::1]:1", "proxy.example")] == [200] * 3
    key = admin.form_key()
    for origin in ("http://evil.example", "http://127.0.0.1:1", "null", ""):
        assert admin.post("/logout", {"key": key}, Origin=origin).status == 403
    assert admin.post("/logout", {"key": "guess"}).status == 403
    for path in ("/volumes", "/login", "/static/live.js", "/missing"):
        assert admin.get(path).headers["Content-Security-Policy"].startswith("default-src 'none'; script-src 'self';")
    assert admin.get("/volumes").status == 200


def test_logging_out_ends_the_login_for_a_copy_of_the_cookie_too(admin):
    cookie = admin.cookie
    assert admin.post("/logout", {"key": admin.form_key()}).status == 303
    assert admin.get("/volumes", Cookie=cookie).status == 303


def test_a_revocation_ends_a_login(served, cluster):
    cluster.keelfs("grant", "add", "dash-brief", cluster.address, "--role", "operator")
    visitor = Visitor(served.origin).log_in(token_of(CERTS, "dash-brief"))
    assert visitor.get("/volumes").status == 200
    cluster.keelfs("grant", "revoke", "dash-brief", cluster.address)
    wait_for(lambda: visitor.get("/volumes").status == 303, "the end of the login", every_s=0.2)


def test_actions_need_the_option_the_login_the_role_and_the_form_key(admin, cluster, on_admin_port):
    path = f"/quota?volume={VOLUME}"
    assert "keelfs cluster dashboard --allow-actions" in admin.post(path, {"key": admin.form_key(), "inodes": "1M"}).text
    looks = on_admin_port().log_in(token_of(CERTS, "admin"))
    assert "keelfs token login --allow-actions" in looks.post(path, {"key": looks.form_key(), "inodes": "1M"}).text
    cluster.keelfs("grant", "add", "dash-ops", cluster.address, "--role", "operator")
    operator = on_admin_port().log_in(token_of(CERTS, "dash-ops", actions=True))
    assert "only the role operator" in operator.post(path, {"key": operator.form_key(), "inodes": "1M"}).text
    acts = on_admin_port().log_in(token_of(CERTS, "admin", actions=True))
    assert acts.post(path, {"key": operator.form_key(), "inodes": "1M"}).status == 403
    with cluster.admin() as client:
        assert not list(client.quotas(VOLUME))
    assert "allows any size and 1,000,000 inodes" in acts.post(path, {"key": acts.form_key(), "inodes": "1M"}).text
    assert "as admin/dashboard" in cluster.keelfs("watch", "--history", cluster.address).stdout.splitlines()[-1]


def test_snapshots_are_created_compared_restored_and_deleted(cluster, on_admin_port):
    async def mkdir(url, name, instead_of=b""):
        client = await connect(url)
        await client.change(pb.Request(mkdir=pb.MkDir(parent=client.root, name=name, mode=0o755)))
        if instead_of:
            await client.change(pb.Request(rmdir=pb.RmDir(parent=client.root, name=instead_of)))
        await client.close()

    visitor, where = on_admin_port().log_in(token_of(CERTS, "admin", actions=True)), f"?volume={VOLUME}&path=a%20b"
    form = {"key": visitor.form_key(), "name": "<v1>"}
    assert f"no directory {VOLUME}:/a b" in visitor.get(f"/snapshots{where}").text
    asyncio.run(mkdir(cluster.url, b"a b"))
    asyncio.run(mkdir(f"{cluster.url}/a b", b"earlier"))
    assert "is created" in visitor.post(f"/create-snapshot{where}", form).text
    asyncio.run(mkdir(f"{cluster.url}/a b", b"later", instead_of=b"earlier"))
    page = visitor.get(f"/snapshots{where}&old=%3Cv1%3E")
    assert "later/ added" in page.text
    assert "<v1>" not in page.body
    links = {name: html.unescape(link) for link, name in re.findall(r'href="(/(\w+)-snapshot[^"]*)"', page.body)}
    assert "1 restored and 1 removed" in visitor.post(links["restore"], form).text
    assert "is deleted" in visitor.post(links["delete"], form).text
    text = visitor.get(f"/snapshots{where}").text
    assert ("<v1>" in text, "before-restore-" in text) == (False, True)


def test_odd_parameters_are_no_defects(admin):
    names = ("volume", "path", "search", "sort", "page", "id", "start", "before", "span", "old", "%ff", "where")
    for page in PAGES:
        for value in ("%ff%00<b>", "9" * 19, "9" * 3000):
            for fixed in ("", f"&volume={VOLUME}"):
                reply = admin.get(f"{page.path}?{'&'.join(f'{name}={value}' for name in names)}{fixed}")
                assert reply.status in (200, 400, 404), (page.path, value, reply.text)


def all_pages(visitor, path):
    while path:
        reply = visitor.get(path)
        yield reply.text
        path = html.unescape("".join(re.findall(r'href="([^"]*)">Older<', reply.body)))


@pytest.mark.full
@pytest.mark.parametrize(("path", "pattern"), [("/trash", r"/f(\d+) 20"), ("/changelog?search=UNLINK", r"/f(\d+) unlink")])
def test_pages_of_a_list_have_every_row_once_and_the_newest_first(admin, path, pattern):
    found = [int(number) for text in all_pages(admin, path) for number in re.findall(pattern, text)]
    assert found == list(range(FILES - 1, 0, -1))


@pytest.mark.full
def test_the_admin_port_knows_the_address_of_a_browser(cluster, on_admin_port):
    for name, network, status in (("dash-near", "127.0.0.0/8", 303), ("dash-far", "10.0.0.0/8", 403)):
        cluster.keelfs("grant", "add", name, cluster.address, "--role", "operator", "--from", network)
        reply = on_admin_port().post("/login", {"token": token_of(CERTS, name)})
        assert (reply.status, "Secure" in reply.headers.get("Set-Cookie", "")) == (status, status == 303)


def test_grpc_still_needs_credentials(cluster, on_admin_port):
    address = cluster.place("n1").admin
    with grpc.secure_channel(address, grpc.ssl_channel_credentials((CERTS / "ca.crt").read_bytes())) as channel:
        with pytest.raises(grpc.RpcError) as refused:
            admin_pb2_grpc.AdminStub(channel).Status(admin_pb2.StatusRequest(), timeout=60)
        assert refused.value.code() is grpc.StatusCode.UNAUTHENTICATED
    assert "a call needs a client certificate" in cluster.log("n1")


def children(pid):
    return [int(one) for task in Path(f"/proc/{pid}/task").iterdir() for one in (task / "children").read_text().split()]


@pytest.mark.full
def test_a_dashboard_refuses_to_start_unsafely(cluster):
    assert "need HTTPS" in keelfs("cluster", "dashboard", cluster.address, "--listen", "0.0.0.0:0", check=False).stderr
    assert (
        "role admin or operator"
        in keelfs("cluster", "dashboard", cluster.address, *options_of(CERTS, "dash-none"), check=False).stderr
    )


@pytest.mark.full
def test_https_on_a_port_of_its_own(cluster):
    files = ("--https-cert", CERTS / "server.crt", "--https-key", CERTS / "server.key")
    with dashboard(cluster.home / "https.log", cluster.address, *files) as served:
        visitor = Visitor(served.origin, ssl.create_default_context(cafile=CERTS / "ca.crt"))
        assert "Secure" in visitor.get(served.link.removeprefix(served.origin)).headers["Set-Cookie"]


@pytest.mark.full
def test_without_tls_there_is_no_login_and_the_dashboard_ends_with_its_server(home):
    with Cluster(home, options=["--insecure", "--dashboard"]) as plain:
        plain.start()
        visitor = Visitor(f"http://{plain.place('n1').admin}")
        wait_for(lambda: visitor.get("/volumes").status == 200, "the dashboard", every_s=0.2)
        assert "Every visitor is an administrator" in visitor.get("/").text
        assert visitor.get("/", Host="evil.example").status == 421
        assert visitor.get(f"/backup?volume={VOLUME}").status == 403
        [child] = children(plain.server.pid)
        ended = os.pidfd_open(child)
        plain.server.kill()
        assert select.select([ended], [], [], DEADLINE_S)[0]
        os.close(ended)
