"""Scans a tree for the page "Usage"."""

from __future__ import annotations

import time
from typing import Final, NamedTuple

from keelfs.admin.volume import usage_rows
from keelfs.admin.volume.usage_rows import UsageBy, UsageRow
from keelfs.base.errors import ClientError
from keelfs.dashboard.clients import VisitorAccess
from keelfs.protos import scan_pb2

OWNERS_SHOWN: Final = 12


class UsageCharts(NamedTuple):
    total: UsageRow
    owners: list[UsageRow]
    ages: list[UsageRow]
    skipped: int
    notes: list[str]
    at_s: float  # when the count began


def scan_usage(access: VisitorAccess, volume: str, path: bytes) -> UsageCharts:
    """Compute a tree's usage by owner and by age, which may take minutes. Raises ClientError."""
    cells, skipped, notes, began_s = list[scan_pb2.UsageCell](), 0, list[str](), time.time()
    with access.client(unpooled=True) as client:
        for piece in client.scan(scan_pb2.ScanRequest(volume=volume, path=path, usage=scan_pb2.GROUPING_USER)):
            if access.clients.is_stopping:  # this thread would keep the process from exiting
                raise ClientError("the dashboard is stopping")
            cells += piece.cells
            skipped += len(piece.skipped)
            notes += piece.notes
    owners = usage_rows.rows(cells, UsageBy.USER)[:OWNERS_SHOWN]
    shown_ids = {row.id for row in owners}
    if rest := [cell for cell in cells if int(cell.name) not in shown_ids]:
        owners.append(usage_rows.total(rest, "All others"))
    return UsageCharts(usage_rows.total(cells), owners, usage_rows.rows(cells, UsageBy.AGE), skipped, notes, began_s)
