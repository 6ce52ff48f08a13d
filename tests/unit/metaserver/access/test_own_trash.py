"""own_trash.py: a grant lists and restores what was removed inside it, and learns nothing of the rest (A2)."""

from __future__ import annotations

import errno
from pathlib import Path

from keelfs.client.attr import Attr
from keelfs.core.entry import RENAME_EXCHANGE, RENAME_NOREPLACE
from keelfs.protos import meta_pb2 as pb
from tests.kit.servers.granted import secured
from tests.kit.servers.stream_peer import ino_of
from tests.unit.metaserver.access.neighbourhood import Scene


async def test_only_own_entries_are_listed_and_restored(tmp_path: Path) -> None:
    async with secured(tmp_path) as site:
        scene = await Scene().build(site)
        for place in (scene.own, scene.other):
            ino_of(await scene.admin.unlink(b"file", place.top))
        own, other = (await scene.admin.read(list_removed=pb.ListRemoved())).removed_entries[-2:]
        trash = Attr(own.attr).fields.parent

        def back(entry: bytes, flags: int = RENAME_NOREPLACE) -> pb.Rename:
            return pb.Rename(parent=trash, name=entry, parent2=scene.own.top, name2=b"dir" if flags > 1 else b"f", flags=flags)

        async with scene.eve() as eve:
            listed = (await eve.ask(pb.ListRemoved())).removed_entries
            assert [one.entry for one in listed] == [own.entry]
            ways = (back(other.entry), back(b"missing"), back(own.entry, RENAME_EXCHANGE), pb.ReadDir(ino=trash))
            assert len({(answer.errno, answer.detail) for answer in [await eve.ask(way) for way in ways]}) == 1
            assert (await eve.ask(back(other.entry))).errno == errno.ENOENT
            assert ino_of(await eve.ask(back(own.entry))) == scene.own.file
