"""Sets: a directory whose names are made and removed, each name made only once.

    add, remove    key: the directory, value: the name
    list           result: all names; `final` as its value: everything is healed, and every mount must see the same truth

Laws: a name whose making was acknowledged is there until somebody asks for its removal, one whose removal was acknowledged
never comes back, nobody sees names that were never asked for, and no name is removed twice. Within one mount this holds for
every listing; another mount may learn of a name a little later, so there only the final listing counts.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from math import inf
from typing import Final

from jepsen.checkers.verdict import Violation
from jepsen.history import FAIL, OK, Operation

FINAL: Final = "final"


@dataclass(slots=True)
class _Life:
    """Of one name: every attempt that may have taken effect."""

    adds: list[Operation] = field(default_factory=list)
    removals: list[Operation] = field(default_factory=list)


def check(operations: Iterable[Operation]) -> list[Violation]:
    lives: dict[str, dict[str, _Life]] = defaultdict(lambda: defaultdict(_Life))
    listings = []
    for operation in operations:
        if operation.kind == FAIL:
            continue
        if operation.op == "list":
            listings.append(operation)
        else:
            life = lives[operation.key][operation.value]
            (life.adds if operation.op == "add" else life.removals).append(operation)
    violations = [*_removed_twice(lives)]
    for listing in listings:
        if listing.kind == OK:
            violations += _judge(listing, lives[listing.key])
    return violations


def _removed_twice(lives: dict[str, dict[str, _Life]]) -> Iterator[Violation]:
    for key, names in lives.items():
        for name, life in names.items():
            done = [removal for removal in life.removals if removal.kind == OK]
            if len(done) > 1:
                yield Violation("removed once", f"{key}/{name} was removed {len(done)} times", (*life.adds, *done))


def _judge(listing: Operation, lives: dict[str, _Life]) -> Iterator[Violation]:
    present = set(listing.result)
    where = f"{listing.key} on mount {listing.client}"
    final = listing.value == FINAL
    if len(present) != len(listing.result):
        yield Violation("listed once", f"{where} lists a name twice", (listing,))
    for name in sorted(present - lives.keys()):
        yield Violation("nothing from nowhere", f"{where} has {name}, which nobody made", (listing,))
    for name, life in lives.items():
        if name in present:
            if any(add.called <= listing.returned for add in life.adds) and not _gone(life, listing, final):
                continue
            law = "removed is gone" if life.removals else "nothing from nowhere"
            yield Violation(law, f"{where} has {name}", (*life.adds, *life.removals, listing))
        elif _made(life, listing, final) and not any(removal.called < listing.returned for removal in life.removals):
            yield Violation("made is there", f"{where} does not have {name}", (*life.adds, listing))


def _made(life: _Life, listing: Operation, final: bool) -> bool:
    return any(_told(add, listing, final) for add in life.adds)


def _gone(life: _Life, listing: Operation, final: bool) -> bool:
    return any(_told(removal, listing, final) for removal in life.removals)


def _told(change: Operation, listing: Operation, final: bool) -> bool:
    """Whether the listing must show what this change did."""
    return (
        change.kind == OK
        and change.returned < (inf if final else listing.called)
        and (final or change.client == listing.client)
    )
