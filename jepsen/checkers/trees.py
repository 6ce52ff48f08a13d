"""A directory that one program changes, one call after the other, and what other mounts show of it.

    mkdir, create, put, unlink, rmdir, rename, write, append, truncate, mode, touch, mark, sync    value: see `after`
    look    value: paths; result: [every path that is there, {path: entry or null} for each path in value]

Laws: no change is refused, because each is valid after those before it. A look shows a state that the directory had after one
of the changes, and none that is older than an earlier look has shown. With `coherent`, it shows the state after the last
change; otherwise, everything up to the last `sync` is there. `put` creates, writes and closes a file: if it has returned, the
file is whole or absent, and never empty.

One exception cannot be avoided: the unsynced changes of an exclusive holder arrive late if it is unreachable for
longer than a lease (kept.py checks that none is lost). So with `coherent`, a directory is no longer judged once a mount uses
it while the author of changes that nobody else has seen is away. A mount that only reads is never excused.
"""

from __future__ import annotations

import bisect
import itertools
import stat
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from jepsen.checkers.verdict import Violation
from jepsen.history import FAIL, OK, Operation

LOOK: Final = "look"
SYNC: Final = "sync"
#: A call that waits for the end of a lease takes longer than this: the lease was last renewed up to a second before the fault.
WAITED_S: Final = 3.5
#: A mount whose lease ends has answered no call for longer than this.
SILENT_S: Final = 1.0
DIRECTORY: Final = stat.S_IFDIR | 0o755
FILE: Final = stat.S_IFREG | 0o644


class Entry(NamedTuple):
    """`mtime`: None when it is not known. `mark`: an extended attribute. `text`: runs of equal bytes, as ("a", 100)."""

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
    """The states that a change goes through, the last one when it is done."""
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
            return [{**tree, path: old.with_text(*_cut(old.text, rest[0]))}]
        case "mode":
            return [{**tree, path: old._replace(mode=stat.S_IFMT(old.mode) | rest[0])}]
        case "touch":
            return [{**tree, path: old._replace(mtime=rest[0])}]
        case "mark":
            return [{**tree, path: old._replace(mark=rest[0])}]
    return [dict(tree)]


def _renamed(tree: Mapping[str, Entry], old: str, new: str) -> Tree:
    """With everything below it. What had the new name is gone."""
    moved = {name: entry for name, entry in tree.items() if name == old or name.startswith(f"{old}/")}
    rest = {name: entry for name, entry in tree.items() if name not in moved and name != new}
    return rest | {f"{new}{name[len(old) :]}": entry for name, entry in moved.items()}


def _cut(text: tuple[tuple[str, int], ...], size: int) -> Iterator[tuple[str, int]]:
    """The first bytes; zeros follow where there are fewer."""
    for letter, count in text:
        yield letter, min(count, size)
        size -= min(count, size)
    yield "\0", size


def check(operations: Iterable[Operation], *, coherent: bool) -> list[Violation]:
    """`operations` by the time of their call."""
    by_key: dict[str, list[Operation]] = defaultdict(list)
    operations = list(operations)
    for operation in operations:
        if operation.kind != FAIL or _is_refused(operation):
            by_key[operation.key].append(operation)
    outages = _Outages(operations)
    return [
        violation
        for key, history in by_key.items()
        for violation in _judge(key, outages.judged(history) if coherent else history, coherent)
    ]


def _is_refused(operation: Operation) -> bool:
    """Whether a valid change was refused, as if the directory had another state. Other errors are judged elsewhere."""
    return operation.kind == FAIL and operation.op != LOOK and not str(operation.result).startswith("error")


class _Outages:
    """Infers from a whole history when a mount was unreachable for a lease."""

    def __init__(self, operations: list[Operation]) -> None:
        self._waits = [one for one in operations if one.known and one.returned - one.called > WAITED_S]
        self._answers: dict[int, list[float]] = defaultdict(list)  # by mount: when calls succeeded, ascending
        for returned, client in sorted((one.returned, one.client) for one in operations if one.kind == OK):
            self._answers[client].append(returned)

    def judged(self, history: list[Operation]) -> Iterator[Operation]:
        """The operations in one directory, up to the first that may miss the changes of a mount that is away."""
        unseen: dict[int, float] = {}  # by mount: when its last change returned, unless another mount has looked since
        for operation in history:
            others = {client: since for client, since in unseen.items() if client != operation.client}
            if any(self._was_away(client, since, operation.returned) for client, since in others.items()):
                return
            yield operation
            if operation.op == LOOK:
                unseen = {client: since for client, since in unseen.items() if client not in others}
            elif operation.kind == OK:
                unseen[operation.client] = operation.returned

    def _was_away(self, client: int, since: float, until: float) -> bool:
        """Whether the mount fell silent in that time, while some call waited for a lease."""
        answers = self._answers[client]
        times = [since, *answers[bisect.bisect(answers, since) : bisect.bisect(answers, until)], until]
        silences = [(start, end) for start, end in itertools.pairwise(times) if end - start > SILENT_S]
        return any(one.called < end and start < one.returned for start, end in silences for one in self._waits)


def _judge(key: str, history: Iterable[Operation], coherent: bool) -> Iterator[Violation]:
    """The first violation. `states[oldest:]`: those that a look may show."""
    states: list[Tree] = [{}]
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
            if operation.kind == OK and (coherent or operation.op == SYNC):
                oldest = len(states) - 1
        if operation.op != LOOK or operation.kind != OK:
            continue
        wrong = [difference(state, *operation.result) for state in states[oldest:]]
        if "" not in wrong:
            law = "no mount shows an old state" if coherent else "what is left is a prefix, with all that was synced"
            yield Violation(law, f"{key}: {wrong[-1]}", tuple(filter(None, (last, operation))))
            return
        oldest += wrong.index("")


def difference(tree: Tree, names: list[str], found: dict[str, list[Any] | None]) -> str:
    """What a look shows that is not in this state."""
    if sorted(tree) != sorted(names):
        return f"{sorted(names)} are there, and not {sorted(tree)}"
    for path, raw in found.items():
        expected = tree.get(path)
        if raw is None or expected is None:
            if raw is not None or expected is not None:
                return f"{path!r} is {raw}, and not {expected}"
            continue
        mode, mtime, mark, text = raw
        shown = Entry(mode, mtime, mark, tuple((letter, count) for letter, count in text))
        if shown._replace(mtime=shown.mtime if expected.mtime is not None else None) != expected:
            return f"{path!r} is {shown}, and not {expected}"
    return ""
