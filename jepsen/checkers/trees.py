"""Checks what mounts show of a directory that a single process changes sequentially.

    mkdir, create, put, unlink, rmdir, rename, write, append, truncate, mode, touch, mark, sync    value: see `after`
    look    value: paths; result: [every path that is there, {path: entry or null} for each path in value]

Changes must not be refused, because each is valid after its predecessors. A read (`look`) must show the state after one of the
changes, and reads must be monotonic. It must include every change that has returned (invariant L14). `put` creates, writes and
closes a file: once it completes, the file is whole or absent, but never empty.

The only exception is a change that is *at risk*: its leader has lost office before it had to log the change. If the mount then
dies, the change is lost with all later ones, unless a `sync` has followed. With `coherent`, mounts are expected to survive, but
the change arrives late if its mount is unreachable for longer than its lease (kept.py checks that none is lost). So checking of
a directory stops when a mount uses it while another mount, whose change is at risk and still unobserved, is unreachable.
"""

from __future__ import annotations

import bisect
import itertools
import stat
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from jepsen.checkers.verdict import Violation
from jepsen.history import FAIL, OK, Operation

LOOK: Final = "look"
SYNC: Final = "sync"
OLD_STATE: Final = "no mount shows an old state"
KEPT: Final = "what is left is a prefix, with all that has returned"
#: A call that waits for a lease to expire takes longer than this, since the last renewal was at most 1 s before the fault.
WAITED_S: Final = 3.5
#: A mount whose lease expires completes no call for longer than this.
SILENT_S: Final = 1.0
DIRECTORY: Final = stat.S_IFDIR | 0o755
FILE: Final = stat.S_IFREG | 0o644


class Entry(NamedTuple):
    """The expected state of a file or directory.

    `mtime` is None if it is unknown. `mark` is the value of an extended attribute. `text` has the contents as runs of equal
    bytes, such as ("a", 100).
    """

    mode: int
    mtime: int | None = None
    mark: str | None = None
    text: tuple[tuple[str, int], ...] = ()

    @property
    def size(self) -> int:
        return sum(count for _, count in self.text)

    @property
    def is_directory(self) -> bool:
        return stat.S_ISDIR(self.mode)

    def with_text(self, *runs: tuple[str, int]) -> Entry:
        joined: list[tuple[str, int]] = []
        for letter, count in runs:
            if joined and joined[-1][0] == letter:
                joined[-1] = letter, joined[-1][1] + count
            elif count:
                joined.append((letter, count))
        return self._replace(text=tuple(joined), mtime=None)


#: By path; "" is the directory itself.
Tree = dict[str, Entry]


def after(tree: Mapping[str, Entry], op: str, value: list[Any]) -> list[Tree]:
    """Return the states that the tree passes through during a change, ending with the final state."""
    path, rest = value[0], value[1:]
    old = tree.get(path, Entry(FILE))
    match op:
        case "mkdir":
            return [{**tree, path: Entry(DIRECTORY)}]
        case "create":
            return [{**tree, path: old}]
        case "unlink" | "rmdir":
            return [{name: entry for name, entry in tree.items() if name != path}]
        case "rename":
            return [_renamed(tree, path, rest[0])]
        case "write" | "put":
            return [{**tree, path: old.with_text()}, {**tree, path: old.with_text((rest[0], rest[1]))}]
        case "append":
            return [{**tree, path: old.with_text(*old.text, (rest[0], rest[1]))}]
        case "truncate":
            return [{**tree, path: old.with_text(*_truncated(old.text, rest[0]))}]
        case "mode":
            return [{**tree, path: old._replace(mode=stat.S_IFMT(old.mode) | rest[0])}]
        case "touch":
            return [{**tree, path: old._replace(mtime=rest[0])}]
        case "mark":
            return [{**tree, path: old._replace(mark=rest[0])}]
    return [dict(tree)]


def _renamed(tree: Mapping[str, Entry], old: str, new: str) -> Tree:
    """Return the tree after renaming `old` and its descendants to `new`, which replaces any entry of that name."""
    moved = {name: entry for name, entry in tree.items() if name == old or name.startswith(f"{old}/")}
    rest = {name: entry for name, entry in tree.items() if name not in moved and name != new}
    return rest | {f"{new}{name[len(old) :]}": entry for name, entry in moved.items()}


def _truncated(text: tuple[tuple[str, int], ...], size: int) -> Iterator[tuple[str, int]]:
    """Yield the runs of `text`, truncated or padded with zeros to `size` bytes."""
    for letter, count in text:
        yield letter, min(count, size)
        size -= min(count, size)
    yield "\0", size


def check(
    operations: Iterable[Operation], *, coherent: bool, is_at_risk: Callable[[Operation], bool] = lambda _: False
) -> list[Violation]:
    """Return the first violation in each directory. `operations` must be in invocation order."""
    by_key: dict[str, list[Operation]] = defaultdict(list)
    operations = list(operations)
    for operation in operations:
        if operation.kind != FAIL or _is_refused(operation):
            by_key[operation.key].append(operation)
    outages = _Outages(operations, is_at_risk)
    violations: list[Violation] = []
    for key, history in by_key.items():
        if coherent:
            violations += _check_directory(key, outages.checkable_prefix(history), OLD_STATE, lambda _: False)
        else:
            violations += _check_directory(key, history, KEPT, is_at_risk)
    return violations


def _is_refused(operation: Operation) -> bool:
    """Return whether a valid change was refused, which implies a wrong directory state. judge.py checks other errors."""
    return operation.kind == FAIL and operation.op != LOOK and not str(operation.result).startswith("error")


class _Outages:
    """Infers from a history when a mount was unreachable for longer than its lease."""

    def __init__(self, operations: list[Operation], is_at_risk: Callable[[Operation], bool]) -> None:
        self._is_at_risk = is_at_risk
        self._waits = [
            operation
            for operation in operations
            if operation.is_determinate and operation.returned - operation.called > WAITED_S
        ]
        self._success_times: dict[int, list[float]] = defaultdict(list)  # by mount, ascending
        for returned, client in sorted(
            (operation.returned, operation.client) for operation in operations if operation.kind == OK
        ):
            self._success_times[client].append(returned)

    def checkable_prefix(self, history: list[Operation]) -> Iterator[Operation]:
        """Yield one directory's operations, stopping before the first that may miss an unreachable mount's changes."""
        unseen: dict[int, float] = {}  # by mount: when its last change at risk completed, unless another mount has read since
        for operation in history:
            others = {client: since for client, since in unseen.items() if client != operation.client}
            if any(self._was_away(client, since, operation.returned) for client, since in others.items()):
                return
            yield operation
            if operation.op == LOOK:
                unseen = {client: since for client, since in unseen.items() if client not in others}
            elif operation.kind == OK and self._is_at_risk(operation):
                unseen[operation.client] = operation.returned

    def _was_away(self, client: int, since: float, until: float) -> bool:
        """Return whether the mount was silent in this interval while some call waited for a lease."""
        success_times = self._success_times[client]
        times = [since, *success_times[bisect.bisect(success_times, since) : bisect.bisect(success_times, until)], until]
        silences = [(start, end) for start, end in itertools.pairwise(times) if end - start > SILENT_S]
        return any(wait.called < end and start < wait.returned for start, end in silences for wait in self._waits)


def _check_directory(
    key: str, history: Iterable[Operation], law: str, may_be_lost: Callable[[Operation], bool]
) -> Iterator[Violation]:
    """Yield the first violation in one directory's history, if there is one."""
    states: list[Tree] = [{}]
    # A read may show any state from this index on.
    oldest = 0
    last: Operation | None = None
    for operation in history:
        if operation.kind == FAIL:
            yield Violation("no valid change is refused", f"{key}: {operation.result}", tuple(filter(None, (last, operation))))
            return
        if operation.op != LOOK:
            steps = after(states[-1], operation.op, operation.value)
            states += steps[-1:] if operation.op == "put" and operation.kind == OK else steps
            last = operation
            if operation.kind == OK and (operation.op == SYNC or not may_be_lost(operation)):
                oldest = len(states) - 1
        if operation.op != LOOK or operation.kind != OK:
            continue
        differences = [difference(state, *operation.result) for state in states[oldest:]]
        if "" not in differences:
            yield Violation(law, f"{key}: {differences[-1]}", tuple(filter(None, (last, operation))))
            return
        oldest += differences.index("")


def difference(tree: Tree, names: list[str], entries: dict[str, list[Any] | None]) -> str:
    """Describe the first difference between a read's result and `tree`, or return "" if they match."""
    if sorted(tree) != sorted(names):
        return f"{sorted(names)} are there, and not {sorted(tree)}"
    for path, raw in entries.items():
        expected = tree.get(path)
        if raw is None or expected is None:
            if raw is not None or expected is not None:
                return f"{path!r} is {raw}, and not {expected}"
            continue
        mode, mtime, mark, text = raw
        actual = Entry(mode, mtime, mark, tuple((letter, count) for letter, count in text))
        if actual._replace(mtime=actual.mtime if expected.mtime is not None else None) != expected:
            return f"{path!r} is {actual}, and not {expected}"
    return ""
