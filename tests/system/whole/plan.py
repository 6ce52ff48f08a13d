"""The table of verbs (the actions that the test can take), and plans (the order in which a run takes them).

A plan depends only on its random seed and on that table.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Container, Iterable, Iterator
from random import Random
from typing import Final, NamedTuple

from tests.system.whole.step import Step
from tests.system.whole.world import MOUNTS


class Kind(enum.IntEnum):
    """What a verb may do, which determines what may run concurrently with it."""

    #: Makes system calls on `step.mount`, and applies the same operations to the model.
    FILES = enum.auto()
    #: A command that changes or records what programs see. Faults happen meanwhile.
    COMMAND = enum.auto()
    #: Maintenance that programs must not notice, so it leaves the model's files alone. File operations and faults happen
    #: meanwhile.
    UPKEEP = enum.auto()
    #: Breaks a component and lets it recover. Programs must not notice that either.
    FAULT = enum.auto()
    #: Runs with nothing beside it. It may use all mounts, and start programs.
    ALONE = enum.auto()


class Verb(NamedTuple):
    name: str
    kind: Kind
    weight: float
    act: Callable[[Step], None]
    needs_bucket: bool = False


class Round(NamedTuple):
    """Lanes of verbs that run concurrently, while the verbs within a lane run in order. Programs work on `mount`."""

    mount: str
    lanes: list[list[Verb]]

    @property
    def kinds(self) -> set[Kind]:
        return {verb.kind for lane in self.lanes for verb in lane}


VERBS: Final[list[Verb]] = []

_MOUNT_SWITCH_PROBABILITY: Final = 0.15  # rare enough that a mount keeps its leases for a while
_FILE_STEPS_BESIDE: Final = 16
_TURNS: Final = 10


def verb(
    kind: Kind, weight: float, *, needs_bucket: bool = False
) -> Callable[[Callable[[Step], None]], Callable[[Step], None]]:
    """Return a decorator that adds a function to VERBS. `weight` is the relative frequency with which it is drawn."""

    def add(act: Callable[[Step], None]) -> Callable[[Step], None]:
        VERBS.append(Verb(act.__name__, kind, weight, act, needs_bucket))
        return act

    return add


def has_bucket(seed: int) -> bool:
    """Return whether the second volume is in a bucket with storage classes, as it is for one seed in three."""
    return seed % 3 == 0


def verbs_of(seed: int) -> list[Verb]:
    """The verbs that a seed can use."""
    return [candidate for candidate in VERBS if has_bucket(seed) or not candidate.needs_bucket]


def at_random(seed: int) -> Iterator[Round]:
    """Yield random rounds forever."""
    rng, mount = Random(seed), MOUNTS[0]
    while True:
        if rng.random() < _MOUNT_SWITCH_PROBABILITY:
            mount = rng.choice(MOUNTS)
        [first] = _draw(seed, rng, 1, *Kind)
        files = _draw(seed, rng, _FILE_STEPS_BESIDE, Kind.FILES)
        command, upkeep = _draw(seed, rng, 1, Kind.COMMAND), _draw(seed, rng, 1, Kind.UPKEEP)
        beside = {Kind.UPKEEP: [[], [files], [files]], Kind.FAULT: [[], [files], [command], [upkeep, files]]}
        yield Round(mount, [[first], *rng.choice(beside.get(first.kind, [[]]))])


def each_once(verbs: Iterable[Verb], seed: int, used: Container[str]) -> Iterator[Round]:
    """Yield a round for each verb, ordered by kind, with a few concurrent file operations where the kind allows them.

    A verb gets further turns until its name is in `used`.
    """
    rng = Random(seed)
    for candidate in sorted(verbs, key=lambda candidate: candidate.kind) * _TURNS:
        if candidate.name not in used:
            beside = [_draw(seed, rng, 4, Kind.FILES)] if candidate.kind in (Kind.UPKEEP, Kind.FAULT) else []
            yield Round(rng.choice(MOUNTS), [[candidate], *beside])


def _draw(seed: int, rng: Random, count: int, *kinds: Kind) -> list[Verb]:
    verbs = [candidate for candidate in verbs_of(seed) if candidate.kind in kinds]
    return rng.choices(verbs, [candidate.weight for candidate in verbs], k=count)
