"""The charges of GrowthLimits, without a server."""

from __future__ import annotations

from unittest.mock import MagicMock, Mock

import pytest

from keelfs.core.errors import FsError
from keelfs.metaserver.lease import growth
from keelfs.protos import meta_pb2 as pb


def test_a_refused_commit_is_not_charged_to_the_sessions_growth_window(monkeypatch: pytest.MonkeyPatch) -> None:
    table = MagicMock()
    table.headroom.reserved.return_value = table.headroom.displaced.return_value = set()
    table.headroom.is_taken_by_snapshots.return_value = False
    limits = growth.GrowthLimits(Mock(get=lambda key: None), table, unlimited=(), owners_unlimited=(1,))
    monkeypatch.setattr(limits, "_used_bytes", lambda volume: 2 * growth.VAST_BYTES)
    request = pb.Request(seq=1, at_ns=1, commit_slices={"ino": 2, "slices": [{"len": 1 << 31}] * 513})
    with pytest.raises(FsError, match="too full"):
        limits.begin(Mock(id=7, volume=1), Mock(), request, "commit_slices")
    assert limits._windows[7] == growth._Window()
