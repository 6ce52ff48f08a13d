"""The report of a policy's pass: what it did, and why it skipped files."""

from __future__ import annotations

import enum
from collections import Counter
from dataclasses import dataclass, field
from typing import Final

from keelfs.base.log import get_logger
from keelfs.core.errors import CorruptState
from keelfs.core.lifecycle.move_plan import MoveTally
from keelfs.core.lifecycle.series import KeepReason, Refusal
from keelfs.core.lifecycle.walk import WalkedEntry
from keelfs.protos import policy_pb2

_log = get_logger(__name__)

_EXAMPLES_MAX: Final = 5
_EXAMPLE_BYTES_MAX: Final = 1024


class SkipReason(enum.StrEnum):
    """Why an expired entry was not removed. Commands print these values."""

    OPEN = "open"
    CHANGED = "changed"
    PROTECTED = "protected"
    REFUSED = "refused"
    LINKED = "linked"
    NO_TRASH = "no_trash"
    TRASH_FULL = "trash_full"
    TOO_LARGE = "too_large"


_RAISE: Final = "raise it with `keelfs quota set --trash-bytes` or `--trash-inodes`"
#: Advice for the reasons that need an administrator's attention.
_ADVICE: Final = {
    SkipReason.NO_TRASH: "expired files stay, because the trash is off; run `keelfs volume set --trash-days 1`",
    SkipReason.TOO_LARGE: f"expired files stay, because they are larger than the trash's budget; remove them, or {_RAISE}",
    SkipReason.TRASH_FULL: f"expired files wait, because the trash's budget is full; wait until the trash expires, or {_RAISE}",
}


class RefusalExamples:
    """Examples of paths that a policy has refused to handle: the first for each directory and reason, up to a limit."""

    def __init__(self) -> None:
        self._paths: dict[tuple[int, Refusal], bytes] = {}

    def add(self, entry: WalkedEntry, reason: Refusal, prefix: bytes = b"") -> None:
        if len(self._paths) < _EXAMPLES_MAX:
            self._paths.setdefault((entry.directory.inode.ino, reason), (prefix + entry.path)[:_EXAMPLE_BYTES_MAX])

    def messages(self, prefix: bytes = b"") -> list[policy_pb2.RefusedEntry]:
        return [policy_pb2.RefusedEntry(path=prefix + path, why=reason.value) for (_, reason), path in self._paths.items()]


@dataclass(slots=True)
class PassReport:
    """The counters of one pass. `error` is set if the pass was aborted. `ended_ns` is a steady time."""

    policy: str = ""
    removed: int = 0
    removed_bytes: int = 0
    due_to_move: int = 0
    moves: MoveTally = field(default_factory=MoveTally)
    skipped: Counter[SkipReason] = field(default_factory=Counter)
    kept: Counter[KeepReason] = field(default_factory=Counter)
    error: str = ""
    ended_ns: int = 0
    refused: RefusalExamples = field(default_factory=RefusalExamples)

    def note_refusal(self, entry: WalkedEntry, reason: Refusal) -> None:
        self.skipped[SkipReason.REFUSED] += 1
        self.refused.add(entry, reason)

    @property
    def failure(self) -> str:
        """Why the pass did less than the policy requires, or "" if it succeeded."""
        return self.error or next((advice for reason, advice in _ADVICE.items() if self.skipped[reason]), self.moves.failure)

    @property
    def warning(self) -> str:
        """The warning for `keelfs status`, or "". It names no files, because its readers may not be allowed to see them."""
        refusal = "entries stay, because keep= cannot treat them as whole checkpoints; `keelfs policy show` says why"
        return self.failure or (refusal if self.skipped[SkipReason.REFUSED] else "")


def note_damage(damage: CorruptState) -> str:
    """Log damaged metadata, and return a generic message for reports, because the details may name confidential files."""
    _log.error("a policy or a recall met damaged metadata", damage=str(damage))
    return "the metadata is damaged; run `keelfs fsck`"
