"""What a node remembers about the starts of its Raft group (start_holds.py), and how it stores and announces that.

The file `last-start` is stamped like `copy-guard`, and has the record as JSON. It belongs to the node and not to the state, so
it needs no format of the state, and reaches neither mirrors nor backups.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Final, NamedTuple

from keelfs.base.log import get_logger
from keelfs.metaserver import copy_guard
from keelfs.raft.log import identity

FILE_NAME: Final = "last-start"

_SIZE_MAX: Final = 4 << 20
_FAILURES: Final = (ValueError, TypeError, LookupError, AttributeError, OverflowError, RecursionError)

_log = get_logger(__name__)


class Start(NamedTuple):
    """A start of a Raft group that no voter has outlived.

    It was between the steady times `after_ns` and `at_ns`. The state then had only slices and volumes below these numbers, and
    entries up to `logged_ns`. Later entries can be before `at_ns`, because the nodes' clocks have started one after another.
    """

    after_ns: int
    logged_ns: int
    at_ns: int
    slices_below: int
    volumes_below: int


@dataclass(frozen=True, slots=True)
class StartRecord:
    """A node's knowledge. The tables give a steady time for each volume."""

    latest: Start | None = None
    previous: Start | None = None
    copied: Start | None = None  # a start from copies, until all its volumes are claimed
    is_moved: bool = False  # the node's directory or machine has changed, and the group has not run since
    is_running: bool = False  # this process has seen the group run
    claimed: Mapping[int, int] = field(default_factory=dict)
    policy_set: Mapping[int, int] = field(default_factory=dict)
    surroundings: Mapping[str, str] = field(default_factory=dict)


def encode(record: StartRecord) -> bytes:
    return json.dumps(asdict(record), sort_keys=True).encode()


def greeting(record: StartRecord) -> bytes:
    """Encode the part of a record that the other nodes get. Its size is bounded."""
    return encode(replace(record, claimed={}, policy_set={}, surroundings={}))


def decode(data: bytes) -> StartRecord | None:
    """Decode a record or a greeting. Returns None if it is malformed."""
    try:
        fields = json.loads(data)
        return StartRecord(
            _start(fields["latest"]),
            _start(fields["previous"]),
            _start(fields["copied"]),
            bool(fields["is_moved"]),
            bool(fields["is_running"]),
            _times(fields["claimed"]),
            _times(fields["policy_set"]),
            {name: str(value) for name, value in fields["surroundings"].items()},
        )
    except _FAILURES:
        return None


def _start(numbers: Any) -> Start | None:
    return None if numbers is None else Start._make(map(int, numbers))


def _times(table: Any) -> dict[int, int]:
    return {int(volume): int(time_ns) for volume, time_ns in table.items()}


def load(directory: Path, surroundings: Mapping[str, str]) -> StartRecord:
    """Return the record with which a process begins. Call this before `copy_guard.protect`. Raises OSError."""
    stamped = copy_guard.read_stamped(directory / FILE_NAME, _SIZE_MAX)
    if stamped is None:  # a new directory, or one of 0.5.0
        is_unguarded = not (directory / copy_guard.FILE_NAME).exists()
        is_copy = is_unguarded and copy_guard.is_older_than_its_inode(directory / identity.FILE_NAME)
        return StartRecord(is_moved=is_copy, surroundings=surroundings)
    record = decode(stamped.contents) or StartRecord(is_moved=True)
    is_moved = record.is_moved or stamped.is_copy or copy_guard.is_elsewhere(record.surroundings, surroundings)
    return replace(record, is_moved=is_moved, is_running=False, surroundings=surroundings)


def save(directory: Path, record: StartRecord) -> None:
    """Store a record durably. A failure is only logged, because a server must run on a full disk.

    The old file then stays, with its evidence of a copy.
    """
    try:
        copy_guard.write_stamped(directory / FILE_NAME, encode(record))
    except OSError as error:
        _log.warning("the record of this start was not saved; a claim may have to be repeated", why=str(error))
