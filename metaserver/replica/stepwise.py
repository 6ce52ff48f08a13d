"""Applies one entry, in several steps of the event loop if its operations turn out to be costly, and measures them.

Nobody may see half an entry. So at the first pause its writes move from the store to a buffer, and the entry goes on there. The
buffer reaches the store in the last step. The state and its digest do not depend on where a node has paused.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from time import perf_counter
from typing import Final

from keelfs.core.entry import Entry, Result
from keelfs.core.txn import WriteTxn
from keelfs.core.write_buffer import RecordingBuffer, write_all
from keelfs.metaserver.limits.throttle import ORDINARY_S
from keelfs.metaserver.limits.watchdog import WATCHDOG
from keelfs.metaserver.store.layered import LayeredStore

Steps = Callable[[WriteTxn, Entry], Iterable[Result | None]]

STEP_S: Final = 0.02


class _Target:
    """The WriteTxn of an entry: the store, and later the buffer. It has no methods, which would slow every access."""

    __slots__ = ("delete", "get", "put", "scan")

    def switch(self, txn: WriteTxn) -> None:
        self.get, self.scan, self.put, self.delete = txn.get, txn.scan, txn.put, txn.delete


class Application:
    """Applies one entry: call `advance` until True. `costs`: CPU seconds of the last step's costly operations, by position."""

    def __init__(self, store: LayeredStore, apply: Steps, entry: Entry, *, may_pause: bool) -> None:
        self.entry: Final = entry
        self.results: list[Result] = []
        self.costs: dict[int, float] = {}
        self._store, self._apply, self._may_pause, self._target = store, apply, may_pause, _Target()
        self._target.switch(store)
        self._buffer: RecordingBuffer | None = None
        self._steps: Iterator[Result | None] | None = None

    def advance(self) -> bool:
        """One step. Returns whether the store has the whole entry. Raises what the core raises."""
        last_s = self._began_s = perf_counter()
        cpu_s = self._began_cpu_s = WATCHDOG.cpu_s()
        results, costs, spent_s, largest_s = self.results, self.costs, 0.0, 0.0
        costs.clear()
        if self._steps is None:
            self._steps = iter(self._apply(self._target, self.entry))
        for result in self._steps:
            if result is None:
                if self._may_pause and perf_counter() - self._began_s > STEP_S and self._pauses_saving():
                    return False
                continue
            results.append(result)
            took_s = (now_s := perf_counter()) - last_s
            last_s = now_s
            if took_s > ORDINARY_S:
                before_s, cpu_s = cpu_s, WATCHDOG.cpu_s()
                costs[len(results) - 1] = cost_s = min(took_s, cpu_s - before_s)
                spent_s, largest_s = spent_s + cost_s, max(largest_s, cost_s)
                if self._may_pause and self._pauses(spent_s, largest_s):
                    return False
        if self._buffer is not None:
            self._buffer.replay()
        return True

    def _pauses(self, spent_s: float, largest_s: float) -> bool:
        """Decide whether to pause, and if so buffer the writes. That takes time, so one costly operation is not enough."""
        if self._buffer is not None:
            return spent_s > STEP_S
        if spent_s - largest_s <= STEP_S or len(self.results) >= len(self.entry.items):
            return False
        self._move_to_buffer()
        return True

    def _pauses_saving(self) -> bool:
        """Whether to pause while keys are saved for snapshots."""
        if (spent_s := WATCHDOG.cpu_s() - self._began_cpu_s) <= STEP_S:
            return False
        if len(self.results) < len(self.entry.items):
            self.costs[len(self.results)] = spent_s - sum(self.costs.values())
        else:  # these are the accounts of all operations
            self.add_rest()
        if self._buffer is None:
            self._move_to_buffer()
        return True

    def _move_to_buffer(self) -> None:
        self._buffer = RecordingBuffer(self._store)
        write_all(self._buffer, self._store.take_back())
        self._target.switch(self._buffer)

    def add_rest(self) -> None:
        """Divide the rest of this step between all operations, if it was long: accounts, snapshots, changelog and observers."""
        count, costs = len(self.entry.items), self.costs
        if count and perf_counter() - self._began_s > ORDINARY_S * count + STEP_S / 4:
            rest_s = (WATCHDOG.cpu_s() - self._began_cpu_s - sum(costs.values())) / count
            if count > 1:
                rest_s = min(rest_s, STEP_S)  # enough for pacing; nobody may be refused for what another has caused
            if rest_s > ORDINARY_S:
                costs.update({at: costs.get(at, 0.0) + rest_s for at in range(count)})
