"""Applies one log entry, and measures the CPU time of its operations. A costly entry takes several steps of the event loop.

Readers must never see a partly applied entry. So at the first pause, the entry's writes move from the store to a buffer, which
also takes its later writes. The last step copies the buffer to the store. The state and its digest do not depend on where a
node has paused.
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
    """An entry's WriteTxn, which forwards first to the store and later to the buffer.

    It holds the target's bound methods, because wrapper methods would slow down every access.
    """

    __slots__ = ("delete", "get", "put", "scan")

    def switch(self, txn: WriteTxn) -> None:
        self.get, self.scan, self.put, self.delete = txn.get, txn.scan, txn.put, txn.delete


class Application:
    """Applies one entry. Call `advance` until it returns True.

    `costs` has the CPU seconds of the last step's costly operations, by their position in the entry.
    """

    def __init__(self, store: LayeredStore, apply: Steps, entry: Entry, *, may_pause: bool) -> None:
        self.entry: Final = entry
        self.results: list[Result] = []
        self.costs: dict[int, float] = {}
        self._store = store
        self._apply = apply
        self._may_pause = may_pause
        self._target = _Target()
        self._target.switch(store)
        self._buffer: RecordingBuffer | None = None
        self._steps: Iterator[Result | None] | None = None

    def advance(self) -> bool:
        """Run one step, and return whether the entry is now fully applied to the store. Exceptions of the core propagate."""
        last_s = self._began_s = perf_counter()
        cpu_s = self._began_cpu_s = WATCHDOG.cpu_s()
        results, costs = self.results, self.costs
        spent_s = largest_s = 0.0
        costs.clear()
        if self._steps is None:
            self._steps = iter(self._apply(self._target, self.entry))
        for result in self._steps:
            if result is None:
                if self._may_pause and perf_counter() - self._began_s > STEP_S and self._maybe_pause_while_saving():
                    return False
                continue
            results.append(result)
            now_s = perf_counter()
            took_s = now_s - last_s
            last_s = now_s
            if took_s > ORDINARY_S:
                before_s, cpu_s = cpu_s, WATCHDOG.cpu_s()
                costs[len(results) - 1] = cost_s = min(took_s, cpu_s - before_s)
                spent_s, largest_s = spent_s + cost_s, max(largest_s, cost_s)
                if self._may_pause and self._maybe_pause(spent_s, largest_s):
                    return False
        if self._buffer is not None:
            self._buffer.replay()
        return True

    def _maybe_pause(self, spent_s: float, largest_s: float) -> bool:
        """Decide whether to pause, and if so move the writes to a buffer.

        Moving them takes time too, so a single costly operation does not cause the first pause.
        """
        if self._buffer is not None:
            return spent_s > STEP_S
        if spent_s - largest_s <= STEP_S or len(self.results) >= len(self.entry.items):
            return False
        self._move_to_buffer()
        return True

    def _maybe_pause_while_saving(self) -> bool:
        """Decide whether to pause while keys are being saved for snapshots, and if so record the cost and buffer the writes."""
        if (spent_s := WATCHDOG.cpu_s() - self._began_cpu_s) <= STEP_S:
            return False
        if len(self.results) < len(self.entry.items):
            self.costs[len(self.results)] = spent_s - sum(self.costs.values())
        else:  # all operations are done, and the keys being saved are their shared accounts
            self.distribute_shared_cost()
        if self._buffer is None:
            self._move_to_buffer()
        return True

    def _move_to_buffer(self) -> None:
        self._buffer = RecordingBuffer(self._store)
        write_all(self._buffer, self._store.take_back())
        self._target.switch(self._buffer)

    def distribute_shared_cost(self) -> None:
        """If this step was long, divide its unattributed CPU time evenly among the operations.

        That time was spent on accounts, snapshots, the changelog and observers.
        """
        count, costs = len(self.entry.items), self.costs
        if count and perf_counter() - self._began_s > ORDINARY_S * count + STEP_S / 4:
            rest_s = (WATCHDOG.cpu_s() - self._began_cpu_s - sum(costs.values())) / count
            if count > 1:
                # Cap each operation's part, so that no client is refused for a stall that another client caused. The cap is
                # still high enough to trigger pacing (limits/throttle.py).
                rest_s = min(rest_s, STEP_S)
            if rest_s > ORDINARY_S:
                costs.update({position: costs.get(position, 0.0) + rest_s for position in range(count)})
