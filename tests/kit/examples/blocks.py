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
    """A command and the output that the page shows below it.

    `then` is a hidden command that runs after it. `varies` is a regular expression for the parts of the output that differ
    between runs, and `prints` is a regular expression that the output must contain.
    """

    command: str
    shown: tuple[str, ...] = ()
    then: str = ""
    varies: str = ""
    prints: str = ""

    @property
    def exit_code(self) -> int:
        match = _EXIT_CODE.search(self.command)
        return int(match[1]) if match else 0


@dataclass(frozen=True)
class Block:
    """An example on a page: a shell session or a Python program.

    `place` is the word after the fence's language, which says where the block runs. `number` is its index among the page's
    blocks with that place. `span` is the character range of its text in the page.
    """

    page: str
    line: int
    place: str
    number: int
    steps: tuple[Step, ...]
    span: tuple[int, int]
    is_program: bool = False

    @property
    def text(self) -> str:
        """The block's Markdown text, which belongs at `span`."""
        head = "" if self.is_program else PROMPT
        between = "\n```\n\nOutput:\n\n```text" if self.is_program else ""
        return "".join(f"{line}\n" for step in self.steps for line in (head + step.command + between, *step.shown))


def pages_with(fence: str) -> list[str]:
    """Return the pages that have a block whose opening line is `fence`."""
    paths = (ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md")))
    return [path.relative_to(ROOT).as_posix() for path in paths if f"\n{fence}\n" in path.read_text()]


def blocks_of(page: str, place: str = "") -> list[Block]:
    """The blocks of a page that run in that place."""
    return blocks_in((ROOT / page).read_text(), page, place)


def blocks_in(text: str, page: str, place: str = "") -> list[Block]:
    """The same for a given text of the page."""
    blocks = []
    for match in _BLOCK.finditer(text):
        line = text.count("\n", 0, match.end("notes") if match["notes"] else match.start()) + 1
        if match["place"] == place:
            steps = _with_notes(steps_of(match["session"]), match["notes"])
            blocks.append(Block(page, line, place, len(blocks), steps, match.span("session")))
        elif match["kind"] == place:
            assert match["output"] is not None, f"{page}:{line}: add 'Output:' and an empty ```text block below the program"
            step = Step(match["program"].rstrip("\n"), tuple(match["output"].splitlines()))
            span = (match.start("program"), match.end("output"))
            blocks.append(Block(page, line, place, len(blocks), (step,), span, is_program=True))
    return blocks


def steps_of(session: str) -> list[Step]:
    """Split a shell session into steps. A command begins at a prompt, and ends where the shell considers it complete."""
    before, *parts = re.split(rf"^{re.escape(PROMPT)}", session, flags=re.MULTILINE)
    assert not before, f"a session begins with {PROMPT!r}, not with {before!r}"
    steps = []
    for lines in map(str.splitlines, parts):
        end = next((end for end in range(1, len(lines)) if is_complete("\n".join(lines[:end]))), len(lines))
        steps.append(Step("\n".join(lines[:end]), tuple(lines[end:])))
    return steps


def is_complete(command: str) -> bool:
    """Return whether the shell would run `command` without asking for another line."""
    if not re.search(r"<<|[\n'\"({|&;\\]", command):
        return True  # most commands are this simple, so avoid starting bash
    # Check stderr rather than the exit code, because bash only warns about an unterminated here-document.
    return not command.endswith("\\") and not subprocess.run(["bash", "-nc", command], capture_output=True, check=False).stderr


def _with_notes(steps: list[Step], notes: str) -> tuple[Step, ...]:
    for line in notes.splitlines():
        note = _NOTE.fullmatch(line)
        assert note, f"{line} is no 'then', 'varies' or 'prints'"
        start, kind, text = note.groups()
        matching = [index for index, step in enumerate(steps) if step.command.startswith(start)]
        assert len(matching) == 1, f"{line}: {len(matching)} commands of its block begin like that"
        steps[matching[0]] = replace(steps[matching[0]], **{kind: text})
    return tuple(steps)


def rewrite(block: Block) -> None:
    """Write the block back into its page. The page is parsed again, because earlier blocks may have changed in length."""
    path, (start, end) = ROOT / block.page, blocks_of(block.page, block.place)[block.number].span
    text = path.read_text()
    path.write_text(text[:start] + block.text + text[end:])
