"""How the tokens of one identity divide what the identity may have: first between their directories, then between their labels.

The Kubernetes driver labels a token with its node, so the label alone does not tell claims apart, and a claim must not gain by
being mounted on many nodes. A renewed token has the same owner. No rule here raises a limit of the identity.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from typing import Final, Generic, NamedTuple, TypeVar

from keelfs.base.shares import reserve_of
from keelfs.metaserver.access.caller import RemoteCaller

_T = TypeVar("_T")


class TokenOwner(NamedTuple):
    """A token within its identity. `place`: its volume and directory."""

    place: bytes = b""
    label: str = ""


CERTIFICATE: Final = TokenOwner()
#: The `place` of delegated sessions on a mount with a certificate. Each user counts like a token there, so that a user's
#: penalty spares the mount. On a mount with a token, all users count as that token: its bearer could invent users.
COMMANDS: Final = b"commands"


def owner_of(caller: RemoteCaller) -> TokenOwner:
    label, limit = caller.identity.partition("/")[2], (caller.token or caller).limit
    if limit is None and caller.delegation is not None:
        return TokenOwner(COMMANDS, str(min(caller.delegation.limit.users, default=0)))
    if limit is None or not label:
        return CERTIFICATE
    return TokenOwner(limit.volume.encode() + b"/" + limit.path, label)


def reserves(most: int) -> tuple[int, int]:
    """How much of an identity's limit one token leaves to the others, and how much all tokens of one directory do."""
    reserve = reserve_of(most)
    return reserve, (reserve + 1) // 2


def excess(items: Iterable[tuple[TokenOwner, _T]], size: Callable[[_T], int], limit: float) -> Iterator[tuple[list[_T], float]]:
    """Once the items together reach the limit: those of each token that has its fair part or more, and that part."""
    places: dict[bytes, dict[str, list[_T]]] = {}
    for (place, label), item in items:
        places.setdefault(place, {}).setdefault(label, []).append(item)
    sizes = [[(own, sum(map(size, own))) for own in labels.values()] for labels in places.values()]
    of_place = _fair_part([sum(used for _, used in tokens) for tokens in sizes], limit)
    for tokens in sizes:
        of_token = _fair_part([used for _, used in tokens], of_place)
        yield from ((own, of_token) for own, used in tokens if used >= of_token)


def _fair_part(sizes: list[int], limit: float) -> float:
    """The max-min fair part: what is left for each of the large ones when the small ones keep theirs. Infinite if all fit."""
    for at, size in enumerate(sorted(sizes)):
        if size >= (part := limit / (len(sizes) - at)):
            return part
        limit -= size
    return math.inf


def largest(items: Iterable[_T], size: Callable[[_T], int], limit: float) -> Iterator[_T]:
    """The largest items, until the others together are within the limit."""
    sizes = {one: size(one) for one in items}
    total = sum(sizes.values())
    for one in sorted(sizes, key=sizes.__getitem__, reverse=True):
        if total <= limit:
            return
        yield one
        total -= sizes[one]


class FairQueue(Generic[_T]):
    """An ordered set in which directories take turns, their tokens too, and each token's items keep their order."""

    def __init__(self) -> None:
        self._places: OrderedDict[bytes, OrderedDict[str, OrderedDict[_T, None]]] = OrderedDict()

    def __bool__(self) -> bool:
        return bool(self._places)

    def __iter__(self) -> Iterator[_T]:
        return (item for labels in self._places.values() for items in labels.values() for item in items)

    def has_other(self, owner: TokenOwner) -> bool:
        """Whether an item of another owner waits."""
        labels = self._places.get(owner.place, ())
        return len(self._places) > bool(labels) or len(labels) > (owner.label in labels)

    def add(self, owner: TokenOwner, item: _T) -> None:
        self._places.setdefault(owner.place, OrderedDict()).setdefault(owner.label, OrderedDict())[item] = None

    def discard(self, owner: TokenOwner, item: _T) -> None:
        """Remove an item if it is there. Either way, its owner has had a turn and goes to the end."""
        if (labels := self._places.get(owner.place)) is None:
            return
        self._places.move_to_end(owner.place)
        if (items := labels.get(owner.label)) is None:
            return
        labels.move_to_end(owner.label)
        items.pop(item, None)
        if not items:
            del labels[owner.label]
            if not labels:
                del self._places[owner.place]
