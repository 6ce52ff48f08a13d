"""Reads the examples of a page, and writes them back. docs/internals/testing.md says how to write one."""

from __future__ import annotations

import re
import subprocess
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[3]
PROMPT: Final = "$ "

#: A session with the notes above it, or a program with its output below it.
_BLOCK: Final = re.compile(
    r"^(?P<notes>(?:<!-- `.* -->\n)*)```console ?(?P<place>\w*)\n(?P<session>(?s:.*?))^```$"
    r"|^```python (?P<kind>\w+)\n(?P<program>(?s:.*?))^```$(?:\n\nOutput:\n\n```text\n(?P<output>(?s:.*?))^```$)?",
    re.MULTILINE,
)
_NOTE: Final = re.compile(r"<!-- `(.+?)` (then|varies|prints): (.+) -->")
_EXIT_CODE: Final = re.compile(r" # .*\bexit code (\d+)$")


@dataclass(frozen=True)
class Step:
    """A command and the lines that the page shows below it. `then`: a command that follows it unseen. `varies`: a regular
    expression for the parts of this output that differ from run to run. `prints`: one that the output must contain."""

    command: str
    shown: tuple[str, ...] = ()
    then: str = ""
    varies: str = ""
    prints: str = ""

    @property
    def exit_code(self) -> int:
        found = _EXIT_CODE.search(self.command)
        return int(found[1]) if found else 0


@dataclass(frozen=True)
class Block:
    """`place`: the word after the language, which says where the block runs. `number`: among the page's blocks for that place.
    `span`: where its text is in the page."""

    page: str
    line: int
    place: str
    number: int
    steps: tuple[Step, ...]
    span: tuple[int, int]
    is_program: bool = False

    @property
    def text(self) -> str:
        """What stands at `span`."""
        head = "" if self.is_program else PROMPT
        between = "\n```\n\nOutput:\n\n```text" if self.is_program else ""
        return "".join(f"{line}\n" for step in self.steps for line in (head + step.command + between, *step.shown))


def pages_with(fence: str) -> list[str]:
    """The pages with a block that begins with that line."""
    paths = (ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md")))
    return [path.relative_to(ROOT).as_posix() for path in paths if f"\n{fence}\n" in path.read_text()]


def blocks_of(page: str, place: str = "") -> list[Block]:
    """The blocks of a page that run in that place."""
    text, blocks = (ROOT / page).read_text(), []
    for found in _BLOCK.finditer(text):
        line = text.count("\n", 0, found.end("notes") if found["notes"] else found.start()) + 1
        if found["place"] == place:
            steps = _with_notes(steps_of(found["session"]), found["notes"])
            blocks.append(Block(page, line, place, len(blocks), steps, found.span("session")))
        elif found["kind"] == place:
            assert found["output"] is not None, f"{page}:{line}: add 'Output:' and an empty ```text block below the program"
            step = Step(found["program"].rstrip("\n"), tuple(found["output"].splitlines()))
            span = (found.start("program"), found.end("output"))
            blocks.append(Block(page, line, place, len(blocks), (step,), span, is_program=True))
    return blocks


def steps_of(session: str) -> list[Step]:
    """Splits a session. A command begins with the prompt, and ends where the shell would end it."""
    before, *parts = re.split(rf"^{re.escape(PROMPT)}", session, flags=re.MULTILINE)
    assert not before, f"a session begins with {PROMPT!r}, not with {before!r}"
    steps = []
    for lines in map(str.splitlines, parts):
        end = next((end for end in range(1, len(lines)) if is_complete("\n".join(lines[:end]))), len(lines))
        steps.append(Step("\n".join(lines[:end]), tuple(lines[end:])))
    return steps


def is_complete(command: str) -> bool:
    """Whether the shell would run it without asking for another line."""
    if not re.search(r"<<|[\n'\"({|&;\\]", command):
        return True  # most are, and need no process
    # An open here-document is only a warning.
    return not command.endswith("\\") and not subprocess.run(["bash", "-nc", command], capture_output=True, check=False).stderr


def _with_notes(steps: list[Step], notes: str) -> tuple[Step, ...]:
    for line in notes.splitlines():
        note = _NOTE.fullmatch(line)
        assert note, f"{line} is no 'then', 'varies' or 'prints'"
        start, kind, text = note.groups()
        meant = [at for at, step in enumerate(steps) if step.command.startswith(start)]
        assert len(meant) == 1, f"{line}: {len(meant)} commands of its block begin like that"
        steps[meant[0]] = replace(steps[meant[0]], **{kind: text})
    return tuple(steps)


def rewrite(block: Block) -> None:
    """Puts the block into its page. It reads the page again, because the blocks above may have changed their length."""
    path, (start, end) = ROOT / block.page, blocks_of(block.page, block.place)[block.number].span
    text = path.read_text()
    path.write_text(text[:start] + block.text + text[end:])
