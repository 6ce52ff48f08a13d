"""Who is notified of applied operations.

While this node leads, its tables of sessions, open files and caches (leader/leader_state.py) must follow the state exactly. So
they are updated from the applied entries, in index order, inside `Applier.apply` and before any answer is sent. Proposals would
not be sufficient: one whose outcome was reported as unknown may still be applied. A follower has observers only as a
proxy. An exception in an observer stops the replicator like one in `apply`: the tables can no longer be trusted.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from operator import attrgetter
from typing import Final, Protocol

from keelfs.core.entry import Entry, Item, MirrorRecord, Op, Result, Run

#: Gets a successful operation, with its sender, and its result.
Handler = Callable[[Item, Result], None]
Handlers = Mapping[type[Op], Handler]
#: Gets the operations of an entry and their results, whatever they are.
EntryObserver = Callable[[Sequence[Item], Sequence[Result]], None]

_PARTS: Final = attrgetter("parts")


class Observer(Protocol):
    """Declares which operations it handles."""

    @property
    def handlers(self) -> Handlers: ...


class Observers:
    """The observers of one leadership. They handle each operation in the given order; `each_entry` follows. At a mirror, the
    operations are those of the source's entries. The steps of a run come as operations of their own, before the run."""

    def __init__(
        self,
        *observers: Observer,
        each_entry: Sequence[EntryObserver] = (),
        on_costly: Callable[[Sequence[Item], Mapping[int, float]], None] = lambda items, costs: None,
        on_written: Sequence[Callable[[Entry, Sequence[bytes]], None]] = (),
        on_damage: Callable[[int], None] = lambda index: None,
    ) -> None:
        """`on_costly` gets an entry's items, and the CPU seconds of the costly ones by position. `on_written` gets an entry
        and its writes (core/chain.py), before the handlers run. `on_damage` gets the index of an entry that shows damage."""
        self.on_damage = on_damage
        self.on_written = on_written
        self.on_costly = on_costly
        self.on_replaced: Callable[[], None] = lambda: None  # a state image was installed, so they have missed entries
        self._handlers: dict[type[Op], tuple[Handler, ...]] = {}
        self._each_entry = each_entry
        for observer in observers:
            self.add(observer)

    def add(self, observer: Observer) -> None:
        """Append an observer."""
        for kind, handler in observer.handlers.items():
            self._handlers[kind] = (*self._handlers.get(kind, ()), handler)

    def notify(self, items: Sequence[Item], results: Sequence[Result]) -> None:
        """Call the handlers for an applied entry."""
        if items and type(items[0].op) is MirrorRecord:
            items, results = _of_source(items, results)
        if any(map(_PARTS, results)):
            items, results = _with_steps(items, results)
        handlers = self._handlers
        for item, result in zip(items, results, strict=True):
            if not result.errno:
                for handle in handlers.get(type(item.op), ()):
                    handle(item, result)
        for observe in self._each_entry:
            observe(items, results)


def _of_source(items: Sequence[Item], results: Sequence[Result]) -> tuple[list[Item], list[Result]]:
    """The operations of the source's entries that a mirror's entry contains, and their results."""
    told: list[Item] = []
    gave: list[Result] = []
    for item, result in zip(items, results, strict=True):
        if isinstance(item.op, MirrorRecord) and result.parts:
            told += item.op.entry.items
            gave += result.parts
    return told, gave


def _with_steps(items: Sequence[Item], results: Sequence[Result]) -> tuple[list[Item], list[Result]]:
    """The items and results, with the steps of each run that has just taken effect in front of it."""
    told: list[Item] = []
    gave: list[Result] = []
    for item, result in zip(items, results, strict=True):
        if type(item.op) is Run and result.parts:
            session, seq, acked_seq, _, at_ns, identity, after, is_late, seen, _, _ = item
            told += [Item(session, seq, acked_seq, step, at_ns, identity, after, is_late, seen, True) for step in item.op.steps]
            gave += result.parts
        told.append(item)
        gave.append(result)
    return told, gave
