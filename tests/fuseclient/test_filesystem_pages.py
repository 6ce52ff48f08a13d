"""The kernel's pages of an open file across lost connections."""

from __future__ import annotations

import inspect
import os

import pytest
from local_meta import ROOT, LocalMeta
from local_mount import USER, Kernel, data_path

from keelfs.client.filesystem import FileSystem
from keelfs.protos import meta_pb2 as pb


async def test_pages_are_dropped_again_after_a_read_that_a_reconnect_has_overtaken(monkeypatch: pytest.MonkeyPatch) -> None:
    """The mount took them for dropped, so the descriptor showed old contents after the next outage."""
    meta, kernel = LocalMeta(), Kernel()
    meta.populate(ROOT, [b"f"])
    fs, ino, read = FileSystem(meta, data_path(meta)), meta.path(b"f").ino, meta.read
    fs.attach_kernel(kernel)
    fh = (await fs.io.open(ino, os.O_RDONLY, USER)).fh
    fs.cache.forget_all()

    async def overtaken(request: pb.Request) -> pb.Response:
        fs.cache.forget_all()
        return await read(request)

    monkeypatch.setattr(meta, "read", overtaken)
    reading = fs.io.read(ino, fh, 0, 4096)
    assert inspect.isawaitable(reading)
    await reading
    kernel.inodes.clear()
    fs.cache.forget_all()
    assert (ino, True) in kernel.inodes
