"""The options and results of an import or export. The report's size does not grow with the number of files."""

from __future__ import annotations

import contextlib
import enum
import errno
import os
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

from keelfs.base.errors import ClientError, FsError
from keelfs.base.part import WHOLE, Part
from keelfs.objects.object_store import ObjectStoreError

if TYPE_CHECKING:
    from keelfs.client.snapshot_diff import DiffEntry

FAILURES_KEPT: Final = 100
NO_SOURCE: Final = "not in a source of the volume"
#: Volume errors that stop the run, because the remaining files would fail too.
_FATAL: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EROFS})


@dataclass(frozen=True, slots=True)
class TransferOptions:
    bucket: str  # its URL
    path: str  # a keel:// URL, or a path on a mount
    exports: bool
    profile: str = ""
    jobs: int = 16
    overwrite: bool = False
    dry_run: bool = False
    copy: bool = False  # import nothing in place
    part: Part = WHOLE  # this process's share of the paths below the prefix or directory
    changes: Sequence[DiffEntry] | None = None  # export only these changes, from the snapshot at `path`
    delete: bool = False  # delete the objects of files that `changes` lists as removed


class Outcome(enum.StrEnum):
    IN_PLACE = "in_place"
    COPIED = "copied"
    UNCHANGED = "unchanged"
    DELETED = "deleted"
    LEFT_OUT = "left_out"
    FAILED = "failed"


class TransferResult(NamedTuple):
    """The outcome for one object or file. Unless it has failed, `why` is one of a few fixed texts."""

    outcome: Outcome
    name: str
    size: int = 0
    why: str = ""


class Skipped(ClientError):
    """One object or file cannot be transferred."""


@dataclass(slots=True)
class TransferReport:
    """A transfer's totals. Use it only on the event loop.

    `on_result` is called with each result, and `advance` with each number of bytes transferred.
    """

    on_result: Callable[[TransferResult], None] = lambda result: None
    advance: Callable[[int], None] = lambda count: None
    files: Counter[Outcome] = field(default_factory=Counter)
    bytes: Counter[Outcome] = field(default_factory=Counter)
    reasons: Counter[tuple[Outcome, str]] = field(default_factory=Counter)
    failures: list[TransferResult] = field(default_factory=list)
    stopped: str = ""  # why the run ended early

    def add(self, result: TransferResult) -> None:
        self.files[result.outcome] += 1
        self.bytes[result.outcome] += result.size
        if result.outcome is Outcome.FAILED:
            if len(self.failures) < FAILURES_KEPT:
                self.failures.append(result)
        elif result.why:
            self.reasons[result.outcome, result.why] += 1
        self.on_result(result)

    @contextlib.contextmanager
    def attempt(self, name: str, size: int = 0) -> Iterator[None]:
        """Turn an error into the failure of one object or file."""
        try:
            yield
        except (Skipped, ObjectStoreError) as error:
            self.add(TransferResult(Outcome.FAILED, name, size, str(error)))
        except FsError as error:
            self.add(TransferResult(Outcome.FAILED, name, size, error_text(error)))
            if error.errno in _FATAL:
                self.stopped = error_text(error)


def error_text(error: FsError) -> str:
    return os.strerror(error.errno) + (f" ({error.detail})" if error.detail else "")
