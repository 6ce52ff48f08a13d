"""Which symlinks that point outside the exported tree an export follows."""

from __future__ import annotations

import contextlib
from pathlib import Path

import pytest

from keelfs.api.paths import PathResolver
from keelfs.transfer.report import Skipped
from keelfs.transfer.tree import TransferTree
from tests.kit.servers.local_volume import local_volume


@pytest.mark.full
@pytest.mark.parametrize(
    ("above", "owner", "is_followed"), [(b"models--a--b", 0, True), (b"models--a--b", 1000, False), (b"tenants", 0, False)]
)
async def test_export_follows_no_link_to_the_blobs_of_another_tenant(
    tmp_path: Path, above: bytes, owner: int, is_followed: bool
) -> None:
    async with local_volume(tmp_path) as volume:
        paths = PathResolver(client := await volume.client())
        names, root = client.files.names, paths.caller._replace(uid=0)
        top = (await names.mkdir(client.files.root, above, 0o777, 0, root)).ino
        snapshots = await names.mkdir(top, b"snapshots", 0o777, 0, root._replace(uid=owner))
        await names.mknod((await names.mkdir(top, b"blobs", 0o777, 0, root)).ino, b"blob", 0o100644, 0, 0, root)
        await names.symlink(snapshots.ino, b"link", b"../blobs/blob", root)
        with contextlib.nullcontext() if is_followed else pytest.raises(Skipped, match="leads out"):
            await TransferTree(paths).resolve_link(b"/" + above + b"/snapshots", [b"link"])
