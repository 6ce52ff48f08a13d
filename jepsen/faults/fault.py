"""A fault that has begun, and how it is seen that it does something: a nemesis that breaks nothing proves nothing."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import NamedTuple

from jepsen.cluster import Cluster
from jepsen.errors import HarnessError

#: Breaks something. Told who led before the first fault: with several at once nobody may lead any more.
Begin = Callable[[Cluster, str, random.Random], "Fault"]


class NoEffect(HarnessError):
    """A fault broke nothing, so it does not count."""


class Fault(NamedTuple):
    """`what` was broken. `effect`, asked just before it is mended: what has come of it, "" when nothing has.
    `lost`: if it promises that all other volumes keep working, those that it stops.
    `began_s`: if a checker needs the exact moment at which it took effect, that, by the monotonic clock."""

    what: str
    effect: Callable[[], str]
    lost: tuple[str, ...] | None = None
    began_s: float | None = None


def told(faults: Sequence[Fault]) -> str:
    """All that was broken together, each with what came of it. Of several, one may be hidden by another: of the packets of a
    dead node none is lost. Raises NoEffect when nothing came of any."""
    effects = [fault.effect() for fault in faults]
    if not any(effects):
        raise NoEffect(f"nothing came of it: {'; '.join(fault.what for fault in faults)}")
    return "; ".join(
        f"{fault.what} ({effect or 'hidden by the others'})" for fault, effect in zip(faults, effects, strict=True)
    )
