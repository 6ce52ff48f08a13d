"""A source and its mirror, both with TLS."""

from __future__ import annotations

from contextlib import asynccontextmanager

from keelfs.core.access import grant_table
from keelfs.core.access.grant import Mode, Role
from keelfs.tls.certificates import make_node
from keelfs.tls.contexts import TlsFiles
from tests.kit.servers.granted import Site, secured
from tests.kit.servers.mirrored import create_mirror_data
from tests.kit.servers.stream_peer import serving
from tests.kit.waiting import until


@asynccontextmanager
async def mirrored(directory, mode=Mode.READ_WRITE):
    async with secured(directory) as source:
        await source.admin.make_volume()
        await source.grant("node:m1", Role.MIRROR, mode=mode)
        make_node(source.certs, "m1", ["127.0.0.1"])
        create_mirror_data(source.admin, directory / "mirror")
        async with serving(directory / "mirror", volume=False, tls=TlsFiles.of(source.certs, "m1")) as harness:
            copy = Site(harness, source.certs)
            await until(lambda: grant_table.of_name(copy.server.store, "node:server"), "the grant of the source's node")
            try:
                yield source, copy
            finally:
                await copy.close()
