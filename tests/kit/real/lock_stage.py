"""Runs the cases of lock_cases.py with three processes on one file, in a local directory or on one or two mounts."""

from __future__ import annotations

import contextlib
import json
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Self

from tests.kit.waiting import DEADLINE_S, wait_for

ACTOR = Path(__file__).with_name("lock_actor.py")
SIZE = 100
MODES = {"r": os.O_RDONLY, "w": os.O_WRONLY, "rw": os.O_RDWR, "a": os.O_RDWR | os.O_APPEND}
#: The numbers of the system calls that wait for locks, fcntl and flock, on x86-64 and arm64.
LOCK_CALLS = {"72", "73", "25", "32"}
POLLS = 12  # a process counts as waiting after this many consecutive polls find it in a lock call
POLL_S = 0.015
POLLS_FOR_ANSWER = 2000  # replaces POLLS if the step is expected to return
ANSWER_S = 60


class Actor:
    """A running lock_actor.py process."""

    def __init__(self) -> None:
        command = [sys.executable, "-IS", str(ACTOR)]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.current = "f"
        self.waiting = False

    @property
    def pid(self) -> int:
        return self.process.pid

    def send(self, *command: object) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(json.dumps(command) + "\n")
        self.process.stdin.flush()

    def answered(self, timeout_s: float = 0) -> bool:
        return bool(select.select([self.process.stdout], [], [], timeout_s)[0])

    def answer(self, timeout_s: float = ANSWER_S) -> Any:
        assert self.process.stdout is not None
        assert self.answered(timeout_s), "no answer"
        return json.loads(self.process.stdout.readline())

    def do(self, *command: object) -> Any:
        self.send(*command)
        return self.answer()

    def start_waiting(self, *command: object, polls_max: int = POLLS) -> Any:
        """Send a command that may block. Returns its answer, or "waits" if it blocks for `polls_max` polls."""
        self.send(*command)
        polls = 0
        while polls < polls_max:
            if self.answered(POLL_S):
                return self.answer()
            polls = polls + 1 if Path(f"/proc/{self.pid}/syscall").read_text().split()[0] in LOCK_CALLS else 0
        self.waiting = True
        return "waits"

    def kill(self) -> None:
        self.process.kill()
        self.process.wait(DEADLINE_S)
        for pipe in (self.process.stdin, self.process.stdout):
            if pipe is not None:
                with contextlib.suppress(BrokenPipeError):
                    pipe.close()

    @property
    def dead(self) -> bool:
        return self.process.poll() is not None


class Stage:
    """The three actors A, B and C. `roots` has the path by which each of them reaches the same directory."""

    def __init__(self, roots: Sequence[Path], *, remote: bool) -> None:
        self.roots = dict(zip("ABC", roots, strict=True))
        self.remote = remote
        self.actors = {name: Actor() for name in "ABC"}
        self.path = ""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for actor in self.actors.values():
            actor.kill()

    def play(self, case: str, expected: Sequence[object] = ()) -> list[object]:
        """Run a case, and return the outcome of each step.

        On a mount, flocks and locks of open file descriptions are released shortly after `close` has returned. So after a
        close, a step is retried until it has its `expected` outcome.
        """
        self._reset()
        outcomes: list[object] = []
        closed = False
        for number, step in enumerate(case.split(";")):
            waits = number >= len(expected) or expected[number] == "waits"
            outcome = self._step(step.split(), POLLS if waits else POLLS_FOR_ANSWER)
            closed = closed or any(word in step for word in ("close", "kill", "child"))
            if closed and self.remote and number < len(expected) and outcome != expected[number]:
                outcome = self._retry_until_expected(step.split(), outcome, expected[number])
            outcomes.append(outcome)
        return outcomes

    def _retry_until_expected(self, words: list[str], outcome: object, expected: object) -> object:
        if words[1] not in ("set", "get", "flock"):
            return outcome
        wait_for(lambda: self._step(words) == expected, f"{words} to give {expected!r} in place of {outcome!r}", 30)
        return expected

    def _reset(self) -> None:
        for name, actor in list(self.actors.items()):
            if actor.waiting and not actor.dead:
                actor.kill()
            if actor.dead:
                self.actors[name] = Actor()
            else:
                actor.do("close_all")
                actor.current = "f"
        self.path = f"case-{time.monotonic_ns()}"
        root = self.roots["A"]
        (root / self.path).write_bytes(bytes(SIZE))
        (root / f"{self.path}.other").write_bytes(b"")
        for name, actor in self.actors.items():
            assert actor.do("open", "f", str(self.roots[name] / self.path), os.O_RDWR) == "ok"

    def _step(self, words: list[str], polls_max: int = POLLS) -> object:
        path = self.roots["A"] / self.path
        match words:
            case ["remove"]:
                path.unlink()
            case ["link"]:
                path.with_suffix(".link").hardlink_to(path)
            case ["move"]:
                path.rename(path.with_suffix(".moved"))
            case [name, *rest]:
                return self._act(name, self.actors[name], rest, polls_max)
        return "ok"

    def _act(self, name: str, actor: Actor, words: list[str], polls_max: int) -> object:
        match words:
            case ["use", file]:
                actor.current = file
            case ["signal"]:
                os.kill(actor.pid, signal.SIGUSR1)
            case ["kill"]:
                actor.kill()
            case ["done"]:
                answer = self._with_actor_names(actor.answer())
                actor.waiting = False
                return answer
            case ["wait", type_, start, length, *variant]:
                lock = self._lock(actor, "set", type_, start, length, "ow" if variant else "w")
                return actor.start_waiting(*lock, polls_max=polls_max)
            case ["fwait", operation]:
                return actor.start_waiting("flock", actor.current, operation, True, polls_max=polls_max)
            case ["child", *rest]:
                steps = " ".join(rest).split(" / ")
                return self._with_actor_names(actor.do("child", *[self._command(name, actor, step.split()) for step in steps]))
            case _:
                return self._with_actor_names(actor.do(*self._command(name, actor, words)))
        return "ok"

    def _command(self, name: str, actor: Actor, words: list[str]) -> list[object]:
        match words:
            case ["set" | "get" as verb, type_, start, length, *variant]:
                return self._lock(actor, verb, type_, start, length, *variant)
            case ["open", file, mode, *suffix]:
                path = ".".join([self.path, *suffix])
                return ["open", file, str(self.roots[name] / path), MODES[mode]]
            case ["flock", operation]:
                return ["flock", actor.current, operation]
            case ["seek" | "cut" as verb, number]:
                return [verb, actor.current, int(number)]
            case _:
                return list(words)

    def _lock(self, actor: Actor, verb: str, type_: str, start: str, length: str, variant: str = "") -> list[object]:
        whence = {"c": os.SEEK_CUR, "e": os.SEEK_END}.get(start[0], os.SEEK_SET)
        return [verb, actor.current, type_, int(start.lstrip("ce")), int(length), variant, whence]

    def _with_actor_names(self, answer: Any) -> object:
        """Replace the process IDs in an answer with the actors' names, because the IDs differ between stages."""
        names = {actor.pid: name for name, actor in self.actors.items()}
        if isinstance(answer, list) and len(answer) == 4 and answer[0] in ("r", "w"):
            return [*answer[:3], names.get(answer[3], answer[3])]
        if isinstance(answer, list):
            return [self._with_actor_names(part) for part in answer]
        return answer
