"""A server with two streams, one of which holds the lease on a directory."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from keelfs.metaserver.lease import table as lease_table
from keelfs.protos import meta_pb2 as pb
from tests.kit.servers.stream_peer import Harness, ino_of, serving
from tests.kit.waiting import until
from tests.unit.metaserver.mount_peer import MountPeer


class Mount(MountPeer):
    async def mkdir(self, name: bytes, parent: int = 0, **request: Any) -> tuple[int, bool]:
        """Create a directory. Return its inode number, and whether a lease was granted."""
        response = await self.change(mkdir=pb.MkDir(parent=parent or self.root, name=name, mode=0o755), **request)
        return ino_of(response), response.HasField("lease")


class Scene:
    """A server with two mounts, `holder` and `rival`.

    `holder` has the lease on the directory `leased`, which contains the file `below`. The directory `other` is not leased.
    """

    def __init__(self, harness: Harness, holder: Mount, rival: Mount) -> None:
        self.harness = harness
        self.holder = holder
        self.rival = rival
        self.leased = 0
        self.below = 0
        self.other = 0

    @property
    def table(self) -> lease_table.LeaseTable:
        return self.harness.server.leader_state.leases

    async def lose_holder_and_leader(self) -> None:
        """Leave the holder's claims unsettled. `rival` becomes a new stream of its session."""
        old = self.rival
        await lose_with_leader(self.harness, self.holder)
        self.rival = await mount(self.harness, leases=False, session=old.attached.session, secret=old.attached.secret)
        self.rival.seq = old.seq
        await self.rival.send(pb.ClientFrame())


async def lose_with_leader(harness: Harness, holder: Mount) -> None:
    """Break a leaseholder's stream, and replace the leader, which alone knows that no change is missing."""
    server, before = harness.server, harness.server.leader_state
    await holder.close()
    harness.fail_over()
    await until(lambda: server.leader_state not in (None, before))


async def mount(harness: Harness, **attach: Any) -> Mount:
    return await harness.stranger(Mount).attach(**{"leases": True, "acknowledges": True} | attach)


@asynccontextmanager
async def scene(home: Path, **config: Any) -> AsyncIterator[Scene]:
    async with serving(home, **config) as harness:
        prepared = Scene(harness, await mount(harness), await mount(harness, leases=False))
        prepared.other, _ = await prepared.rival.mkdir(b"other")
        await prepared.rival.create(b"file")
        prepared.leased, leased = await prepared.holder.mkdir(b"leased")
        assert leased
        prepared.below = ino_of(await prepared.holder.create(b"a file", prepared.leased))
        yield prepared
