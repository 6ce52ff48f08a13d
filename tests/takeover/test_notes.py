"""The notes about junctions, as a successor finds them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from keelfs.fuseclient.takeover import kinds
from keelfs.fuseclient.takeover.records import TakeoverRecords, open_records

Reopen = Callable[[], TakeoverRecords]


@pytest.fixture
def reopen(tmp_path: Path) -> Iterator[Reopen]:
    """Each call returns the records of the next worker."""

    def records() -> TakeoverRecords:
        found = open_records(tmp_path, continues=True)
        stack.callback(found.slots.close)
        return found

    open_records(tmp_path, continues=False).slots.close()
    with ExitStack() as stack:
        yield records


@pytest.mark.parametrize(
    ("name", "value"),
    [
        (kinds.JUNCTION_NOTE, b"a"),
        (kinds.JUNCTION_NOTE, b"a/b/short"),
        (kinds.HOMES_NOTE + b"\xff" * 9, bytes(128)),
        (kinds.HOMES_NOTE + b"v" * 9, b"x" * 129),
        (kinds.URL_NOTE, b"\xff/"),
    ],
    ids=["junction", "attributes", "home", "bitmap", "url"],
)
def test_a_malformed_note_counts_as_damage(reopen: Reopen, name: bytes, value: bytes) -> None:
    reopen().notes.set(name, value)
    assert reopen().top.changes.loss_slot is not None
