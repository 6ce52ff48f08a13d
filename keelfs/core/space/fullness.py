"""How full a quota or a volume's capacity is. The servers' warnings, the commands and the dashboard all judge with this."""

from __future__ import annotations

from enum import StrEnum
from typing import Final, NamedTuple

from keelfs.core.inode.usage import UNIT
from keelfs.core.model import Limits, Usage

#: Views and events report an account as nearly full once it uses this fraction of a limit.
NEARLY_FULL: Final = 0.9


class QuotaState(StrEnum):
    FULL = "full"
    OVER_SOFT_LIMIT = "over the soft limit"
    NEARLY_FULL = "nearly full"
    WITHIN_LIMITS = "within limits"
    NO_LIMITS = "no limits"


class Meter(NamedTuple):
    """The bytes or the inodes that count against an account, and its limits on them; 0 = no limit."""

    used: int
    hard: int
    soft: int = 0

    @property
    def limit(self) -> int:
        """The hard limit, or else the soft one."""
        return self.hard or self.soft

    @property
    def share(self) -> float:
        return self.used / self.limit if self.limit else 0.0


class Reached(NamedTuple):
    """A limit that refuses new data or new inodes."""

    of_inodes: bool
    used: int
    limit: int
    is_soft: bool


class Fullness(NamedTuple):
    """Once the grace period `is_over`, the soft limits act as hard ones."""

    bytes: Meter
    inodes: Meter
    is_over: bool = False

    @classmethod
    def of(cls, used: Usage, limits: Limits, *, is_over: bool = False) -> Fullness:
        inodes = Meter(used.inodes, limits.inodes_max, limits.soft_inodes)
        return cls(Meter(used.bytes, limits.bytes, limits.soft_bytes), inodes, is_over)

    @property
    def share(self) -> float:
        """The larger of the two shares. It exceeds 1 above a soft limit, or after a limit was lowered."""
        return max(self.bytes.share, self.inodes.share)

    @property
    def reached(self) -> Reached | None:
        for of_inodes, meter, step in ((False, self.bytes, UNIT), (True, self.inodes, 1)):
            for is_soft, limit in ((False, meter.hard), (True, meter.soft if self.is_over else 0)):
                if limit and meter.used + step > limit:
                    return Reached(of_inodes, meter.used, limit, is_soft)
        return None

    @property
    def state(self) -> QuotaState:
        if self.reached is not None:
            return QuotaState.FULL
        if any(0 < meter.soft < meter.used for meter in (self.bytes, self.inodes)):
            return QuotaState.OVER_SOFT_LIMIT
        if self.share >= NEARLY_FULL:
            return QuotaState.NEARLY_FULL
        return QuotaState.WITHIN_LIMITS if self.bytes.limit or self.inodes.limit else QuotaState.NO_LIMITS
