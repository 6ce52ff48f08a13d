"""Pages with more sessions and files than they can show or search. bench/sessions times them with 10,000 sessions."""

from __future__ import annotations

import asyncio
import re
import stat
from functools import partial

import pytest

from bench.sessions.reports import host_of
from keelfs.client.attr import Attr
from keelfs.config import own_certificates
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.activity_pb2 import MountsRequest
from keelfs.rpc.admin_client import cluster_client
from tests.kit.real.cluster import VOLUME, Cluster, Process, connect
from tests.kit.real.many_sessions import many_sessions
from tests.kit.real.served_dashboard import Visitor, dashboard, token_of
from tests.kit.waiting import wait_for
from tests.system.dashboard import short_searches

FILES = 2000
SESSIONS = 150
IN_FLIGHT = 100


async def change_each_file(url, request_of):
    """Send `request_of(parent, name)` for each file of /flat. Before creating files, create that directory."""
    client = await connect(url, "maker")
    if request_of is creation:
        await client.change(pb.Request(mkdir=pb.MkDir(parent=client.root, name=b"flat", mode=0o755)))
    parent = await asyncio.to_thread(directory_of, url)
    for start in range(0, FILES, IN_FLIGHT):
        await asyncio.gather(
            *[client.change(request_of(parent, b"f%07d" % number)) for number in range(start, start + IN_FLIGHT)]
        )
    await client.close()


def directory_of(url):
    with cluster_client(url, "") as client:
        return Attr(client.inode_info(VOLUME, path=b"flat").attr).ino


def creation(parent, name):
    return pb.Request(mknod=pb.MkNod(parent=parent, name=name, mode=stat.S_IFREG | 0o644))


def removal(parent, name):
    return pb.Request(unlink=pb.Unlink(parent=parent, name=name))


def require_texts(served, expected):
    """Wait until each page shows its expected text. A page can be incomplete at first if a busy leader answers too late."""
    visitor = Visitor(served.origin).log_in(token_of(own_certificates.authority(), "admin"))

    def shows(path, text):
        main = visitor.get(path).body.partition("<main")[2]
        return text in " ".join(re.sub(r"<[^>]*>", "", main).split())

    for path, text in expected.items():
        wait_for(partial(shows, path, text), f"{text!r} on {path}", every_s=1)


@pytest.mark.full
@pytest.mark.needs("chromium")
def test_every_page_works_with_long_lists(home, monkeypatch):
    monkeypatch.setattr(Process, "patch", short_searches.__name__)
    slowest = host_of(SESSIONS - 1)
    with Cluster(home, options=("--session-ttl", "300s", "--rehearsal-interval", "0")) as cluster:
        cluster.start("--trash-days", 1)
        asyncio.run(change_each_file(cluster.url, creation))
        cluster.keelfs("quota", "set", f"{cluster.url}/flat", "--inodes", 2 * FILES)
        with dashboard(home / "dashboard.log", cluster.address) as served:
            with many_sessions(cluster.url, SESSIONS):
                with cluster.admin() as client:
                    session = wait_for(lambda: client.mounts(MountsRequest(search=slowest)).mounts, "its report")[0].session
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
                require_texts(served, pages)
            asyncio.run(change_each_file(cluster.url, removal))
            last = f"/flat/f{FILES - 1:07d}"
            pages = {
                "/changelog?search=unlink": last,  # first, before other entries push it out of the short search
                "/trash": last,
                "/trash?search=nowhere": "Older",
                "/space?path=flat": "There are no entries",
            }
            require_texts(served, pages)
