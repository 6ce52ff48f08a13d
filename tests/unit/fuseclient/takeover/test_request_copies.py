"""The copies of waiting requests, for a kernel that cannot resend."""

from __future__ import annotations

import contextlib
from pathlib import Path

import pytest

from keelfs.fuseclient.takeover.records import RECORDS_FILE, open_records
from keelfs.fuseclient.takeover.slots import SLABS_MAX
from keelfs.objects import cipher


@pytest.mark.full
def test_a_flood_of_waiting_writes_does_not_cost_the_other_records(tmp_path: Path) -> None:
    records, uniques = open_records(tmp_path, continues=False), range(2, 3 * SLABS_MAX, 2)
    with contextlib.closing(records.slots):
        for unique in uniques:
            records.requests.keep_copy(unique, memoryview(bytes(1 << 20)), records.top.writes.encrypt)
        records.top.opened(7, 256, 0)
    successor = open_records(tmp_path, continues=True)
    with contextlib.closing(successor.slots):
        assert [*successor.handles] == [256]
        assert [*successor.requests.copies] == [*uniques]


def test_the_copy_of_a_request_is_encrypted_like_the_volume(tmp_path: Path) -> None:
    records, keys = open_records(tmp_path, continues=False), [cipher.new_key()]
    with contextlib.closing(records.slots):
        records.top.writes.encrypt_with(keys)
        records.requests.keep_copy(2, memoryview(b"a secret"), records.top.writes.encrypt)
    with open(tmp_path / RECORDS_FILE, "rb") as file:
        assert b"a secret" not in file.read(4 << 20)
    successor = open_records(tmp_path, continues=True)
    with contextlib.closing(successor.slots):
        successor.top.writes.encrypt_with(keys)
        copy = successor.requests.copies[2]
        assert successor.top.writes.decrypt(copy.slot, copy.order, copy.head) == b"a secret"


def test_the_loss_of_the_copies_outlasts_the_worker_that_has_found_it(tmp_path: Path) -> None:
    for _ in range(2):
        records = open_records(tmp_path, continues=True)
        records.slots.close()
        assert records.were_lost
