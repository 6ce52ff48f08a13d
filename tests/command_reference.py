"""Writes the section "Commands" of docs/reference/commands.md, and the Tab key's table, from the command line itself.

    python -m tests.command_reference

Text after a line `<!-- notes -->` in a command's section is written by hand, and is kept.
"""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Iterator
from itertools import groupby
from pathlib import Path
from typing import Any, Final

import typer

from keelfs.cli import completions, metavars
from keelfs.cli.command import heading_of
from keelfs.cli.command_table import COMMANDS as TABLE
from keelfs.cli.command_table import SECTIONS, CommandEntry
from keelfs.cli.main import make_app

PAGE: Final = Path(__file__).resolve().parent.parent / "docs/reference/commands.md"
_NOTES: Final = "<!-- notes -->"
_GENERATED: Final = re.compile(r"^## Commands\n.*?(?=^## Symbolic links\n)", re.MULTILINE | re.DOTALL)
#: The arguments and options that "Conventions" explains once.
_KNOWN: Final = ("SERVER", "URL")
_CONVENTIONS: Final = ("admin_at", "as_json")


def _command(root: Any, name: str) -> Any:
    for word in name.split():
        root = root.commands[word]
    return root


_ROOT: Final = typer.main.get_command(make_app())
#: Every command that does something, by its full name.
COMMANDS: Final = {f"keelfs {name}": _command(_ROOT, name) for name, row in TABLE.items() if isinstance(row, CommandEntry)}


def options(name: str) -> set[str]:
    """All spellings of a command's visible options."""
    return {flag for option in _options(COMMANDS[name]) for flag in (*option.opts, *option.secondary_opts)}


def _options(command: Any) -> list[Any]:
    return [one for one in command.params if one.param_type_name == "option" and not one.hidden]


def _text(help_text: str) -> str:
    return " ".join(help_text.split()).replace("|", "\\|")


def _row(option: Any) -> str:
    default = option.default if option.default not in (None, "", False, [], -1) or option.default is True else ""
    default = "required" if option.required else option.show_default if isinstance(option.show_default, str) else default
    flags = ", ".join(f"`{flag}`" for flag in (*option.opts, *option.secondary_opts))
    listed = re.search(r"[\w-]+(\|[\w-]+)+", option.get_help_record(typer.Context(_ROOT))[0])
    choices = ", ".join(f"`{choice}`" for choice in listed[0].split("|")) if listed else ""
    meaning = _text(option.help) + (f" One of {choices}." if choices else "")
    return f"| {flags} | {'on' if default is True else getattr(default, 'value', default)} | {meaning} |"


def _table(rows: tuple[str, ...]) -> str:
    return "\n".join(("| option | default | meaning |", "|---|---|---|", *rows))


def _groups(command: Any) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Each heading of `--help`, with the rows of its options."""
    own = [one for one in _options(command) if one.name not in _CONVENTIONS]
    order = list(dict.fromkeys(map(heading_of, own)))
    for heading, group in groupby(sorted(own, key=lambda one: order.index(heading_of(one))), heading_of):
        yield heading, tuple(map(_row, group))


def _shared() -> dict[tuple[str, ...], str]:
    """The groups of options that several commands have, and their headings. Of two with one heading, the first is shared."""
    every = [group for command in COMMANDS.values() for group in _groups(command) if group[0] != "Options"]
    repeated = {heading: rows for heading, rows in reversed(every) if every.count((heading, rows)) > 1}
    return {rows: heading for heading, rows in sorted(repeated.items())}


def _anchor(heading: str) -> str:
    return "#" + heading.lower().replace(" ", "-")


def _section(name: str, shared: dict[tuple[str, ...], str], notes: str) -> str:
    command, groups = COMMANDS[name], list(_groups(COMMANDS[name]))
    arguments = [one for one in command.params if one.param_type_name == "argument"]
    words = [metavars.of_argument(one) for one in arguments]
    usage = " ".join((name, *metavars.usage(command)))
    told = [
        f"- `{word}`: {_text(one.help)}" for word, one in zip(words, arguments, strict=True) if one.help and word not in _KNOWN
    ]
    rows = tuple(row for _, group in groups if group not in shared for row in group)
    also = [f"`{one.opts[0]}`" for one in _options(command) if one.name in _CONVENTIONS]
    also += [f"[{heading.lower()}]({_anchor(f'{heading} options')})" for heading, group in groups if group in shared]
    parts = (
        f"### {name}\n`{usage}`: {_text(command.help)}",
        "\n".join(told),
        rows and _table(rows),
        also and f"Also: {', '.join(also)}.",
        notes and f"{_NOTES}\n{notes}",
    )
    return "\n\n".join(part for part in parts if part)


def page(old: str) -> str:
    """The page `old`, brought up to date."""
    (before,) = _GENERATED.findall(old)
    found = re.findall(r"^### (keelfs [^\n]*)\n(.*?)(?=^###? |\Z)", before, re.MULTILINE | re.DOTALL)
    notes = {name: text.partition(_NOTES)[2].strip() for name, text in found}
    shared = _shared()
    index = [
        f"| {heading} | {' · '.join(_link(name) for name in rows if ' ' not in name)} |" for heading, rows in SECTIONS.items()
    ]
    parts = (
        "## Commands\n<!-- `python -m tests.command_reference` writes this section and the next. Edit only the notes. -->",
        "\n".join(("| | commands |", "|---|---|", *index)),
        *(_section(name, shared, notes.get(name, "")) for name in COMMANDS),
        "## Shared options",
        *(f"### {heading} options\n\n{_table(rows)}" for rows, heading in shared.items()),
    )
    return old.replace(before, "\n\n".join(parts) + "\n\n")


def _link(word: str) -> str:
    """To a command, or to the first one of a group."""
    return f"[{word}]({_anchor(next(name for name in COMMANDS if name.split()[1] == word))})"


def completion_table() -> str:
    """The text of `completions.TABLE`."""
    users = defaultdict[str, list[str]](list)
    for name, command in COMMANDS.items():
        for one in _options(command):
            flags = [*one.opts[:-1], "/".join([one.opts[-1], *one.secondary_opts])]
            choices = [item.value for item in one.shell_complete(typer.Context(command), "")]
            traits = {trait: value for trait in ("is_flag", "multiple", "help") if (value := getattr(one, trait))}
            users[json.dumps({"flags": flags, "choices": choices, **traits})].append(name.removeprefix("keelfs "))
    return "".join(f"[{option}, {json.dumps(names)}]\n" for option, names in sorted(users.items()))


if __name__ == "__main__":
    PAGE.write_text(page(PAGE.read_text()))
    completions.TABLE.write_text(completion_table())
