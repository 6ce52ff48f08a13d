"""Compares the output that a page shows with what a command has printed."""

from __future__ import annotations

import difflib
import itertools
import re
from collections.abc import Sequence
from typing import Final

from tests.kit.examples.blocks import Step

#: This line stands for any number of lines.
ELISION: Final = "[...]"

#: Patterns for output that differs between runs of many commands. A `varies` note above a block adds a pattern for a single
#: command.
_VARYING: Final = {
    "time": r"\b\d{4}-\d\d-\d\d(?:[ T-]\d\d(?::\d\d){0,2}(?:\.\d+)?)?|\b\d\d:\d\d:\d\d(?:\.\d+)?",
    "time of ls and helm": r"\b(?:[A-Z][a-z]{2} ){1,2}\d\d? (?:\d\d:\d\d|<time> \d{4})",
    "dated name": r"\b\d{8}[T-]\d{6}(?:Z_|-)[0-9a-f]+",
    "rate": r"\b[\d.]+ (?:[KMG]i)?B/s",
    "duration": r"(?:(?<=\bin )|(?<=^took ))[\d.]+ m?s\b|\b[\d.]+ m?s(?= ago\b)",
    "changes that the backups lack": r"(?<= )(?:nothing|the last \d+ s)(?= everything, if )",
    "id": r"\b[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}\b|\b(?:[0-9a-f]{16}){1,4}\b|(?<=KeelFS CA )[0-9a-f]{8}\b",
    "size of trailers": r"(?<=^trailers )[\d.]+ KiB",  # a slow writer makes more slices
    "log index": r"(?<=\bindex )\d+",
    "term, index and lag": r"(?:(?<= leader )|(?<= follower )|(?<= learner ))\d+ \d+ \d+",
    "port": r"(?<=127\.0\.0\.1:)\d{5}\b",  # an automatically chosen port; the pages' own ports have four digits
    "process": r"(?<=\bprocess )\d+",
    "leader": r"[\w-]+(?= leads, \d of 3 voters)",
}


def masked(line: str, varies: str = "") -> str | None:
    """Mask the parts of a line that differ between runs, and collapse the column padding, which depends on them.

    Returns None if `varies` matches the whole line. Such a line is optional.
    """
    if varies and re.search(varies, line):
        line = re.sub(varies, "", line).strip()
        if not line:
            return None
    line = re.sub(r"(?<=\S) +", " ", line)
    for name, pattern in _VARYING.items():
        line = re.sub(pattern, f"<{name}>", line)
    return line


def matches(step: Step, printed: Sequence[str]) -> bool:
    shown, actual = ([masked(line, step.varies) for line in lines] for lines in (step.shown, printed))
    pattern = "".join(r"(?:.*\n)*?" if line == ELISION else re.escape(f"{line}\n") for line in shown if line is not None)
    return bool(re.fullmatch(pattern, "".join(f"{line}\n" for line in actual if line is not None)))


def refreshed(step: Step, printed: Sequence[str]) -> tuple[str, ...]:
    """The printed lines, without those that the page leaves out."""
    old, new = ([masked(line, step.varies) or "" for line in lines] for lines in (step.shown, printed))
    lines: list[str] = []
    for _, start, end, new_start, new_end in difflib.SequenceMatcher(None, old, new, autojunk=False).get_opcodes():
        if ELISION not in old[start:end]:
            lines += printed[new_start:new_end]
            continue
        # A changed line beside an elision stays visible.
        changed = [line for line in old[start:end] if line != ELISION]
        similar = {match for line in changed for match in difflib.get_close_matches(line, new[new_start:new_end], 1, 0)}
        part = [printed[index] if new[index] in similar else ELISION for index in range(new_start, new_end)]
        lines += part if ELISION in part else [*part, ELISION]
    return tuple(
        output_line for line, repeats in itertools.groupby(lines) for output_line in ([line] if line == ELISION else repeats)
    )
