"""Programs that use URLs in a container, beside a mount. These need no large library; test_libraries.py has the others."""

from __future__ import annotations

import contextlib

import fsspec
import pytest

from keelfs.tls.certificates import make_client
from tests.kit.examples.blocks import blocks_of
from tests.kit.stores.object_servers import CREDENTIALS
from tests.kit.waiting import wait_for
from tests.system.ecosystem.container import GUIDE, UID

pytestmark = pytest.mark.full

_PROBE = """
import os, sys, fsspec
status = dict(line.split(":") for line in open("/proc/self/status"))
print(os.getuid(), os.getpid(), int(status["CapEff"], 16), os.path.exists("/dev/fuse"), os.path.exists(sys.argv[2]))
fs, top = fsspec.url_to_fs(sys.argv[1])
fs.pipe(f"{top}/new/probe", b"x")
for call, path in (fs.cat_file, "../secret"), (fs.isfile, "../secret"), (fs.glob, "../*"), (fs.touch, "../new"):
    try:
        call(f"{top}/{path}")
    except PermissionError as error:
        print("no grant" in str(error))
"""


def refusals(team):
    return sum(team.cluster.log(name).count("access denied") for name in team.cluster.nodes)


@contextlib.contextmanager
def no_refusal(team):
    """Assert that the block logs no new refusal. The log may hold earlier ones, which another test provokes on purpose."""
    before = refusals(team)
    yield
    assert refusals(team) == before, "a false alarm in the audit"


def test_pyarrow_and_safetensors_in_a_container_exchange_files_with_a_mount(team):
    with no_refusal(team):
        team.exchange("pyarrow", "safetensors")


@pytest.mark.examples(page=GUIDE)
def test_the_examples_of_the_fsspec_guide_run(team):
    with no_refusal(team):
        team.follow_guide(blocks_of(GUIDE, "run"))


def test_an_ordinary_user_without_fuse_reaches_only_the_directory_of_the_grant(team):
    (team.mounted.parent / "secret").write_text("of another team")
    output = team.in_container("-c", _PROBE, team.url, team.mounted)
    assert output.splitlines() == [f"{UID} 1 0 False False", *["True"] * 4]
    assert (team.mounted / "new/probe").stat().st_uid == UID
    wait_for(lambda: refusals(team), "a refusal in the log")


def test_an_fsspec_transaction_survives_a_failover(team, monkeypatch):
    cluster, certs = team.cluster, team.cluster.plan.certs
    make_client(certs, "job")
    cluster.keelfs("grant", "add", "job", team.url, "--as", f"{UID}:{UID}")
    for name, value in CREDENTIALS.items():
        monkeypatch.setenv(name, value)
    fs = fsspec.filesystem("keel", tls_ca=certs / "ca.crt", tls_cert=certs / "job.crt", tls_key=certs / "job.key", cache_size=0)
    try:
        with fs.transaction:
            fs.pipe(f"{team.url}/job/before", b"1" * 100_000)
            cluster.kill(cluster.leader())
            fs.pipe(f"{team.url}/job/after", b"2")
    finally:
        fs.disconnect()
    assert [(team.mounted / "job" / name).read_bytes() for name in ("before", "after")] == [b"1" * 100_000, b"2"]
