"""Checks that the objects that were imported in place are still there and unchanged (O5). It reads one byte for each slice."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import islice
from typing import Final

from keelfs.admin.fsck.findings import Findings
from keelfs.admin.fsck.objects import THREADS, Fault, why_bad
from keelfs.admin.fsck.slice_table import SliceTable
from keelfs.client.data.volume_store import VolumeStore
from keelfs.objects.object_store import NoCredentials, ObjectArchived, ObjectMissing, ObjectStoreError
from keelfs.objects.volume_settings import VolumeSettings

_BATCH: Final = 1024


def followed(settings: VolumeSettings, table: SliceTable, findings: Findings) -> Iterator[Fault]:
    """The faults of the table's references. A source that does not answer is trouble, and no fault."""
    if not any(table.reference):
        return
    waiting, count = ((row, index - 1) for row, index in enumerate(table.reference) if index), 0
    with closing(VolumeStore(settings)) as store, ThreadPoolExecutor(THREADS, "fsck") as pool:
        try:
            while batch := list(islice(waiting, _BATCH)):
                for is_reference, fault in pool.map(lambda one: _follow(store, table, *one), batch):
                    count += is_reference
                    if fault is not None:
                        yield fault
        except ObjectStoreError as error:
            findings.trouble.append(f"the imported objects could not be checked: {error}")
            return
    if count:
        findings.remarks.append(f"{count} slices are read in place from imported objects")


def _follow(store: VolumeStore, table: SliceTable, row: int, index: int) -> tuple[bool, Fault | None]:
    """Whether a block of a slice is a reference, and what is wrong with it."""
    key, size = next(islice(table.objects(row), index, None))
    try:
        found = store.reference(key)
        if found is None:
            why = why_bad(store, table.names, key)
            return False, Fault("O3", key, size, row, f"object {key} {why}") if why else None
    except (ObjectMissing, ObjectArchived):
        return False, None  # it was deleted after the listing, or the listing has counted it as archived
    try:
        store.sources.read(found, size - 1, 1)
    except ObjectStoreError as error:
        if error.transient or isinstance(error, NoCredentials):
            raise
        return True, Fault("O5", key, size, row, f"an imported object cannot be read: {error}")
    return True, None
