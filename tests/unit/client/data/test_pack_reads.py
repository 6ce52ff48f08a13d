"""When readers of small files fetch a whole pack instead of a range."""

from __future__ import annotations

import random
from collections.abc import Iterable

import pytest

from keelfs.client.blocks.memory import BlockRef
from keelfs.client.blocks.tier import BlockSpan
from keelfs.client.data.pack_reads import PackReads
from keelfs.objects.block import SEGMENT_BYTES

SIZE, PER_PACK, PACKS = 100_000, 40, 40
FILES = range(PER_PACK * PACKS)


def fetches(packs: PackReads, files: Iterable[int]) -> list[int]:
    """The sizes of the fetches for these files, if whole packs stay cached."""
    sizes, cached = [], set()
    for file in files:
        ref, start = BlockRef(file // PER_PACK, 0, PER_PACK * SIZE), file % PER_PACK * SIZE
        if ref not in cached:
            span = packs.span_for(ref, BlockSpan(start, start + SIZE).widened(SEGMENT_BYTES, ref.size))
            sizes.append(span.end - span.start)
            if sizes[-1] == ref.size:
                cached.add(ref)
    return sizes


def test_ranks_that_read_shuffled_files_fetch_in_proportion_to_what_they_use() -> None:
    order = random.Random(0).sample(FILES, len(FILES))
    assert sum(sum(fetches(PackReads(prefetch=True), order[rank::8])) for rank in range(8)) < 2.5 * SIZE * len(FILES)


@pytest.mark.parametrize(("readers", "per_pack"), [(1, 1.5), (10, 4)])
def test_sequential_readers_get_whole_packs_even_after_a_shuffled_reader(readers: int, per_pack: float) -> None:
    packs = PackReads(prefetch=True)
    fetches(packs, random.Random(0).sample(FILES, 100))
    assert len(fetches(packs, sorted(FILES, key=lambda file: file % (len(FILES) // readers)))) <= per_pack * PACKS
