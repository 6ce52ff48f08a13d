"""What a page of an S3 listing costs in a large directory: `python -m bench.listings`.

One server and one gateway run on this machine. The files are empty, and have no extended attributes.
"""

from __future__ import annotations

import argparse
import http.client
import os
import re
import statistics
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from typing import Any, Final
from urllib.parse import urlsplit

import botocore.session
from botocore.config import Config

from bench import join
from bench.processes import cpu_s, memory_bytes
from bench.programs import BenchError, spawn, stop, wait_until
from bench.snapshots import Node
from keelfs.admin.node.free_ports import free_port_pair
from keelfs.base.errors import ClientError
from keelfs.base.log import configure_logs

PAGE: Final = 1000
HEAD: Final = "| page | ms | CPU of the gateway, ms | CPU of the server, ms |\n|---|---|---|---|"
_SECRET: Final = "the-secret-of-the-benchmark"


class Site:
    """A server with `keys` files in the bucket `all`, and its gateway. Both run until `stack` is closed.

    Raises BenchError, ClientError.
    """

    def __init__(self, stack: ExitStack, keys: int) -> None:
        node, self._port = Node(stack, keys), free_port_pair()
        home = node.log.parent
        (home / "objects").mkdir(exist_ok=True)
        log = home / "gateway.log"
        (home / "keys").touch(0o600)
        (home / "keys").write_text(f'[bench]\nsecret = "{_SECRET}"\nbucket = "all"\nuser = "0:0"\n')
        keelfs = ["env", f"KEELFS_CACHE_DIR={home}/cache", sys.executable, "-m", "keelfs"]
        options = [f"--keys={home}/keys", f"--listen=127.0.0.1:{self._port}"]
        gateway = spawn([*keelfs, "gateway", "s3", f"keel://{node.address}/{join.VOLUME}", *options], log)
        stack.callback(stop, [gateway])
        wait_until(lambda: "serving" in log.read_text(), "the gateway does not start", log)
        self.pids = gateway.pid, node.pid
        self._signer: Any = botocore.session.get_session().create_client(
            "s3",
            "us-east-1",
            endpoint_url=f"http://127.0.0.1:{self._port}",
            aws_access_key_id="bench",
            aws_secret_access_key=_SECRET,
            config=Config(signature_version="s3v4"),
        )

    def page(self, first: int) -> list[float]:
        """List the page that starts at key number `first`.

        Return the elapsed seconds, and the CPU seconds of the gateway and of the server.
        """
        # The prefix leaves out the directory that `Node` makes.
        parameters = {"Bucket": "all", "Prefix": "file-", "StartAfter": join.name_of(first - 1).decode() if first else ""}
        url = urlsplit(self._signer.generate_presigned_url("list_objects_v2", parameters))
        before = self._times()
        with closing(http.client.HTTPConnection("127.0.0.1", self._port, timeout=600)) as connection:
            connection.request("GET", f"{url.path}?{url.query}")
            body = connection.getresponse().read()
        after = self._times()
        if re.findall(rb"<Key>(.*?)<", body) != [join.name_of(number) for number in range(first, first + PAGE)]:
            raise BenchError(f"the page from key {first} on is wrong: {body[:300]!r}")
        return [late - early for early, late in zip(before, after, strict=True)]

    def _times(self) -> list[float]:
        return [time.monotonic(), *[cpu_s([pid]) for pid in self.pids]]


def _row(title: str, pages: Sequence[list[float]]) -> str:
    return f"| {title} | " + " | ".join(f"{statistics.median(column) * 1e3:,.0f}" for column in zip(*pages, strict=True)) + " |"


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.listings", description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000, help=f"at least {2 * PAGE} for each round")
    parser.add_argument("--rounds", type=int, default=15, help="number of distinct pages to list from the middle")
    options = parser.parse_args(argv)
    configure_logs("warning", "console")
    try:
        with ExitStack() as stack:
            site = Site(stack, options.keys)
            first = _row("the first, as the gateway's first request", [site.page(0)])
            middle = _row("from the middle", [site.page(options.keys // 2 + number * PAGE) for number in range(options.rounds)])
            memory_mib = memory_bytes(site.pids[0])[0] >> 20
    except (BenchError, ClientError) as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
    note = f"{options.keys:,} keys; the median of {options.rounds} pages from the middle; {os.cpu_count()} cores."
    print("\n".join([HEAD, first, middle, "", f"{note} The gateway then has {memory_mib} MiB."]))
    return 0


if __name__ == "__main__":
    sys.exit(main())
