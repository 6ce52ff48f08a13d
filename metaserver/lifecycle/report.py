"""What a pass of a policy has done, and why it has left files."""

from __future__ import annotations

import enum
from collections import Counter
from dataclasses import dataclass, field
from typing import Final

from keelfs.base.log import get_logger
from keelfs.core.errors import CorruptState
from keelfs.core.lifecycle.move_plan import MoveTally
from keelfs.core.lifecycle.series import Kept, Refusal
from keelfs.core.lifecycle.walk import WalkedEntry
from keelfs.protos import policy_pb2

_log = get_logger(__name__)

_EXAMPLES_MAX: Final = 5
_EXAMPLE_BYTES_MAX: Final = 1024


class SkipReason(enum.StrEnum):
    """Why an expired entry has stayed. Commands print these values."""

    OPEN = "open"
    CHANGED = "changed"
    PROTECTED = "protected"
    REFUSED = "refused"
    LINKED = "linked"
    NO_TRASH = "no_trash"
    TRASH_FULL = "trash_full"
    TOO_LARGE = "too_large"


_RAISE: Final = "raise it with `keelfs quota set --trash-bytes` or `--trash-inodes`"
#: The reasons of which an administrator must learn.
_ADVICE: Final = {
    SkipReason.NO_TRASH: "expired files stay, because the trash is off; run `keelfs volume set --trash-days 1`",
    SkipReason.TOO_LARGE: f"expired files stay, because they are larger than the trash's budget; remove them, or {_RAISE}",
    SkipReason.TRASH_FULL: f"expired files wait, because the trash's budget is full; wait until the trash expires, or {_RAISE}",
}


class RefusalExamples:
    """The first refused path for each directory and reason, up to a limit."""

    def __init__(self) -> None:
        self._paths: dict[tuple[int, Refusal], bytes] = {}

    def add(self, entry: WalkedEntry, why: Refusal, prefix: bytes = b"") -> None:
        if len(self._paths) < _EXAMPLES_MAX:
            self._paths.setdefault((entry.directory.inode.ino, why), (prefix + entry.path)[:_EXAMPLE_BYTES_MAX])

    def messages(self, prefix: bytes = b"") -> list[policy_pb2.RefusedEntry]:
        return [policy_pb2.RefusedEntry(path=prefix + path, why=why.value) for (_, why), path in self._paths.items()]


@dataclass(slots=True)
class PassReport:
    """Counts during a pass. `error`: what has ended it early. `ended_ns` is a steady time."""

    policy: str = ""
    removed: int = 0
    removed_bytes: int = 0
    due_to_move: int = 0
    moves: MoveTally = field(default_factory=MoveTally)
    skipped: Counter[SkipReason] = field(default_factory=Counter)
    kept: Counter[Kept] = field(default_factory=Counter)
    error: str = ""
    ended_ns: int = 0
    refused: RefusalExamples = field(default_factory=RefusalExamples)

    def note_refusal(self, entry: WalkedEntry, why: Refusal) -> None:
        self.skipped[SkipReason.REFUSED] += 1
        self.refused.add(entry, why)

    @property
    def failure(self) -> str:
        """Why the pass has done less than the policy asks for; empty if it has not."""
        return self.error or next((advice for reason, advice in _ADVICE.items() if self.skipped[reason]), self.moves.failure)

    @property
    def warning(self) -> str:
        """What `keelfs status` says of the pass. It names no files, which its readers might not be allowed to see."""
        refusal = "entries stay, because keep= cannot treat them as whole checkpoints; `keelfs policy show` says why"
        return self.failure or (refusal if self.skipped[SkipReason.REFUSED] else "")


def note_damage(damage: CorruptState) -> str:
    """Log damaged metadata, and return the text for reports. The details may name files that their readers must not see."""
    _log.error("a policy or a recall met damaged metadata", damage=str(damage))
    return "the metadata is damaged; run `keelfs fsck`"
