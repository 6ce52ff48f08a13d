"""Checks that every published checkpoint of a job is whole, and measures how soon the job restarts.

    SAVE     key: the checkpoint's number; value: {path: digest} of the files that one rank writes and closes
    PUBLISH  key: the checkpoint's number; result: the ranks' clients, as they reached the barrier
    LOAD     result: [number, {path: digest}] of the latest published checkpoint, or null if there is none
    PRUNE    result: the numbers of the checkpoints that it has removed
    RESUME   the first write after a start; value: the ranks' clients

The job removes a checkpoint only after it has published a later one.
"""

from __future__ import annotations

import re
import statistics
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Final

from jepsen.checkers.verdict import Undecided, Violation
from jepsen.history import OK, Operation

SAVE: Final = "save"
PUBLISH: Final = "publish"
LOAD: Final = "load"
PRUNE: Final = "prune"
RESUME: Final = "resume"
#: A rank that saves this many files does bulk work.
BULK_FILES: Final = 200
WHOLE: Final = "a published checkpoint is whole"
KEPT: Final = "a published checkpoint stays until the next one"
NO_ERROR: Final = "only the programs of a lost node fail"
#: The errors of a lost node, and of full disks. The judge knows under which nemesis they may occur.
_EXPLAINED: Final = ("error: ENOTCONN", "error: ENOSPC")
_SHOWN_MAX: Final = 5


def check(operations: Sequence[Operation]) -> list[Violation]:
    saved: dict[str, dict[str, str]] = defaultdict(dict)
    for save in operations:
        if save.op == SAVE:
            saved[save.key] |= save.value
    publishes = [operation for operation in operations if operation.op == PUBLISH]
    loads = [operation for operation in operations if operation.op == LOAD and operation.kind == OK]
    violations = []
    for load in loads:
        key, found = load.result or ("", {})
        evidence = replace(load, result=key)  # without its hundreds of files
        later = [publish for publish in publishes if publish.key > key and publish.kind == OK]
        if lost := [publish for publish in later if publish.returned < load.called]:
            violations.append(Violation(KEPT, f"{lost[-1].key} is gone", (lost[-1], evidence)))
        elif wrong := _differences(saved[key], found):
            message = f"{key} differs in {len(wrong)} of {len(saved[key])} files: {'; '.join(wrong[:_SHOWN_MAX])}"
            violations.append(Violation(WHOLE, message, (*(one for one in publishes if one.key == key), evidence)))
    violations += _errors(operations)
    if not violations and not any(load.result for load in loads):
        raise Undecided("no published checkpoint was read")
    return violations


def _differences(saved: Mapping[str, str], found: Mapping[str, str]) -> list[str]:
    return [
        f"{path} is {found.get(path, 'missing')}, not {saved.get(path, 'missing')}"
        for path in sorted({*saved, *found})
        if saved.get(path) != found.get(path)
    ]


def _errors(operations: Sequence[Operation]) -> list[Violation]:
    failed = [one for one in operations if str(one.result).startswith("error") and one.result not in _EXPLAINED]
    # The rename of bulk work is refused if a rank was lost before it had written back.
    refusals = {(PUBLISH, key, "error: EIO") for key in _bulk_keys(operations)}
    failed = [one for one in failed if (one.op, one.key, one.result) not in refusals]
    if not failed:
        return []
    message = f"{len(failed)} operations failed, the first one with {failed[0].result}"
    return [Violation(NO_ERROR, message, tuple(replace(one, value=None) for one in failed[:_SHOWN_MAX]))]


def restarts(operations: Sequence[Operation], faults: Sequence[Operation]) -> dict[str, dict[str, float]]:
    """Sum up the times from the loss of a rank's node until the job's next first write, by the kind of restart."""
    successes = [operation for operation in operations if operation.kind == OK]
    resumes = [operation for operation in successes if operation.op == RESUME]
    bulk = _bulk_keys(operations)
    at_bulk = [operation.returned for operation in successes if bulk and bulk.intersection(_touched(operation))]
    times: dict[str, list[float]] = defaultdict(list)
    for before, after in pairwise(resumes):
        losses = [
            fault.called
            for fault in faults
            if before.called < fault.called < after.called and _clients(fault) & set(before.value)
        ]
        if losses:
            met_bulk = any(min(losses) < at < after.returned for at in at_bulk)
            times["at bulk work" if met_bulk else "plain"].append(after.returned - min(losses))
    return {
        kind: {"count": len(waits), "median_s": round(statistics.median(waits), 1), "max_s": round(max(waits), 1)}
        for kind, waits in sorted(times.items())
    }


def _bulk_keys(operations: Sequence[Operation]) -> set[str]:
    return {operation.key for operation in operations if operation.op == SAVE and len(operation.value) >= BULK_FILES}


def _touched(operation: Operation) -> Sequence[str]:
    """Return the checkpoints that a successful operation has used."""
    if operation.op == PRUNE:
        return list(operation.result)
    if operation.op == LOAD:
        return list(operation.result or ())[:1]
    return [operation.key] if operation.op in (SAVE, PUBLISH) else []


def _clients(fault: Operation) -> set[int]:
    return {int(number) for number in re.findall(r"client(\d+)", str(fault.result))}
