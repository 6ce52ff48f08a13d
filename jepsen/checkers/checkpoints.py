"""Checks that every published checkpoint of a job is whole, and that the job restarts without waiting for a session.

    SAVE     key: the checkpoint's number; value: {path: digest} of the files that one rank writes and closes
    PUBLISH  key: the checkpoint's number; value: BY_MARKER or BY_RENAME; result: the publisher's client, and then the
             ranks' clients as they reached the barrier
    LOAD     result: [number, {path: digest}] of the latest published checkpoint, or null if there is none
    PRUNE    result: the numbers of the checkpoints that it has removed
    RESUME   the first write after a start; value: the ranks' clients

The job removes a checkpoint only after it has published a later one.

Only a *double failure* is excused: a fault hits a mount while a leader loses office (elections.py). It may cost a marker, or
the files of that mount's rank in a checkpoint with a marker. A rename must fail instead. The job may have to wait for the
mount's session.
"""

from __future__ import annotations

import re
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Final

from jepsen.checkers.elections import ELECTION, LOGGED_S, Elections, of_programs
from jepsen.checkers.verdict import Undecided, Violation
from jepsen.history import NEMESIS, OK, Operation

SAVE: Final = "save"
PUBLISH: Final = "publish"
LOAD: Final = "load"
PRUNE: Final = "prune"
RESUME: Final = "resume"
BY_MARKER: Final = "marker"
BY_RENAME: Final = "rename"
SESSION_TTL_S: Final = 45
#: Enough for a partition, a lease period and hundreds of files on a busy machine, but not for a session.
WAIT_MAX_S: Final = 25.0
#: For this long after a mount has failed, its leader may not have ended its leases of 5 s and deleted their claims.
_CLAIMED_S: Final = 5.0 + LOGGED_S
NO_WAIT: Final = "nobody waits for a session to expire"
WHOLE: Final = "a published checkpoint is whole"
KEPT: Final = "a published checkpoint stays until the next one"
NO_ERROR: Final = "only the programs of a lost node fail"
#: The errors of a lost node, and of full disks. The judge knows under which nemesis they may occur.
_EXPLAINED: Final = ("error: ENOTCONN", "error: ENOSPC")
_EMPTY: Final = "0 bytes 00000000"
_SHOWN_MAX: Final = 5


class _DoubleFailures:
    def __init__(self, operations: Sequence[Operation]) -> None:
        self._elections = Elections(operations)
        self._faults = [
            fault
            for fault in operations
            if fault.client == NEMESIS and fault.op != ELECTION and _clients(fault)
            if self._elections.any_between(fault.called - LOGGED_S, fault.called + _CLAIMED_S)
        ]

    def hit(self, client: int, from_s: float, until_s: float) -> bool:
        return any(client in _clients(fault) and fault.called <= until_s and from_s <= fault.returned for fault in self._faults)

    def may_lose(self, change: Operation) -> bool:
        """Whether both the leader and the mount may have failed before the change was logged."""
        return self._elections.is_at_risk(change) and self.hit(change.client, change.called, change.returned + _CLAIMED_S)

    def may_block(self, operation: Operation) -> bool:
        return any(
            fault.called <= operation.returned and operation.called <= fault.returned + SESSION_TTL_S for fault in self._faults
        )


def check(operations: Sequence[Operation]) -> list[Violation]:
    """`operations` includes the faults and the elections."""
    failures, operations = _DoubleFailures(operations), of_programs(operations)
    saves = [operation for operation in operations if operation.op == SAVE]
    publishes = [operation for operation in operations if operation.op == PUBLISH]
    marked = {publish.key for publish in publishes if publish.value == BY_MARKER}
    certain = [one for one in publishes if one.kind == OK and not (one.key in marked and failures.may_lose(one))]
    loads = [operation for operation in operations if operation.op == LOAD and operation.kind == OK]
    violations = []
    for load in loads:
        key, found = load.result or ("", {})
        evidence = replace(load, result=key)  # without its hundreds of files
        parts = [save for save in saves if save.key == key]
        saved = {path: digest for save in parts for path, digest in save.value.items()}
        excused = {path for save in parts if key in marked and failures.may_lose(save) for path in save.value}
        if lost := [publish for publish in certain if publish.key > key and publish.returned < load.called]:
            violations.append(Violation(KEPT, f"{lost[-1].key} is gone", (lost[-1], evidence)))
        elif wrong := _differences(saved, found, excused):
            message = f"{key} differs in {len(wrong)} of {len(saved)} files: {'; '.join(wrong[:_SHOWN_MAX])}"
            violations.append(Violation(WHOLE, message, (*(one for one in publishes if one.key == key), evidence)))
    violations += _errors(operations, failures) + _waits(operations, failures)
    if not violations and not any(load.result for load in loads):
        raise Undecided("no published checkpoint was read")
    return violations


def _differences(saved: Mapping[str, str], found: Mapping[str, str], excused: set[str]) -> list[str]:
    """An excused file may be missing, empty or under its temporary name, but must not have other contents."""
    return [
        f"{path} is {found.get(path, 'missing')}, not {saved.get(path, 'missing')}"
        for path in sorted({*saved, *found})
        if saved.get(path) != found.get(path)
        if (name := path.removesuffix(".part")) not in excused or found.get(path) not in (None, _EMPTY, saved[name])
    ]


def _errors(operations: Sequence[Operation], failures: _DoubleFailures) -> list[Violation]:
    def is_refused_rename(publish: Operation) -> bool:
        saves = (save for save in operations if (save.op, save.key) == (SAVE, publish.key))
        return (publish.op, publish.value, publish.result) == (PUBLISH, BY_RENAME, "error: EIO") and any(
            failures.hit(save.client, save.called, publish.called + _CLAIMED_S) for save in saves
        )

    failed = [one for one in operations if str(one.result).startswith("error") and one.result not in _EXPLAINED]
    failed = [one for one in failed if not is_refused_rename(one)]
    if not failed:
        return []
    message = f"{len(failed)} operations failed, the first one with {failed[0].result}"
    return [Violation(NO_ERROR, message, tuple(replace(one, value=None) for one in failed[:_SHOWN_MAX]))]


def _waits(operations: Sequence[Operation], failures: _DoubleFailures) -> list[Violation]:
    slow = [one for one in operations if one.kind == OK and one.returned - one.called > WAIT_MAX_S]
    if not (slow := [one for one in slow if not failures.may_block(one)]):
        return []
    message = f"{len(slow)} operations took more than {WAIT_MAX_S:g} s"
    return [Violation(NO_WAIT, message, tuple(replace(one, value=None, result=None) for one in slow[:_SHOWN_MAX]))]


def restarts(operations: Sequence[Operation], faults: Sequence[Operation]) -> dict[str, dict[str, float]]:
    """Sum up the times from the loss of a rank's node until the job's next first write, by the kind of restart.

    `faults` includes the elections.
    """
    resumes = [operation for operation in operations if operation.op == RESUME and operation.kind == OK]
    failures = _DoubleFailures(faults)
    times: dict[str, list[float]] = {}
    for before, after in pairwise(resumes):
        losses = [
            fault.called
            for fault in faults
            if before.called < fault.called < after.called and "lose" in fault.op and _clients(fault) & set(before.value)
        ]
        if losses:
            is_double = any(failures.hit(client, min(losses), after.returned) for client in before.value)
            times.setdefault("with an election" if is_double else "plain", []).append(after.returned - min(losses))
    return {
        kind: {"count": len(waits), "median_s": round(statistics.median(waits), 1), "max_s": round(max(waits), 1)}
        for kind, waits in sorted(times.items())
    }


def _clients(fault: Operation) -> set[int]:
    return {int(number) for number in re.findall(r"client(\d+)", str(fault.result))}
