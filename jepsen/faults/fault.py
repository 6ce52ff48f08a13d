"""An active fault, and the evidence that it has an effect. A nemesis that breaks nothing proves nothing."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import NamedTuple

from jepsen.cluster import Cluster
from jepsen.errors import HarnessError

#: A function that injects a fault. It gets the name of the leader from before the round, because another fault of the same
#: round may have left the cluster without one.
Injector = Callable[[Cluster, str, random.Random], "Fault"]


class NoEffect(HarnessError):
    """A fault broke nothing, so it does not count."""


class Fault(NamedTuple):
    """An injected fault.

    - `what` describes its target.
    - `effect` is called just before healing. It describes the observed effect, or returns "" if there was none.
    - `lost`, if set, lists the volumes that become unavailable. All others must keep working.
    - `began_s` is the monotonic time at which the fault took effect, if a checker needs it exactly.
    """

    what: str
    effect: Callable[[], str]
    lost: tuple[str, ...] | None = None
    began_s: float | None = None


def describe_effects(faults: Sequence[Fault]) -> str:
    """Describe concurrent faults and their effects. Raises NoEffect if none had an effect.

    One effect is enough, because faults can mask each other: a dead node has no packets to lose.
    """
    effects = [fault.effect() for fault in faults]
    if not any(effects):
        raise NoEffect(f"no effect: {'; '.join(fault.what for fault in faults)}")
    return "; ".join(
        f"{fault.what} ({effect or 'hidden by the others'})" for fault, effect in zip(faults, effects, strict=True)
    )
