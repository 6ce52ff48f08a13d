"""Makes spilled files without a failing object store."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping
from pathlib import Path

from keelfs.client.data.keyring import unlocked_keyring
from keelfs.objects.key_source import KeySource
from keelfs.protos import meta_pb2 as pb
from tests.kit.real.cluster import connect


def spill(url: str, contents: Mapping[Path, bytes]) -> None:
    """Overwrite the start of existing files on a mount with spilled data. A separate client sends all commits at once."""

    async def commit(files: Mapping[int, bytes]) -> None:
        meta = await connect(url)
        keys = KeySource(os.environ["KEELFS_KEY_FILE"]) if meta.settings.encryption else None
        try:
            codec, commits = (await unlocked_keyring(meta, keys)).codec, []
            for ino, data in files.items():
                stored = codec.encode_inline(data)
                new = pb.NewSlice(slice=await meta.slice_ids.next(), size=len(stored), len=len(data), data=stored)
                commits.append(meta.change(pb.Request(commit_slices=pb.CommitSlices(ino=ino, slices=[new], spills=True))))
            await asyncio.gather(*commits)
        finally:
            await meta.close()

    asyncio.run(commit({path.stat().st_ino: data for path, data in contents.items()}))
