"""Notifies observers of applied operations.

While this node leads, its tables of sessions, open files and caches (leader/leader_state.py) must follow the state exactly. So
they are updated from the applied entries, in index order, inside `Applier.apply` and before any answer is sent. Updating them
from the results of proposals would miss changes, because a proposal may still be applied after its outcome was reported as
unknown. A follower has observers only while it serves as a proxy. An exception in an observer stops the replicator, because the
tables can no longer be trusted.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from operator import attrgetter
from typing import Final, Protocol

from keelfs.core.entry import Entry, Item, MirrorRecord, Op, Result, Run

#: Called with the item and the result of a successful operation.
Handler = Callable[[Item, Result], None]
Handlers = Mapping[type[Op], Handler]
#: Called with all items of an entry and their results, including failures.
EntryObserver = Callable[[Sequence[Item], Sequence[Result]], None]

_PARTS: Final = attrgetter("parts")


class Observer(Protocol):
    """Declares which operations it handles."""

    @property
    def handlers(self) -> Handlers: ...


class Observers:
    """The observers of one leadership.

    Each operation is passed to the observers in the given order, and then the whole entry to `each_entry`. On a mirror, they
    see the operations of the source's entries. The steps of a run are reported as separate operations, before the run itself.
    """

    def __init__(
        self,
        *observers: Observer,
        each_entry: Sequence[EntryObserver] = (),
        on_costly: Callable[[Sequence[Item], Mapping[int, float]], None] = lambda items, costs: None,
        on_written: Sequence[Callable[[Entry, Sequence[bytes]], None]] = (),
        on_damage: Callable[[int], None] = lambda index: None,
    ) -> None:
        """Register the observers, and these optional callbacks:

        - `on_costly` receives an entry's items, and the CPU seconds of each costly item by its position.
        - `on_written` receives an entry and its writes (core/chain.py), before the handlers run.
        - `on_damage` receives the index of an entry that reveals damage.
        """
        self.on_damage = on_damage
        self.on_written = on_written
        self.on_costly = on_costly
        # Called when a state image has been installed, which means that the observers have missed entries.
        self.on_replaced: Callable[[], None] = lambda: None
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
            items, results = _unwrap_source_items(items, results)
        if any(map(_PARTS, results)):
            items, results = _with_steps(items, results)
        handlers = self._handlers
        for item, result in zip(items, results, strict=True):
            if not result.errno:
                for handle in handlers.get(type(item.op), ()):
                    handle(item, result)
        for observe in self._each_entry:
            observe(items, results)


def _unwrap_source_items(items: Sequence[Item], results: Sequence[Result]) -> tuple[list[Item], list[Result]]:
    """Unwrap a mirror's entry into the source's items and their results."""
    source_items: list[Item] = []
    source_results: list[Result] = []
    for item, result in zip(items, results, strict=True):
        if isinstance(item.op, MirrorRecord) and result.parts:
            source_items += item.op.entry.items
            source_results += result.parts
    return source_items, source_results


def _with_steps(items: Sequence[Item], results: Sequence[Result]) -> tuple[list[Item], list[Result]]:
    """Return the items and results, with the steps of each newly applied run inserted before the run."""
    all_items: list[Item] = []
    all_results: list[Result] = []
    for item, result in zip(items, results, strict=True):
        if type(item.op) is Run and result.parts:
            session, seq, acked_seq, _, at_ns, identity, after, is_late, seen, *_ = item
            all_items += [
                Item(session, seq, acked_seq, step, at_ns, identity, after, is_late, seen, True) for step in item.op.steps
            ]
            all_results += result.parts
        all_items.append(item)
        all_results.append(result)
    return all_items, all_results
