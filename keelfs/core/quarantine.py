"""Quarantine: a damaged volume is read-only until it is repaired, and other volumes are not affected.

    QUARANTINE    version u8 | index u64 | time i64 | reason, text

Rules
 - An operation that fails on damage, or by a bug, changes nothing. The same entry puts its volume into quarantine, so all
   replicas refuse the same changes from then on. If only one replica fails, its state differs from the others', which the chain
   digest detects.
 - The stored reason is only the kind of the operation, because replicas of different releases must store the same bytes. The
   Python exception is reported in the operation's answer and in the server's log.
 - Opening and closing sessions, locks, repairs, and destroying the volume are still allowed. All other changes are refused with
   EROFS.
 - A repair ends the quarantine once fsck finds no other damage (repair/volumes.py).
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Final, NamedTuple

from keelfs.core import entry, keys
from keelfs.core.errors import CorruptState
from keelfs.core.txn import ReadTxn

VERSION: Final = 1
REASON_MAX: Final = 300

_FIXED: Final = struct.Struct(">BQq")


class Quarantine(NamedTuple):
    """The entry and the time at which the quarantine began, and what failed."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which is not needed here
    since_ns: int
    reason: str


def encode(quarantine: Quarantine) -> bytes:
    return _FIXED.pack(VERSION, quarantine.index, quarantine.since_ns) + quarantine.reason.encode()


def decode(value: bytes) -> Quarantine:
    """Decode a quarantine record. Raises CorruptState."""
    if len(value) < _FIXED.size or value[0] != VERSION:
        raise CorruptState("a quarantine has an unknown format")
    _, index, since_ns = _FIXED.unpack_from(value)
    try:
        return Quarantine(index, since_ns, value[_FIXED.size :].decode())
    except UnicodeDecodeError as error:
        raise CorruptState("the reason of a quarantine is not UTF-8") from error


def find(txn: ReadTxn, volume: int) -> Quarantine | None:
    """Return the volume's quarantine, or None if it has none. A damaged record counts as a quarantine."""
    value = txn.get(keys.quarantine(volume))
    return None if value is None else _read(value)


def all_quarantines(txn: ReadTxn) -> Iterator[tuple[int, Quarantine]]:
    """Yield (volume, quarantine) for all quarantined volumes, ordered by volume number."""
    for key, value in txn.scan(keys.QUARANTINE):
        yield keys.short_at(key, 1), _read(value)


def _read(value: bytes) -> Quarantine:
    try:
        return decode(value)
    except CorruptState:
        return Quarantine(0, 0, "an unknown operation")


def describe_failure(op: entry.Op, error: BaseException) -> str:
    """Describe a failure for the answer to its operation."""
    text = f"{type(op).__name__}: {type(error).__name__}"
    if isinstance(error, CorruptState):
        text = f"{type(op).__name__}: {error}"
    return text.encode("ascii", "backslashreplace")[:REASON_MAX].decode("ascii")


def text(volume: int, quarantine: Quarantine) -> str:
    """Return the error message for a quarantined volume, which includes the remedy."""
    return (
        f"volume {volume} is damaged and read-only ({quarantine.reason} failed in entry {quarantine.index}); "
        "repair it with `keelfs fsck --repair`"
    )
