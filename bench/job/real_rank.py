"""One rank on a real mount: `python -m bench.job.real_rank MOUNT RANK JOB...`. Each input line names a phase to run."""

from __future__ import annotations

import asyncio
import os
import sys

from bench import colleague
from bench.job.workload import Job, Rank


class RealCalls:
    """Implements SystemCalls with real system calls. Blocking is harmless, because the process has only one rank."""

    def __init__(self, mount: str) -> None:
        self._mount = mount

    async def mkdir(self, path: str) -> None:
        os.mkdir(f"{self._mount}/{path}")

    async def stat(self, path: str) -> None:
        os.stat(f"{self._mount}/{path}")

    async def listdir(self, path: str) -> list[str]:
        return os.listdir(f"{self._mount}/{path}")

    async def create(self, path: str) -> int:
        return os.open(f"{self._mount}/{path}", os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o644)

    async def open(self, path: str) -> int:
        return os.open(f"{self._mount}/{path}", os.O_RDONLY)

    async def read(self, fd: int, size: int) -> bytes:
        return os.read(fd, size)

    async def write(self, fd: int, data: bytes) -> None:
        os.write(fd, data)

    async def fsync(self, fd: int) -> None:
        os.fsync(fd)

    async def close(self, fd: int) -> None:
        os.close(fd)

    async def rename(self, path: str, target: str) -> None:
        os.rename(f"{self._mount}/{path}", f"{self._mount}/{target}")

    async def unlink(self, path: str) -> None:
        os.unlink(f"{self._mount}/{path}")

    async def rmdir(self, path: str) -> None:
        os.rmdir(f"{self._mount}/{path}")


async def _serve(mount: str, number: str, *job: str) -> None:
    rank = Rank(int(number), Job(*map(int, job)), RealCalls(mount))
    colleague.become()
    for line in sys.stdin:
        print(await rank.run(*line.split()), flush=True)


if __name__ == "__main__":
    asyncio.run(_serve(*sys.argv[1:]))
