"""Files that programs have read stay pinned, and need no request even if they overflow the attribute and directory caches."""

from __future__ import annotations

import os
from dataclasses import replace

import pytest

from keelfs.client.cache import attr_cache, dir_cache
from keelfs.client.files.namespace import RENAME_EXCHANGE
from keelfs.client.filesystem import FileSystem
from keelfs.client.operations import AttrChanges, Caller
from keelfs.protos import meta_pb2 as pb
from tests.kit.client.kernel_calls import answer, lookup
from tests.kit.client.local_meta import ROOT, LocalMeta
from tests.kit.client.local_mount import USER, Kernel, mount

NAMES = [b"%d" % number for number in range(20)]
OWNER = Caller(0, 0, 1)


async def epoch(fs: FileSystem) -> list[int]:
    inodes = []
    for name in NAMES:
        inodes.append(ino := (await lookup(fs, ROOT, name)).ino)
        fs.locks.release(ino, (await answer(fs.io.open(ino, os.O_RDONLY, USER))).fh)
    await fs.cache.settled()
    return inodes


@pytest.fixture(params=["_limit", "huge"])
async def fs(request: pytest.FixtureRequest, meta: LocalMeta, monkeypatch: pytest.MonkeyPatch) -> FileSystem:
    """A mount that has read all files, after which the directory has exceeded one of the two cache limits."""
    meta.attachment = replace(meta.attachment, cached_opens=True)
    meta.populate(ROOT, NAMES)
    fs = mount(meta, attrs_max=4, hold_after_s=3600, atime="noatime")
    fs.attach_kernel(Kernel())
    await epoch(fs)
    monkeypatch.setattr(dir_cache, "_CHECK_EVERY", 1)
    setattr(fs.cache.dirs, request.param, 1)
    fs.cache.dirs.grown(fs.cache.dirs.at(ROOT), 1)
    assert NAMES[0] not in fs.cache.dirs.at(ROOT).names
    return fs


async def test_rereading_pinned_files_sends_no_request(fs: FileSystem, meta: LocalMeta) -> None:
    before = meta.reads
    await epoch(fs)
    assert meta.reads == before


@pytest.mark.parametrize("origin", ["own", "foreign", "missed"])
async def test_changes_to_pinned_files_are_visible(fs: FileSystem, meta: LocalMeta, origin: str) -> None:
    inodes = await epoch(fs)
    if origin == "own":
        await fs.attributes.setattr(inodes[0], AttrChanges(1, 0o600, 0, 0, 0, 0, 0, 0), None, OWNER)
        await fs.names.rename(ROOT, b"1", ROOT, b"2", 0, OWNER)
        await fs.names.rename(ROOT, b"3", ROOT, b"4", RENAME_EXCHANGE, OWNER)
    else:
        is_notified = origin == "foreign"
        meta.foreign(setattr=pb.SetAttr(ino=inodes[0], valid=1, mode=0o600), notify=is_notified)
        meta.foreign(rename=pb.Rename(parent=ROOT, name=b"1", parent2=ROOT, name2=b"2"), notify=is_notified)
        meta.foreign(
            rename=pb.Rename(parent=ROOT, name=b"3", parent2=ROOT, name2=b"4", flags=RENAME_EXCHANGE), notify=is_notified
        )
        if not is_notified:
            meta.reset("lost")
    for name in NAMES[5:]:  # the changed files leave the small caches again
        await lookup(fs, ROOT, name)
    assert (await lookup(fs, ROOT, b"0")).fields.mode & 0o777 == 0o600
    assert [(await lookup(fs, ROOT, name)).ino for name in (b"2", b"3", b"4")] == [inodes[1], inodes[4], inodes[3]]
    assert await lookup(fs, ROOT, b"1") is None


async def test_pinned_names_are_dropped_when_another_mount_leases_the_directory(fs: FileSystem, meta: LocalMeta) -> None:
    meta.foreign(unlink=pb.Unlink(parent=ROOT, name=b"0"), notify=False)
    fs.cache.forget(pb.WatchEnded(ino=ROOT, entries=True))
    assert await lookup(fs, ROOT, b"0") is None


async def test_the_number_of_pinned_files_and_names_is_bounded(fs: FileSystem, monkeypatch: pytest.MonkeyPatch) -> None:
    fs.forget(await epoch(fs))
    assert not fs.cache.attrs.pinned
    monkeypatch.setattr(attr_cache, "PINNED_MAX", 5)
    monkeypatch.setattr(dir_cache, "_PINNED_WEIGHT_MAX", 15)
    await epoch(fs)
    fs.cache.dirs.grown(fs.cache.dirs.at(ROOT), 1)
    assert len(fs.cache.attrs.pinned) == 5
    assert sum(map(len, fs.cache.dirs.pinned.values())) <= 15


async def test_a_removed_file_is_not_pinned(fs: FileSystem) -> None:
    ino = (await epoch(fs))[0]
    await fs.names.unlink(ROOT, b"0", OWNER)
    assert ino not in fs.cache.attrs.pinned
