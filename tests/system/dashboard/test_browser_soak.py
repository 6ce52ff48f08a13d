"""No page is slow with 10,000 sessions and a million files: in one directory, and then in the trash."""

from __future__ import annotations

import asyncio
import math
import os
import stat
import time

import pytest

from bench.sessions.reports import host_of
from keelfs.admin.volume.trash_view import WholeTrash
from keelfs.admin_client import asked
from keelfs.config import own_certificates
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.activity_pb2 import MountsRequest
from tests.kit.real.cluster import VOLUME, Cluster, connect
from tests.kit.real.many_sessions import many_sessions
from tests.kit.real.served_dashboard import dashboard, token_of
from tests.system.dashboard.scene import chromium

FILES = int(os.environ.get("KEELFS_TREE", "1000000"))
SESSIONS = int(os.environ.get("KEELFS_SESSIONS", "10000"))
IN_FLIGHT = 2000
PAGE_S = 2.0


async def each_file(url, request_of):
    """A request for each file of /flat, which is made if it is missing."""
    client = await connect(url, "maker")
    if request_of is creation:
        await client.change(pb.Request(mkdir=pb.MkDir(parent=client.root, name=b"flat", mode=0o755)))
    parent = await asyncio.to_thread(directory_of, url)
    for start in range(0, FILES, IN_FLIGHT):
        await asyncio.gather(*[client.change(request_of(parent, b"f%07d" % one)) for one in range(start, start + IN_FLIGHT)])
    await client.close()


def directory_of(url):
    with asked(url, "") as client:
        return WholeTrash(client, VOLUME).directory(b"flat")


def creation(parent, name):
    return pb.Request(mknod=pb.MkNod(parent=parent, name=name, mode=stat.S_IFREG | 0o644))


def removal(parent, name):
    return pb.Request(unlink=pb.Unlink(parent=parent, name=name))


def times_s(served, expected):
    """How long each page takes to load for a new login, for which nothing is cached. Infinite if it lacks its text."""
    found = {}
    with chromium() as browser:
        page = browser.new_page()
        print(f"(load average: {os.getloadavg()[0]:.1f})")
        for path, text in expected.items():
            page.context.clear_cookies()
            form = {"token": token_of(own_certificates.authority(), "admin")}
            page.request.post(
                f"{served.origin}/login", form=form, headers={"Origin": served.origin}, max_redirects=0, max_retries=1
            )
            page.goto(f"{served.origin}/static/icon.svg")
            began_s = time.monotonic()
            page.goto(served.origin + path)
            took_s, shown = time.monotonic() - began_s, page.locator("main").inner_text()
            found[path] = took_s if text in shown else math.inf
            print(f"{took_s:6.2f} s  {path}", "" if text in shown else f"lacks {text!r}: {shown[:300]!r}", flush=True)
    return found


@pytest.mark.full
@pytest.mark.alone
@pytest.mark.needs("chromium")
def test_no_page_is_slow_in_a_large_cluster(home):
    slowest = host_of(SESSIONS - 1)
    options = ("--max-sessions", 2 * SESSIONS, "--session-ttl", "300s", "--rehearsal-interval", "0")
    with Cluster(home, options=options) as cluster:
        cluster.start("--trash-days", 1)
        asyncio.run(each_file(cluster.url, creation))
        cluster.keelfs("quota", "set", f"{cluster.url}/flat", "--inodes", 2 * FILES)
        with dashboard(home / "dashboard.log", cluster.address) as served:
            with many_sessions(cluster.url, SESSIONS):
                with cluster.admin() as client:
                    session = client.mounts(MountsRequest(search=slowest)).mounts[0].session
                print(f"\n{SESSIONS} sessions, {FILES} files in one directory:")
                pages = {
                    "/": slowest,
                    "/nodes": "leader",
                    "/volumes": f"{FILES + 3:,}",
                    "/volume?volume=test": "test:/flat",
                    "/space": f"{FILES:,}",
                    "/space?path=flat": "All other entries",
                    "/quotas": "50%",
                    "/sessions": f"1 to 50 of {SESSIONS:,}",
                    f"/sessions?sort=host&page={SESSIONS // 50}": slowest,
                    f"/sessions?search={slowest}": "1 to 1 of 1",
                    f"/session?id={session}": slowest,
                    "/backups": "no mirror has its data",
                    "/mirrors": "no mirrors",
                    "/changelog": "Older",
                    "/changelog?search=nowhere": "Older",
                }
                first = times_s(served, pages)
            asyncio.run(each_file(cluster.url, removal))
            print(f"{FILES} files in the trash:")
            last = f"/flat/f{FILES - 1:07d}"
            pages = {"/trash": last, "/trash?search=nowhere": "Older", "/space": ".trash/", "/changelog?search=unlink": last}
            second = times_s(served, pages)
    assert max(*first.values(), *second.values()) < PAGE_S
