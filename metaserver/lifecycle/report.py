"""What a pass of a policy has done, and why it has left files."""

from __future__ import annotations

import enum
from collections import Counter
from dataclasses import dataclass, field
from typing import Final

from keelfs.base.log import get_logger
from keelfs.core.errors import CorruptState
from keelfs.core.lifecycle.move_plan import MoveTally

_log = get_logger(__name__)


class SkipReason(enum.StrEnum):
    """Why an expired entry has stayed. Commands print these values."""

    OPEN = "open"
    CHANGED = "changed"
    PROTECTED = "protected"
    NOT_EMPTY = "not_empty"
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


@dataclass(slots=True)
class PassReport:
    """Counts during a pass. `error`: what has ended it early. `ended_ns` is a steady time."""

    policy: str = ""
    removed: int = 0
    removed_bytes: int = 0
    due_to_move: int = 0
    moves: MoveTally = field(default_factory=MoveTally)
    skipped: Counter[SkipReason] = field(default_factory=Counter)
    error: str = ""
    ended_ns: int = 0

    @property
    def failure(self) -> str:
        """Why the pass has done less than the policy asks for; empty if it has not."""
        return self.error or next((advice for reason, advice in _ADVICE.items() if self.skipped[reason]), self.moves.failure)


def note_damage(damage: CorruptState) -> str:
    """Log damaged metadata, and return the text for reports. The details may name files that their readers must not see."""
    _log.error("a policy or a recall met damaged metadata", damage=str(damage))
    return "the metadata is damaged; run `keelfs fsck`"
