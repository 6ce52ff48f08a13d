"""`python -m bench.join`: one of three nodes with a large state is replaced under steady writes. It must need one state image.

The state is written directly: empty files in one directory. A client overwrites extended attributes at a fixed rate, and the
nodes keep no spare log. The replacement ends when the new node is a voter and has applied what was committed. Then the nodes
are compared, still under the writes. Exit code 1: a step failed, the nodes differ, or the join did not take exactly one image.
"""

from __future__ import annotations

import argparse
import asyncio
import heapq
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any, Final

import uvloop

from bench.programs import BenchError
from keelfs.admin.node import joining, node_directory, state_comparison
from keelfs.admin.node.node_settings import NodeSettings
from keelfs.base.errors import ClientError
from keelfs.base.log import configure_logs
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.volume_url import VolumeUrl
from keelfs.core import codec, keys, machine, reads
from keelfs.core import entry as ops
from keelfs.core.inode.usage import Cost
from keelfs.core.space.accounting import UsageAccounting
from keelfs.core.tree import directory
from keelfs.metaserver import settings
from keelfs.metaserver.replica.applier import Applier
from keelfs.metaserver.store import state_stream
from keelfs.metaserver.store.layered import LayeredStore
from keelfs.protos import meta_pb2 as pb
from keelfs.raft.offline.founding import STATE_NAME
from keelfs.rpc.admin_client import AdminClient, admin

VOLUME: Final = "big"
VALUE_BYTES: Final = 8 << 10
WRITERS: Final = 64
_IMAGE_LOG_MESSAGE: Final = "was made for a follower"  # raft/image/transfer.py


def pairs(small: LayeredStore, files: int, store: str) -> Iterator[tuple[bytes, bytes]]:
    """Return the key-value pairs of a state with this many files, in key order.

    The core creates one file in `small`; the rest are copies.
    """
    cred = ops.Cred(0, 0, skip_checks=True)

    def apply(op: ops.Op) -> ops.Result:
        [result] = machine.apply(small, ops.Entry(1, time.time_ns(), (ops.Item(0, 0, 0, op),)))
        if result.errno:
            raise BenchError(f"the state cannot be built: {result.detail}")
        return result

    volume = apply(ops.CreateVolume(VOLUME, settings.fill(f'{{"store": "{store}", "backup_interval_s": 0}}', "1"), 0, 0, 0o755))
    root = reads.volume(small, volume.first).root
    mknod_result = apply(ops.MkNod(parent=root, name=name_of(0), mode=0o100644, umask=0, rdev=0, cred=cred))
    first, parent = mknod_result.inode, mknod_result.parent
    assert first is not None
    assert parent is not None
    accounting = UsageAccounting(small, first.ctime_ns)
    kind = first.mode >> 12
    copies = range(1, files)
    accounting.charge(first, Cost(files=len(copies)))
    accounting.add_to_directory(root, Cost(files=len(copies)))
    accounting.close()
    directory.store(small, parent._replace(next_cookie=parent.next_cookie + len(copies)))
    small.put(keys.NEXT_INO, codec.encode_counter(first.ino + files))
    small.mark_applied(1)
    inode, ino, cookie = codec.encode_inode(first), first.ino, mknod_result.first
    return heapq.merge(
        list(small.full_scan()),  # another thread reads the result
        ((keys.dentry(root, name_of(n)), codec.encode_dentry(ino + n, kind, cookie + n)) for n in copies),
        ((keys.inode(ino + n), inode) for n in copies),
        ((keys.listing(root, cookie + n), codec.encode_listing(ino + n, kind, name_of(n))) for n in copies),
    )


def name_of(number: int) -> bytes:
    return b"file-%09d" % number


async def write_state(data: Path, files: int, store: str) -> None:
    """Write the state that `pairs` gives into a node's directory."""
    with (
        tempfile.TemporaryDirectory() as scratch,
        closing(LayeredStore.open(Path(scratch))) as small,
        closing(LayeredStore.open(data / STATE_NAME)) as state,
    ):
        await Applier(state).install(1, state.digest, state_stream.encode(pairs(small, files, store)))


def new_node(name: str) -> NodeSettings:
    """Return the settings for a node on free local ports."""
    with ExitStack() as stack:
        ports = [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(3)]
    listen, admin, peer = (f"127.0.0.1:{port}" for port in ports)
    return NodeSettings(name, listen, admin, peer)


def _start(stack: ExitStack, home: Path, node: NodeSettings) -> AdminClient:
    """Start a node's server, and wait until it answers."""
    command = [sys.executable, "-m", "keelfs", "server", "--data", str(home / node.name)]
    command += ["--log-retain", "0", "--log-segment", str(4 << 20)]
    with open(home / f"{node.name}.log", "ab") as log:
        process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log))
    stack.callback(process.kill)
    client = stack.enter_context(closing(AdminClient(node.admin)))
    while process.poll() is None:
        with suppress(ClientError):
            client.status(brief=True)
            return client
        time.sleep(0.2)
    raise BenchError(f"node {node.name} did not start: {(home / f'{node.name}.log').read_text()[-500:]}")


class Load:
    """Overwrites extended attributes at a fixed rate. `logged` counts the acknowledged bytes, without the log's overhead."""

    def __init__(self, client: MetaClient, bytes_per_s: float) -> None:
        self.logged = 0
        self.longest_s = 0.0
        self._client = client
        self._step_s = VALUE_BYTES / bytes_per_s
        self._next_s = time.monotonic()

    async def write(self, number: int) -> None:
        response = await self._client.read(pb.Request(lookup=pb.Lookup(parent=self._client.root, name=name_of(number))))
        ino = int.from_bytes(response.attr[:8], "little")
        while True:
            self._next_s += self._step_s
            await asyncio.sleep(self._next_s - time.monotonic())
            change = pb.SetXattr(ino=ino, name=b"user.load", value=os.urandom(VALUE_BYTES))
            began_s = time.monotonic()
            await self._client.change(pb.Request(setxattr=change))
            self.longest_s = max(self.longest_s, time.monotonic() - began_s)
            self.logged += VALUE_BYTES


def _join(stack: ExitStack, home: Path, leader: AdminClient, name: str, timeout_s: float) -> None:
    """Add a voter, and wait until it has caught up. Raises ClientError, BenchError."""
    node = new_node(name)
    joining.add(leader, home / name, node)
    client = _start(stack, home, node)
    joining.promote(leader, name, timeout_s, lambda text: print(text, file=sys.stderr))
    committed = leader.status(brief=True).index_committed
    _wait(lambda: client.status(brief=True).index_applied >= committed, timeout_s, f"node {name} has not applied the log")


def _wait(is_done: Callable[[], bool], timeout_s: float, failure: str) -> None:
    until_s = time.monotonic() + timeout_s
    while not is_done():
        if time.monotonic() > until_s:
            raise BenchError(failure)
        time.sleep(0.2)


def _images(home: Path) -> int:
    return sum(log.read_text().count(_IMAGE_LOG_MESSAGE) for log in home.glob("*.log"))


def _replace(stack: ExitStack, third: ExitStack, home: Path, leader: AdminClient, timeout_s: float) -> dict[str, Any]:
    _wait(lambda: not list(home.glob("*/images/*")), timeout_s, "the nodes keep old state images")
    before, began_s = _images(home), time.monotonic()
    third.close()
    shutil.rmtree(home / "n3")
    leader.remove_member("n3", force=False)
    _join(stack, home, leader, "n4", timeout_s)
    joined_s = time.monotonic()
    comparison = state_comparison.compare(leader, timeout_s, admin)
    return {
        "images": _images(home) - before,
        "seconds": joined_s - began_s,
        "equal": comparison.equal and comparison.complete,
        "verify_seconds": time.monotonic() - joined_s,
    }


async def _under_load(stack: ExitStack, home: Path, first: NodeSettings, options: argparse.Namespace) -> dict[str, Any]:
    leader, third = _start(stack, home, first), stack.enter_context(ExitStack())
    leader.finalize()
    _join(stack, home, leader, "n2", options.timeout)
    _join(third, home, leader, "n3", options.timeout)
    client = await MetaClient.connect(VolumeUrl.parse(f"keel://{first.listen}/{VOLUME}"), "join benchmark")
    load, began_s = Load(client, options.rate * 1e6), time.monotonic()
    writers = [asyncio.create_task(load.write(number)) for number in range(WRITERS)]
    row = await asyncio.to_thread(_replace, stack, third, home, leader, options.timeout)
    rate = load.logged / (time.monotonic() - began_s) / 1e6
    files = leader.status().inodes - 1
    for writer in writers:
        if writer.done():
            raise BenchError(f"a write failed: {writer.exception()}")
        writer.cancel()
    await client.close()
    return {"files": files, "log_mb_per_s": rate, "longest_write_s": load.longest_s, **row}


def measure(options: argparse.Namespace) -> dict[str, Any]:
    """Run the benchmark and return its row. The nodes' logs stay in the home directory. Raises BenchError, ClientError."""
    home, first = options.home.resolve() / "join", new_node("n1")
    shutil.rmtree(home, ignore_errors=True)
    with ExitStack() as stack:
        for name in ("n1", "n2", "n3", "n4"):
            stack.callback(shutil.rmtree, home / name, ignore_errors=True)
        (home / first.name).mkdir(parents=True)
        uvloop.run(write_state(home / first.name, options.files, f"file://{home}/objects"))
        node_directory.found_new_cluster(home / first.name, first)
        return uvloop.run(_under_load(stack, home, first, options))


def table(row: dict[str, Any]) -> str:
    cells = {
        "files": f"{row['files']:,}",
        "log": f"{row['log_mb_per_s']:.2f} MB/s",
        "replaced in": f"{row['seconds']:,.0f} s",
        "state images": f"{row['images']}",
        "longest write": f"{row['longest_write_s']:.1f} s",
        "compared in": f"{row['verify_seconds']:,.0f} s",
        "nodes are equal": "yes" if row["equal"] else "**no**",
    }
    return "\n".join([f"| {' | '.join(cells)} |", "|---" * len(cells) + "|", f"| {' | '.join(cells.values())} |"])


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.join", description=__doc__)
    parser.add_argument("--files", type=int, default=20_000_000, help=f"at least {WRITERS}")
    parser.add_argument("--rate", type=float, default=3.0, help="write rate, in MB/s of log")
    parser.add_argument("--timeout", type=float, default=360.0, help="seconds that a step may make no progress")
    parser.add_argument(
        "--home", type=Path, default=Path(__file__).with_name("peers-state"), help="directory for the nodes' data"
    )
    options = parser.parse_args(argv)
    configure_logs("warning", "console")
    try:
        row = measure(options)
    except (BenchError, ClientError) as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
    print(table(row))
    return 0 if row["equal"] and row["images"] == 1 else 1


if __name__ == "__main__":
    sys.exit(main())
