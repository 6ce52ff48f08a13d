"""The set checker: names are added to a directory and removed from it. Each name is added only once.

    add, remove    key: the directory, value: the name
    list           result: all names; value: `final` for a final read, on which all mounts must agree

A name whose add was acknowledged is present until its removal is invoked. A name whose removal was acknowledged never
reappears. No name appears without an add, and none is removed twice. Every listing must reflect the changes of its own mount.
Other mounts' changes may appear a little later, so only the final reads must reflect them.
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
class _Element:
    """The operations on one name that may have taken effect."""

    adds: list[Operation] = field(default_factory=list)
    removals: list[Operation] = field(default_factory=list)


def check(operations: Iterable[Operation]) -> list[Violation]:
    elements: dict[str, dict[str, _Element]] = defaultdict(lambda: defaultdict(_Element))
    listings = []
    for operation in operations:
        if operation.kind == FAIL:
            continue
        if operation.op == "list":
            listings.append(operation)
        else:
            element = elements[operation.key][operation.value]
            (element.adds if operation.op == "add" else element.removals).append(operation)
    violations = [*_removed_twice(elements)]
    for listing in listings:
        if listing.kind == OK:
            violations += _check_listing(listing, elements[listing.key])
    return violations


def _removed_twice(elements: dict[str, dict[str, _Element]]) -> Iterator[Violation]:
    for key, names in elements.items():
        for name, element in names.items():
            acknowledged = [removal for removal in element.removals if removal.kind == OK]
            if len(acknowledged) > 1:
                yield Violation(
                    "removed once", f"{key}/{name} was removed {len(acknowledged)} times", (*element.adds, *acknowledged)
                )


def _check_listing(listing: Operation, elements: dict[str, _Element]) -> Iterator[Violation]:
    present = set(listing.result)
    where = f"{listing.key} on mount {listing.client}"
    final = listing.value == FINAL
    if len(present) != len(listing.result):
        yield Violation("listed once", f"{where} lists a name twice", (listing,))
    for name in sorted(present - elements.keys()):
        yield Violation("nothing from nowhere", f"{where} has {name}, which was never added", (listing,))
    for name, element in elements.items():
        if name in present:
            if any(add.called <= listing.returned for add in element.adds) and not _must_reflect_removal(
                element, listing, final
            ):
                continue
            law = "removed is gone" if element.removals else "nothing from nowhere"
            yield Violation(law, f"{where} has {name}", (*element.adds, *element.removals, listing))
        elif _must_reflect_add(element, listing, final) and not any(
            removal.called < listing.returned for removal in element.removals
        ):
            yield Violation("made is there", f"{where} does not have {name}", (*element.adds, listing))


def _must_reflect_add(element: _Element, listing: Operation, final: bool) -> bool:
    return any(_must_reflect(add, listing, final) for add in element.adds)


def _must_reflect_removal(element: _Element, listing: Operation, final: bool) -> bool:
    return any(_must_reflect(removal, listing, final) for removal in element.removals)


def _must_reflect(change: Operation, listing: Operation, final: bool) -> bool:
    """Return whether the listing must reflect this change."""
    return (
        change.kind == OK
        and change.returned < (inf if final else listing.called)
        and (final or change.client == listing.client)
    )
