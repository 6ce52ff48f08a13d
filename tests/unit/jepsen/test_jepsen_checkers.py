"""Every checker accepts the histories of correct objects, and detects each kind of violation that is injected into them."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jepsen.checkers import accounts, elements, exclusion, sequence, stream, unique, versions
from jepsen.checkers.verdict import Violation
from jepsen.history import OK, Operation
from tests.unit.jepsen.correct_object import Refused, Run

SEEDS = st.integers(0, 2**32)
MANY = settings(max_examples=20)


def ok_operation(op: str, key: str, result: Any, value: Any = None, at: float = 1e6, client: int = 0) -> Operation:
    """Return a successful operation, which by default starts after all others have finished."""
    return Operation(client, 900, op, key, value, result, OK, at, at + 1)


def pick(history: list[Operation], seed: int, predicate: Callable[[Operation], bool]) -> Operation:
    return random.Random(seed).choice([operation for operation in history if operation.kind == OK and predicate(operation)])


def laws(violations: list[Violation]) -> set[str]:
    return {violation.law for violation in violations}


# --- sets


class Directory:
    """A set of names, each of which is added once and may be removed later."""

    def __init__(self) -> None:
        self.names: set[str] = set()
        self.count = 0

    def choose(self, rng: random.Random, process: int) -> tuple[str, str, Any]:
        if rng.random() < 0.1:
            return "list", "d", None
        if self.names and rng.random() < 0.4:
            return "remove", "d", rng.choice(sorted(self.names))
        self.count += 1
        return "add", "d", f"n{self.count}"

    def apply(self, operation: Operation) -> Any:
        if operation.op == "list":
            return sorted(self.names)
        if (operation.value in self.names) is (operation.op == "add"):
            raise Refused("ENOENT or EEXIST")
        self.names ^= {operation.value}
        return None


def directory_history(seed: int) -> tuple[list[Operation], list[str]]:
    directory = Directory()
    return Run(seed).history(300, directory.choose, directory.apply), sorted(directory.names)


@pytest.mark.full
@MANY
@given(SEEDS)
def test_the_set_checker_detects_lost_revived_unknown_and_duplicate_names(seed: int) -> None:
    history, names = directory_history(seed)
    last = ok_operation("list", "d", names, elements.FINAL)
    assert elements.check([*history, last]) == []
    removed = {operation.value for operation in history if operation.op == "remove"}
    live_name = pick(history, seed, lambda operation: operation.op == "add" and operation.value not in removed).value
    removed_name = pick(history, seed, lambda operation: operation.op == "remove").value

    def with_names(changed: list[str]) -> set[str]:
        return laws(elements.check([*history, replace(last, result=changed)]))

    assert with_names([name for name in names if name != live_name]) == {"made is there"}
    assert with_names([*names, removed_name]) == {"removed is gone"}
    assert with_names([*names, "stranger"]) == {"nothing from nowhere"}
    assert with_names([*names, names[0]]) == {"listed once"}
    again = ok_operation("remove", "d", None, removed_name, at=5e5)
    assert "removed once" in laws(elements.check([*history, again, last]))


# --- files that are replaced


class Files:
    """One file for each process, which that process writes and all processes read."""

    def __init__(self) -> None:
        self.stored: dict[str, int] = {}
        self.last_requested: dict[str, int] = {}

    def choose(self, rng: random.Random, process: int) -> tuple[str, str, Any]:
        if rng.random() < 0.6:
            return "read", f"f{rng.randrange(4)}", None
        key = f"f{process}"
        self.last_requested[key] = self.last_requested.get(key, 0) + 1
        return "write", key, self.last_requested[key]

    def apply(self, operation: Operation) -> Any:
        if operation.op == "read":
            return self.stored.get(operation.key, 0)
        self.stored[operation.key] = operation.value
        return None


@MANY
@given(SEEDS)
def test_the_version_checker_detects_stale_torn_and_unwritten_versions(seed: int) -> None:
    files = Files()
    # A writer that timed out never writes the same file again, because its lost write may still take effect.
    history = Run(seed, lost=0.01).history(300, files.choose, files.apply)
    assert versions.check(history) == []
    write = pick(history, seed, lambda operation: operation.op == "write" and operation.value > 1)
    acknowledged = max(
        operation.value
        for operation in history
        if operation.op == "write" and operation.key == write.key and operation.kind == OK
    )
    for client in (0, 1):
        # A write that timed out may have taken effect after the last acknowledged one.
        last = ok_operation("read", write.key, files.stored[write.key], versions.FINAL, client=client)
        assert versions.check([*history, last]) == []
        assert versions.check([*history, replace(last, result=acknowledged - 1)])
        assert laws(versions.check([*history, replace(last, result=versions.TORN)])) == {"replaced as a whole"}
        assert laws(versions.check([*history, replace(last, result=10**6)])) == {"nothing from nowhere"}
    own = ok_operation("read", write.key, write.value - 1, client=write.client)
    assert laws(versions.check([*history, own])) == {"a mount never goes back"}
    assert versions.check(history, strong=(0, 1)) == []


def test_the_version_checker_forbids_stale_reads_only_on_strong_mounts() -> None:
    """A mount with weaker guarantees may lag behind, as long as it never goes back."""
    writes = [ok_operation("write", "f", None, version, at=10.0 * version) for version in (1, 2)]
    behind = ok_operation("read", "f", 1, at=30, client=1)
    meanwhile = ok_operation("read", "f", 1, at=20.5, client=1)
    assert versions.check([*writes, behind]) == []
    assert laws(versions.check([*writes, behind], strong=(1,))) == {"acknowledged is kept"}
    assert versions.check([writes[0], writes[1], meanwhile], strong=(1,)) == []


# --- locks


def lock_history(seed: int, count: int = 40) -> list[Operation]:
    """Return a history of successive lock holders, some of which never unlock."""
    rng, now, history = random.Random(seed), 0.0, []
    for token in range(1, count):
        client, process = token % 2, token
        acquired = now + rng.random()
        history.append(Operation(client, process, "lock", "l", None, token, OK, max(0.0, now - rng.random()), acquired))
        now = acquired + rng.random()
        if rng.random() < 0.9:
            history.append(Operation(client, process, "unlock", "l", None, None, OK, now, now + rng.random()))
    return history


@MANY
@given(SEEDS)
def test_the_lock_checker_detects_two_holders_and_non_increasing_tokens(seed: int) -> None:
    history = lock_history(seed)
    assert exclusion.check(history) == []
    unlock = pick(history, seed, lambda operation: operation.op == "unlock")
    lock = next(operation for operation in history if operation.op == "lock" and operation.process == unlock.process)
    middle = (lock.returned + unlock.called) / 2
    intruder = Operation(0, 999, "lock", "l", None, 10**6, OK, lock.called, middle)
    assert "one holder" in laws(exclusion.check([*history, intruder]))
    same = [replace(operation, result=1) if operation is lock else operation for operation in history]
    assert ("tokens grow" in laws(exclusion.check(same))) is (lock.result != 1 or len(history) < 2)


# --- banks


@MANY
@given(SEEDS)
def test_the_account_checker_detects_exceeded_limits_and_wrong_totals(seed: int) -> None:
    rng = random.Random(seed)
    limits = {"a": 6, "b": 6}
    balance = {"a": 5, "b": 5}
    history = []
    for at in range(100):
        source, target = rng.sample(("a", "b"), 2)
        if balance[source] and balance[target] < limits[target]:
            balance[source] -= 1
            balance[target] += 1
        key = rng.choice(("a", "b", "bank"))
        history.append(ok_operation("balance", key, sum(balance.values()) if key == "bank" else balance[key], at=at))
    end = [ok_operation("balance", key, balance[key], at=200) for key in balance]
    end += [ok_operation("count", key, balance[key], at=201, client=client) for key in balance for client in (0, 1)]

    def check(operations: list[Operation]) -> set[str]:
        return laws(accounts.check(operations, "bank", 10, limits))

    assert check([*history, *end]) == set()
    assert check([*history, ok_operation("balance", "a", 7), *end]) >= {"limits hold"}
    assert check([*history, ok_operation("balance", "bank", 9, at=150), *end]) == {"the sum is constant"}
    assert check([*history, *end[:-1], replace(end[-1], result=99)]) == {"balances are true", "the sum is constant"}


# --- sequences, and streams of them


class Log:
    def __init__(self) -> None:
        self.lines: list[str] = []
        self.count = 0

    def choose(self, rng: random.Random, process: int) -> tuple[str, str, Any]:
        self.count += 1
        return "append", "log", f"x{self.count}"

    def apply(self, operation: Operation) -> None:
        self.lines.append(operation.value)


@MANY
@given(SEEDS)
def test_the_sequence_checker_detects_lost_duplicate_and_reordered_appends(seed: int) -> None:
    log = Log()
    history = Run(seed).history(200, log.choose, log.apply)
    lines = log.lines
    acknowledged = {operation.value for operation in history if operation.kind == OK}
    place = random.Random(seed).choice([number for number, line in enumerate(lines[50:150], 50) if line in acknowledged])

    def check(changed: list[str]) -> set[str]:
        return laws(sequence.check([*history, ok_operation("read", "log", changed)]))

    assert check(lines) == set()
    assert check([*lines[:place], *lines[place + 1 :]]) == {"acknowledged is kept"}
    assert check([*lines, lines[place]]) >= {"exactly once"}
    assert check([*lines, "torn"]) == {"nothing from nowhere"}
    assert check([lines[place], *lines[:place], *lines[place + 1 :]]) == {"order"}


@MANY
@given(SEEDS)
def test_the_stream_checker_detects_gaps_duplicates_and_reordering(seed: int) -> None:
    log = Log()
    history = Run(seed).history(200, log.choose, log.apply)
    whole = [[[index, 0], line] for index, line in enumerate(log.lines)]
    rng, at, pieces = random.Random(seed), 0, []
    while at < len(whole) - 10:
        size = rng.randint(1, 20)
        pieces.append(ok_operation("follow", "log", whole[at : at + size], at=1e5 + at))
        at += size
    last = ok_operation("read", "log", whole)
    assert stream.check([*history, *pieces, last]) == []
    victim = rng.randrange(len(pieces) - 1)
    for wrong in (pieces[victim].result[1:], [*pieces[victim].result, pieces[victim].result[-1]]):
        changed = [*pieces[:victim], replace(pieces[victim], result=wrong), *pieces[victim + 1 :]]
        assert laws(stream.check([*history, *changed, last])) == {"no gap, no duplicate"}
    followed = min(at, len(whole))
    begun = rng.randrange(followed - 1)
    tail = ok_operation("tail", "log", whole[begun:])
    assert stream.check([*history, *pieces, tail]) == []
    assert stream.check([*history, *pieces, replace(tail, result=[*whole[begun : followed - 1], *whole[followed:]])])
    # No reader has received the entries in between.
    assert stream.check([*history, pieces[0], ok_operation("tail", "log", whole[30:])]) == []
    swapped = [whole[1], whole[0], *whole[2:]]
    assert "order" in laws(stream.check([*history, replace(last, result=swapped)]))


# --- numbers, contents


def test_the_uniqueness_checkers_detect_reused_numbers_and_changed_contents() -> None:
    creations = [ok_operation("make", f"f{number}", number) for number in range(10)]
    assert unique.check_numbers(creations) == []
    assert laws(unique.check_numbers([*creations, ok_operation("make", "again", 3)])) == {"numbers are unique"}
    verifications = [ok_operation("keep", "f", True)]
    assert unique.check_kept(verifications) == []
    assert laws(unique.check_kept([*verifications, ok_operation("keep", "f", False)])) == {"contents stay"}


@pytest.mark.parametrize("check", [elements.check, versions.check, exclusion.check, sequence.check, stream.check])
def test_every_checker_accepts_an_empty_history(check: Callable[[list[Operation]], list[Violation]]) -> None:
    assert check([]) == []
