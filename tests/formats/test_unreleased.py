"""Examples of the records that no release has stored yet. The next release's stored examples replace them."""

from __future__ import annotations

from keelfs.core import codec, keys
from keelfs.core.cluster import history
from keelfs.core.model import Ino, SessionRecord, SessionTimers
from tests.kit.core.core_world import DictTxn


def test_the_bytes_of_a_position_and_of_the_end_of_an_epoch() -> None:
    txn = DictTxn()
    for epoch in (7, 7, 9):
        history.advance(txn, epoch, 0)
    assert {key.hex(): value.hex() for key, value in txn.scan(keys.POSITION)} == {
        "4000000000": "00000000000000030000000000000009",
        "40000000000000000000000007": "0000000000000002",
    }


def test_the_bytes_of_the_timers_of_a_session() -> None:
    session = SessionRecord(1, 1, Ino(2), b"", "", 0, 0, timers=SessionTimers(1, 2, 3))
    assert codec.encode_session(session).hex().endswith("00000001000000020000000000000003")
