"""Runs the blocks of a page as a reader would, and checks or refreshes the output that they show."""

from __future__ import annotations

import difflib
import os
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from tests.kit.examples.blocks import Block, Step, rewrite
from tests.kit.examples.comparison import matches, refreshed

#: `make examples` sets this variable. A block that differs is then rewritten, and does not fail its test.
REFRESH: Final = "KEELFS_TEST_REFRESH"
_END: Final = "######## end of the step"


def follow(blocks: Sequence[Block], run: Callable[[str], str], placeholders: Mapping[str, str] | None = None) -> None:
    """Run the blocks and compare their output with the page, or rewrite the page if REFRESH is set.

    `run` executes a script in one bash, or a program in one Python, and returns the output. `placeholders` maps the names that
    a reader would replace to the test's values. The replacement is reversed in the output.
    """
    assert blocks
    placeholders = placeholders or {}
    output = run(with_names(script_of(blocks), placeholders))
    *outputs, rest = with_names(output, {real: name for name, real in placeholders.items()}).split(f"\n{_END}\n")
    locations = [f"{block.page}:{block.line}: {step.command}" for block in blocks for step in block.steps]
    assert len(outputs) == len(locations), f"{locations[len(outputs)]}\nfailed with:\n{rest}\nAll output:\n{output}"
    printed = (tuple(line.rstrip() for line in text.strip("\n").splitlines()) for text in outputs)
    differences = []
    for block in blocks:
        results = [(step, next(printed)) for step in block.steps]
        for step, lines in results:
            assert re.search(step.prints, "\n".join(lines)), f"{step.prints} is missing at {_difference(block, step, lines)}"
        if all(matches(step, lines) for step, lines in results):
            continue
        new = replace(block, steps=tuple(replace(step, shown=refreshed(step, lines)) for step, lines in results))
        if REFRESH in os.environ:
            rewrite(new)
        else:
            differences += [_difference(block, step, lines) for step, lines in results if not matches(step, lines)]
    assert not differences, "\n".join([*differences, f"If the output is right, run: make examples PAGES={blocks[0].page}"])


def with_names(text: str, names: Mapping[str, str]) -> str:
    """Replace each key with its value, the longest keys first."""
    pattern = "|".join(map(re.escape, sorted(names, key=len, reverse=True)))
    return re.sub(pattern, lambda match: names[match[0]], text) if names else text


def script_of(blocks: Sequence[Block]) -> str:
    """Join the blocks into a script that prints a marker after each step, and stops at the first step that fails."""
    steps = [step for block in blocks for step in block.steps]
    if blocks[0].is_program:
        return "".join(f"{step.command}\nprint('\\n{_END}')\n" for step in steps)
    return "exec 2>&1; set -e -o pipefail\n" + "".join(map(_shell_lines, steps))


def _shell_lines(step: Step) -> str:
    # `set -e` stops within loops and functions, but not after `a && b`.
    lines = ["set +e" if step.exit_code else "", step.command, "_code=$?; set -e"]
    lines.append(f'[ $_code = {step.exit_code} ] || {{ echo "exit code $_code, not {step.exit_code}"; exit 1; }}')
    if step.then:
        lines.append(f"{{ {step.then}\n}} >/dev/null 2>&1 || {{ echo 'the command of its note failed'; exit 1; }}")
    return "\n".join([*lines, f"echo; echo '{_END}'\n"])


def _difference(block: Block, step: Step, printed: Sequence[str]) -> str:
    lines = difflib.unified_diff(step.shown, refreshed(step, printed), "shown", "printed", lineterm="")
    return "\n".join([f"{block.page}:{block.line}: {step.command}", *lines])
