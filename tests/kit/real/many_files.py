"""Creates large numbers of files quickly."""

from __future__ import annotations

import asyncio
import stat

import pytest

from keelfs.base.errors import FsError
from keelfs.protos import meta_pb2 as pb
from tests.kit.real.cluster import connect

PER_DIRECTORY = 10_000
IN_FLIGHT = 2000


async def make_files(url: str, count: int) -> None:
    """Create empty files d<n>/f<m> with a single client and no mount."""
    client = await connect(url, "maker")
    try:
        for first in range(0, count, PER_DIRECTORY):
            name = b"d%d" % (first // PER_DIRECTORY)
            response = await client.change(pb.Request(mkdir=pb.MkDir(parent=client.root, name=name, mode=0o755)))
            parent = int.from_bytes(response.attr[:8], "little")
            for start in range(0, PER_DIRECTORY, IN_FLIGHT):
                mode = stat.S_IFREG | 0o644
                names = (b"f%05d" % number for number in range(start, start + IN_FLIGHT))
                requests = (pb.Request(mknod=pb.MkNod(parent=parent, name=name, mode=mode)) for name in names)
                await asyncio.gather(*[client.change(request) for request in requests])
    except FsError as error:
        pytest.fail(str(error))
    finally:
        await client.close()
