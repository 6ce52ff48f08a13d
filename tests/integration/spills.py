"""Makes spilled files without a failing object store."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from protos import meta_pb2 as pb
from tests.cluster import connect

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path


def spill(url: str, contents: Mapping[Path, bytes]) -> None:
    """Write over the start of existing files on a mount, as a client of its own that sends all commits at once."""

    async def commit(files: Mapping[int, bytes]) -> None:
        meta = await connect(url)
        try:
            sent = []
            for ino, data in files.items():
                new = pb.NewSlice(slice=await meta.slice_ids.next(), size=len(data), len=len(data), data=data)
                sent.append(meta.change(pb.Request(commit_slices=pb.CommitSlices(ino=ino, slices=[new], spills=True))))
            await asyncio.gather(*sent)
        finally:
            await meta.close()

    asyncio.run(commit({path.stat().st_ino: data for path, data in contents.items()}))
