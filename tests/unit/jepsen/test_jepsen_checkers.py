"""Every checker accepts what correct objects did, and finds each kind of violation that is put into such a history."""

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


def question(op: str, key: str, result: Any, value: Any = None, at: float = 1e6, client: int = 0) -> Operation:
    """One that was asked when everything else was over."""
    return Operation(client, 900, op, key, value, result, OK, at, at + 1)


def pick(history: list[Operation], seed: int, which: Callable[[Operation], bool]) -> Operation:
    return random.Random(seed).choice([operation for operation in history if operation.kind == OK and which(operation)])


def laws(found: list[Violation]) -> set[str]:
    return {violation.law for violation in found}


# --- sets


class Directory:
    """Names that are made once, and removed at times."""

    def __init__(self) -> None:
        self.names: set[str] = set()
        self.made = 0

    def choose(self, rng: random.Random, process: int) -> tuple[str, str, Any]:
        if rng.random() < 0.1:
            return "list", "d", None
        if self.names and rng.random() < 0.4:
            return "remove", "d", rng.choice(sorted(self.names))
        self.made += 1
        return "add", "d", f"n{self.made}"

    def apply(self, asked: Operation) -> Any:
        if asked.op == "list":
            return sorted(self.names)
        if (asked.value in self.names) is (asked.op == "add"):
            raise Refused("ENOENT or EEXIST")
        self.names ^= {asked.value}
        return None


def listed(seed: int) -> tuple[list[Operation], list[str]]:
    directory = Directory()
    return Run(seed).history(300, directory.choose, directory.apply), sorted(directory.names)


@pytest.mark.full
@MANY
@given(SEEDS)
def test_sets(seed: int) -> None:
    history, names = listed(seed)
    last = question("list", "d", names, elements.FINAL)
    assert elements.check([*history, last]) == []
    removed = {operation.value for operation in history if operation.op == "remove"}
    kept = pick(history, seed, lambda one: one.op == "add" and one.value not in removed).value
    gone = pick(history, seed, lambda one: one.op == "remove").value

    def with_names(changed: list[str]) -> set[str]:
        return laws(elements.check([*history, replace(last, result=changed)]))

    assert with_names([name for name in names if name != kept]) == {"made is there"}
    assert with_names([*names, gone]) == {"removed is gone"}
    assert with_names([*names, "stranger"]) == {"nothing from nowhere"}
    assert with_names([*names, names[0]]) == {"listed once"}
    again = question("remove", "d", None, gone, at=5e5)
    assert "removed once" in laws(elements.check([*history, again, last]))


# --- files that are replaced


class Files:
    """One for each process; the others read it."""

    def __init__(self) -> None:
        self.found: dict[str, int] = {}
        self.asked: dict[str, int] = {}

    def choose(self, rng: random.Random, process: int) -> tuple[str, str, Any]:
        if rng.random() < 0.6:
            return "read", f"f{rng.randrange(4)}", None
        key = f"f{process}"
        self.asked[key] = self.asked.get(key, 0) + 1
        return "write", key, self.asked[key]

    def apply(self, asked: Operation) -> Any:
        if asked.op == "read":
            return self.found.get(asked.key, 0)
        self.found[asked.key] = asked.value
        return None


@MANY
@given(SEEDS)
def test_versions(seed: int) -> None:
    files = Files()
    # A writer that is given up never writes again to the same file: what is lost may come later.
    history = Run(seed, lost=0.01).history(300, files.choose, files.apply)
    assert versions.check(history) == []
    done = pick(history, seed, lambda one: one.op == "write" and one.value > 1)
    acknowledged = max(one.value for one in history if one.op == "write" and one.key == done.key and one.kind == OK)
    for client in (0, 1):
        # One that had no answer may have been made after it, and been seen.
        last = question("read", done.key, files.found[done.key], versions.FINAL, client=client)
        assert versions.check([*history, last]) == []
        assert versions.check([*history, replace(last, result=acknowledged - 1)])
        assert laws(versions.check([*history, replace(last, result=versions.TORN)])) == {"replaced as a whole"}
        assert laws(versions.check([*history, replace(last, result=10**6)])) == {"nothing from nowhere"}
    own = question("read", done.key, done.value - 1, client=done.client)
    assert laws(versions.check([*history, own])) == {"a mount never goes back"}
    assert versions.check(history, strong=(0, 1)) == []


def test_a_strong_mount_sees_what_others_were_told() -> None:
    """One that is promised less may be behind, and never goes back."""
    writes = [question("write", "f", None, version, at=10.0 * version) for version in (1, 2)]
    behind = question("read", "f", 1, at=30, client=1)
    meanwhile = question("read", "f", 1, at=20.5, client=1)
    assert versions.check([*writes, behind]) == []
    assert laws(versions.check([*writes, behind], strong=(1,))) == {"acknowledged is kept"}
    assert versions.check([writes[0], writes[1], meanwhile], strong=(1,)) == []


# --- locks


def holds(seed: int, count: int = 40) -> list[Operation]:
    """One holder after the other, some of which never give it back."""
    rng, now, made = random.Random(seed), 0.0, []
    for token in range(1, count):
        client, process = token % 2, token
        got = now + rng.random()
        made.append(Operation(client, process, "lock", "l", None, token, OK, max(0.0, now - rng.random()), got))
        now = got + rng.random()
        if rng.random() < 0.9:
            made.append(Operation(client, process, "unlock", "l", None, None, OK, now, now + rng.random()))
    return made


@MANY
@given(SEEDS)
def test_locks(seed: int) -> None:
    history = holds(seed)
    assert exclusion.check(history) == []
    held = pick(history, seed, lambda one: one.op == "unlock")
    lock = next(one for one in history if one.op == "lock" and one.process == held.process)
    middle = (lock.returned + held.called) / 2
    intruder = Operation(0, 999, "lock", "l", None, 10**6, OK, lock.called, middle)
    assert "one holder" in laws(exclusion.check([*history, intruder]))
    same = [replace(one, result=1) if one is lock else one for one in history]
    assert ("tokens grow" in laws(exclusion.check(same))) is (lock.result != 1 or len(history) < 2)


# --- banks


@MANY
@given(SEEDS)
def test_accounts(seed: int) -> None:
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
        history.append(question("balance", key, sum(balance.values()) if key == "bank" else balance[key], at=at))
    end = [question("balance", key, balance[key], at=200) for key in balance]
    end += [question("count", key, balance[key], at=201, client=client) for key in balance for client in (0, 1)]

    def check(operations: list[Operation]) -> set[str]:
        return laws(accounts.check(operations, "bank", 10, limits))

    assert check([*history, *end]) == set()
    assert check([*history, question("balance", "a", 7), *end]) >= {"limits hold"}
    assert check([*history, question("balance", "bank", 9, at=150), *end]) == {"the sum is constant"}
    assert check([*history, *end[:-1], replace(end[-1], result=99)]) == {"balances are true", "the sum is constant"}


# --- sequences, and streams of them


class Log:
    def __init__(self) -> None:
        self.lines: list[str] = []
        self.made = 0

    def choose(self, rng: random.Random, process: int) -> tuple[str, str, Any]:
        self.made += 1
        return "append", "log", f"x{self.made}"

    def apply(self, asked: Operation) -> None:
        self.lines.append(asked.value)


@MANY
@given(SEEDS)
def test_sequences(seed: int) -> None:
    log = Log()
    history = Run(seed).history(200, log.choose, log.apply)
    lines = log.lines
    sure = {one.value for one in history if one.kind == OK}
    place = random.Random(seed).choice([number for number, line in enumerate(lines[50:150], 50) if line in sure])

    def check(changed: list[str]) -> set[str]:
        return laws(sequence.check([*history, question("read", "log", changed)]))

    assert check(lines) == set()
    assert check([*lines[:place], *lines[place + 1 :]]) == {"acknowledged is kept"}
    assert check([*lines, lines[place]]) >= {"exactly once"}
    assert check([*lines, "torn"]) == {"nothing from nowhere"}
    assert check([lines[place], *lines[:place], *lines[place + 1 :]]) == {"order"}


@MANY
@given(SEEDS)
def test_streams(seed: int) -> None:
    log = Log()
    history = Run(seed).history(200, log.choose, log.apply)
    whole = [[[index, 0], line] for index, line in enumerate(log.lines)]
    rng, at, pieces = random.Random(seed), 0, []
    while at < len(whole) - 10:
        size = rng.randint(1, 20)
        pieces.append(question("follow", "log", whole[at : at + size], at=1e5 + at))
        at += size
    last = question("read", "log", whole)
    assert stream.check([*history, *pieces, last]) == []
    one = rng.randrange(len(pieces) - 1)
    for wrong in (pieces[one].result[1:], [*pieces[one].result, pieces[one].result[-1]]):
        changed = [*pieces[:one], replace(pieces[one], result=wrong), *pieces[one + 1 :]]
        assert laws(stream.check([*history, *changed, last])) == {"no gap, no duplicate"}
    seen = min(at, len(whole))
    begun = rng.randrange(seen - 1)
    tail = question("tail", "log", whole[begun:])
    assert stream.check([*history, *pieces, tail]) == []
    assert stream.check([*history, *pieces, replace(tail, result=[*whole[begun : seen - 1], *whole[seen:]])])
    assert stream.check([*history, pieces[0], question("tail", "log", whole[30:])]) == []  # nobody was told what is between
    swapped = [whole[1], whole[0], *whole[2:]]
    assert "order" in laws(stream.check([*history, replace(last, result=swapped)]))


# --- numbers, contents


def test_numbers_and_contents() -> None:
    made = [question("make", f"f{number}", number) for number in range(10)]
    assert unique.check_numbers(made) == []
    assert laws(unique.check_numbers([*made, question("make", "again", 3)])) == {"numbers are unique"}
    kept = [question("keep", "f", True)]
    assert unique.check_kept(kept) == []
    assert laws(unique.check_kept([*kept, question("keep", "f", False)])) == {"contents stay"}


@pytest.mark.parametrize("check", [elements.check, versions.check, exclusion.check, sequence.check, stream.check])
def test_nothing_is_fine(check: Callable[[list[Operation]], list[Violation]]) -> None:
    assert check([]) == []
