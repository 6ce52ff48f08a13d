"""A tenant can list and restore only the trash entries from within its grant, and learns nothing about others (A2)."""

from __future__ import annotations

import errno
from pathlib import Path

from keelfs.client.attr import Attr
from keelfs.core.entry import RENAME_EXCHANGE, RENAME_NOREPLACE
from keelfs.protos import meta_pb2 as pb
from tests.kit.servers.granted import secured
from tests.kit.servers.stream_peer import ino_of
from tests.unit.metaserver.access.neighbourhood import Scene


async def test_a_tenant_lists_and_restores_only_its_own_trash_entries(tmp_path: Path) -> None:
    async with secured(tmp_path) as site:
        scene = await Scene().build(site)
        for place in (scene.own, scene.other):
            ino_of(await scene.admin.unlink(b"file", place.top))
        own, other = (await scene.admin.read(list_removed=pb.ListRemoved())).removed_entries[-2:]
        trash = Attr(own.attr).fields.parent

        def restore(entry: bytes, flags: int = RENAME_NOREPLACE) -> pb.Rename:
            return pb.Rename(parent=trash, name=entry, parent2=scene.own.top, name2=b"dir" if flags > 1 else b"f", flags=flags)

        async with scene.eve() as eve:
            entries = (await eve.ask(pb.ListRemoved())).removed_entries
            assert [removed.entry for removed in entries] == [own.entry]
            attempts = (restore(other.entry), restore(b"missing"), restore(own.entry, RENAME_EXCHANGE), pb.ReadDir(ino=trash))
            assert len({(answer.errno, answer.detail) for answer in [await eve.ask(attempt) for attempt in attempts]}) == 1
            assert (await eve.ask(restore(other.entry))).errno == errno.ENOENT
            assert ino_of(await eve.ask(restore(own.entry))) == scene.own.file
