"""The dashboard's search finds an old change with one request, however many came after it."""

from __future__ import annotations

import asyncio
import re
import stat
from datetime import UTC, datetime
from urllib.parse import urlencode

import pytest

from keelfs.client.attr import Attr
from keelfs.config import own_certificates
from keelfs.core.entry import STEPS_MAX
from keelfs.protos import meta_pb2 as pb
from tests.kit.real.cluster import VOLUME, Cluster, connect
from tests.kit.real.served_dashboard import Visitor, dashboard, token_of

pytestmark = pytest.mark.full

DAEMON = 1  # this user has a name on every Linux
RUNS = 80


async def make_changes(url):
    """Let the user `daemon` write to a file that is then replaced, and bury that. Returns a time just after the write."""
    client = await connect(url)

    def make(name):
        return pb.Request(mknod=pb.MkNod(parent=client.root, name=name, mode=stat.S_IFREG | 0o666))

    ino = Attr((await client.change(make(b"Config"))).attr).ino
    await client.change(pb.Request(fallocate=pb.Fallocate(ino=ino, length=1), writers=[DAEMON]))
    written = datetime.now(UTC).isoformat()
    await client.change(make(b"new"))
    await client.change(pb.Request(rename=pb.Rename(parent=client.root, name=b"new", parent2=client.root, name2=b"Config")))
    for run in range(RUNS):
        await client.change(pb.Request(run=pb.Run(steps=[make(b"f%d-%d" % (run, step)) for step in range(STEPS_MAX)])))
    await client.close()
    return written


@pytest.fixture(scope="module")
def scene(module_home):
    with Cluster(module_home) as cluster:
        cluster.start()
        written = asyncio.run(make_changes(cluster.url))
        with dashboard(cluster.home / "dashboard.log", cluster.address) as served:
            visitor = Visitor(served.origin).log_in(token_of(own_certificates.authority(), "admin"))
            yield (lambda **fields: visitor.get(f"/changelog?{urlencode({'volume': VOLUME} | fields)}")), written


def rows(reply):
    assert (reply.status, "Older" in reply.text) == (200, False)
    return re.findall(r"(create|fallocate|rename) 20\S+ \S+ (\w+)", reply.text)


@pytest.mark.parametrize("fields", [{"search": "Daemon"}, {"user": "daemon"}, {"user": " 1 "}, {"search": "config fallocate"}])
def test_a_user_or_an_old_change_is_found_at_once(scene, fields):
    assert rows(scene[0](**fields)) == [("fallocate", "daemon")]


def test_a_path_includes_the_file_that_was_replaced_and_a_period_selects(scene):
    search, written = scene
    assert rows(search(path="/Config")) == [("rename", "root"), ("create", "root"), ("fallocate", "daemon"), ("create", "root")]
    assert rows(search(until=written)) == [("fallocate", "daemon"), ("create", "root")]
    assert rows(search(path="/Config", since=written)) == [("rename", "root"), ("create", "root")]


@pytest.mark.parametrize(("fields", "cause"), [({"user": "<eve>"}, "no user"), ({"since": "2030"}, "could be a duration")])
def test_a_selection_that_cannot_be_meant_says_why(scene, fields, cause):
    reply = scene[0](**fields)
    assert (cause in reply.text, "<eve>" in reply.body) == (True, False)
