"""The table of verbs, and the order in which a seed runs them. A plan depends on nothing but its seed and that table."""

from __future__ import annotations

import enum
from collections.abc import Callable, Container, Iterable, Iterator
from random import Random
from typing import Final, NamedTuple

from tests.system.whole.step import Step
from tests.system.whole.world import MOUNTS


class Kind(enum.IntEnum):
    """What a verb may do, and so what may run beside it."""

    #: System calls on `step.mount`, and the same in the model.
    FILES = enum.auto()
    #: A command that changes or records what programs see. Faults happen meanwhile.
    COMMAND = enum.auto()
    #: Programs must not notice it, so it leaves the model's files alone. File operations and faults happen meanwhile.
    UPKEEP = enum.auto()
    #: It breaks something, and lets it come back. Programs must not notice that either.
    FAULT = enum.auto()
    #: Nothing runs beside it. It may use all mounts, and start programs.
    ALONE = enum.auto()


class Verb(NamedTuple):
    name: str
    kind: Kind
    weight: float
    act: Callable[[Step], None]
    needs_bucket: bool = False


class Round(NamedTuple):
    """Its lanes run at the same time, and the verbs of each lane in order. Programs work on `mount`."""

    mount: str
    lanes: list[list[Verb]]

    @property
    def kinds(self) -> set[Kind]:
        return {one.kind for lane in self.lanes for one in lane}


VERBS: Final[list[Verb]] = []

_CHANGE_OF_MOUNT: Final = 0.15  # rare enough that a mount keeps its leases for a while
_FILE_STEPS_BESIDE: Final = 16
_TURNS: Final = 10


def verb(
    kind: Kind, weight: float, *, needs_bucket: bool = False
) -> Callable[[Callable[[Step], None]], Callable[[Step], None]]:
    """Add a function to the table. `weight`: how often it is drawn, relative to all others."""

    def add(act: Callable[[Step], None]) -> Callable[[Step], None]:
        VERBS.append(Verb(act.__name__, kind, weight, act, needs_bucket))
        return act

    return add


def has_bucket(seed: int) -> bool:
    """One seed in three has the second volume in a bucket with storage classes."""
    return seed % 3 == 0


def verbs_of(seed: int) -> list[Verb]:
    """The verbs that a seed can use."""
    return [one for one in VERBS if has_bucket(seed) or not one.needs_bucket]


def at_random(seed: int) -> Iterator[Round]:
    """Rounds without an end."""
    chance, mount = Random(seed), MOUNTS[0]
    while True:
        if chance.random() < _CHANGE_OF_MOUNT:
            mount = chance.choice(MOUNTS)
        [first] = _draw(seed, chance, 1, *Kind)
        files = _draw(seed, chance, _FILE_STEPS_BESIDE, Kind.FILES)
        command, upkeep = _draw(seed, chance, 1, Kind.COMMAND), _draw(seed, chance, 1, Kind.UPKEEP)
        beside = {Kind.UPKEEP: [[], [files], [files]], Kind.FAULT: [[], [files], [command], [upkeep, files]]}
        yield Round(mount, [[first], *chance.choice(beside.get(first.kind, [[]]))])


def each_once(verbs: Iterable[Verb], seed: int, used: Container[str]) -> Iterator[Round]:
    """By kind, with a few file operations beside those that allow it. A verb gets further turns until the run has `used` it."""
    chance = Random(seed)
    for one in sorted(verbs, key=lambda one: one.kind) * _TURNS:
        if one.name not in used:
            beside = [_draw(seed, chance, 4, Kind.FILES)] if one.kind in (Kind.UPKEEP, Kind.FAULT) else []
            yield Round(chance.choice(MOUNTS), [[one], *beside])


def _draw(seed: int, chance: Random, count: int, *kinds: Kind) -> list[Verb]:
    verbs = [one for one in verbs_of(seed) if one.kind in kinds]
    return chance.choices(verbs, [one.weight for one in verbs], k=count)
