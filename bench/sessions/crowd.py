"""Thousands of simulated mounts in a few child processes, each with its own source address.

    with Crowd(url, 10_000) as crowd:
        crowd.ask("attach")

The mounts use this user's certificate or, with `signer`, one token each. Mount N reports as `node-0000N:/mnt/data`. The last
mount reports a slow object store. On exit the processes are killed, so their sessions remain until they expire.
"""

from __future__ import annotations

import asyncio
import gc
import itertools
import subprocess
import sys
import time
from collections.abc import Awaitable
from pathlib import Path
from typing import Any, Final, Self

import uvloop

from bench.programs import BenchError
from bench.sessions import reports
from bench.sessions.shared_time import SharedTime
from bench.sessions.simulated import SimulatedMount
from keelfs.base import descriptor_limit
from keelfs.base.log import configure_logs
from keelfs.client.session.tls import ClientTlsFiles, ConnectionSecurity
from keelfs.client.session.token_source import TokenSource
from keelfs.client.volume_url import VolumeUrl
from keelfs.config.settings import settings
from keelfs.core.access.grant import Grant, Role
from keelfs.metaserver.access import tokens
from keelfs.protos import meta_pb2 as pb
from keelfs.tls.certificates import load_certificates

DIRECTORY: Final = b"data"
_TOKEN_S: Final = 3600
_MOUNTS_PER_PROCESS: Final = 5000  # each mount needs two descriptors
_STARTING: Final = 32


class Crowd:
    """Controls the child processes. `signer` is a client certificate whose key and ca.crt are in the same directory."""

    def __init__(self, url: str, count: int, signer: Path | None = None) -> None:
        self._children = []
        for first in range(0, count, _MOUNTS_PER_PROCESS):
            command = [sys.executable, "-m", __name__, url, str(first), str(count), *([str(signer)] if signer else [])]
            pipe = subprocess.PIPE
            self._children.append(subprocess.Popen(command, cwd=Path(__file__).parents[2], stdin=pipe, stdout=pipe, text=True))
        self.pids = [child.pid for child in self._children]

    def ask(self, step: str, *arguments: str) -> int:
        """Run a method of `_Mounts` in all processes, and return the sum of the results. Raises BenchError."""
        for child in self._children:
            print(step, *arguments, file=child.stdin, flush=True)
        answers = [child.stdout.readline() for child in self._children if child.stdout is not None]
        if not all(answers):
            raise BenchError(f"the simulated mounts failed at the step {step!r}; see the error above")
        return sum(map(int, answers))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for child in self._children:
            child.kill()
            child.communicate()


def _tokens(signer: Path, url: VolumeUrl, numbers: range) -> list[str]:
    """Tokens with different labels for the URL's directory, as the CSI driver signs them."""
    limit = Grant(signer.stem, Role.MOUNT, url.volume, url.subdir)
    chain, key = load_certificates(signer), signer.with_suffix(".key").read_bytes()
    return [tokens.create(limit, f"claim-{number}", time.time(), _TOKEN_S, chain, key) for number in numbers]


class _Mounts:
    """The mounts of one child process. Its methods are the steps that `Crowd.ask` runs, and raise if a mount fails."""

    def __init__(self, url: VolumeUrl, first: int, count: int, signer: Path | None) -> None:
        """`count` is the total number of mounts in all processes."""
        self._numbers, self._last = range(first, min(first + _MOUNTS_PER_PROCESS, count)), count - 1
        self._url = url
        self._mounts: list[SimulatedMount] = []
        self._chosen: list[SimulatedMount] = []
        if signer is None:
            self._access = [settings().access(url.addresses)] * len(self._numbers)
        else:
            tls = ClientTlsFiles(signer.with_name("ca.crt")).context()
            self._access = [ConnectionSecurity(tls, token=TokenSource(token)) for token in _tokens(signer, url, self._numbers)]

    async def attach(self, state: str = "busy") -> int:
        """Start the mounts, a few at a time, and return the number of sessions. They report `state`: "busy" or "idle"."""
        starting, clock = asyncio.Semaphore(_STARTING), SharedTime()

        async def start_mount(number: int, access: ConnectionSecurity) -> SimulatedMount:
            async with starting:
                name = f"{reports.host_of(number)}:/mnt/data"
                mount = await SimulatedMount.connect(self._url, name, access=access, clock=clock)
            mount.begin(number, is_slow=number == self._last, is_idle=state == "idle")
            return mount

        self._mounts = await asyncio.gather(*map(start_mount, self._numbers, self._access, strict=True))
        return len({mount.meta.session_id for mount in self._mounts})

    async def listing(self) -> int:
        """List the directory on every mount, and return the total number of entries read."""
        return sum(await asyncio.gather(*[mount.list_directory(DIRECTORY) for mount in self._mounts]))

    async def choose(self, address: str = "") -> int:
        """Select the mounts connected to `address` (all if it is empty) for later steps. Return their number."""
        self._chosen = [mount for mount in self._mounts if address in ("", str(mount.meta.dialer.current))]
        return len(self._chosen)

    async def standbys(self) -> int:
        """How many of the chosen mounts have a standby connection."""
        return sum(mount.meta.dialer.standby.address is not None for mount in self._chosen)

    async def request(self) -> int:
        """Send a request that only the leader can answer from each selected mount. Return the number of replies."""
        return len(
            await asyncio.gather(
                *[mount.meta.read(pb.Request(statfs=pb.StatFs(ino=mount.meta.root))) for mount in self._chosen]
            )
        )

    async def expired(self) -> int:
        return sum(mount.has_expired for mount in self._mounts)

    async def reconnects(self) -> int:
        return sum(mount.meta.connector.reconnects for mount in self._mounts)

    async def invalidations(self) -> int:
        return sum(mount.invalidations for mount in self._mounts)


class _Loop(uvloop.Loop):
    """Spreads connections over many loopback source addresses, because the server tracks each source separately."""

    _sources = itertools.cycle(f"127.1.{high}.{low}" for high in range(256) for low in range(1, 255))

    async def create_connection(self, *args: Any, **options: Any) -> Any:
        return await super().create_connection(*args, **options, local_addr=(next(self._sources), 0))


def run_crowd(main: Awaitable[None]) -> None:
    """Run a process of simulated mounts."""
    descriptor_limit.raise_limit()
    configure_logs("error", "console")
    _Loop().run_until_complete(main)


async def _serve(mounts: _Mounts) -> None:
    steps = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(steps), sys.stdin)
    while words := (await steps.readline()).decode().split():
        print(await getattr(mounts, words[0])(*words[1:]), flush=True)


if __name__ == "__main__":
    gc.set_threshold(200_000, 50, 1000)  # a pause would hit all mounts at once
    _url, _first, _count, *_signer = sys.argv[1:]
    _mounts = _Mounts(VolumeUrl.parse(_url), int(_first), int(_count), Path(_signer[0]) if _signer else None)
    run_crowd(_serve(_mounts))
