"""Generates the section "Commands" of docs/reference/commands.md, and the shell completion table, from the CLI.

    python -m tests.command_reference

Text after a line `<!-- notes -->` in a command's section is written by hand, and is kept.
"""

from __future__ import annotations

import json
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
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
#: The section "Conventions" explains some arguments once for all commands. They are recognized by name or by help text.
_CONVENTIONAL_ARGUMENTS: Final = ("SERVER", "URL")
_CONVENTIONAL_HELP: Final = re.compile(
    r"(A (path|(file or )?directory) on a mount|keel://\S+), or (keel://\S+|a path on a mount)\."
)
#: Most commands have this group of options, so the page lists only the commands that lack it.
_CONNECTION: Final = "Connection"
_COMMON: Final = "Common"
_COMMON_COMMANDS_MIN: Final = 3
_REQUIRED: Final = " (required)"


def _command(root: Any, name: str) -> Any:
    for word in name.split():
        root = root.commands[word]
    return root


_ROOT: Final = typer.main.get_command(make_app())
#: Every leaf command, by its full name.
COMMANDS: Final = {f"keelfs {name}": _command(_ROOT, name) for name, row in TABLE.items() if isinstance(row, CommandEntry)}


def options(name: str) -> set[str]:
    """All spellings of a command's visible options."""
    return {flag for option in _options(COMMANDS[name]) for flag in (*option.opts, *option.secondary_opts)}


def _options(command: Any) -> list[Any]:
    return [parameter for parameter in command.params if parameter.param_type_name == "option" and not parameter.hidden]


def _text(help_text: str) -> str:
    return " ".join(help_text.split())


def _row(option: Any) -> str:
    default = option.default if option.default not in (None, "", False, [], -1) or option.default is True else ""
    default = option.show_default if isinstance(option.show_default, str) else getattr(default, "value", default)
    default = "on" if default is True else ", ".join(default) if isinstance(default, list) else default
    remark = _REQUIRED if option.required else f" (default: {default})" if default else ""
    flags = ", ".join(f"`{flag}`" for flag in (*option.opts, *option.secondary_opts))
    match = re.search(r"[a-z\d-]+(\|[a-z\d-]+)+", option.get_help_record(typer.Context(_ROOT))[0])
    choices = ", ".join(f"`{choice}`" for choice in match[0].split("|")) if match else ""
    meaning = _text(option.help) + (f" One of {choices}." if choices else "")
    return f"- {flags}{remark}: {meaning}"


def _groups(command: Any) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Each heading of `--help`, with the rows of its options."""
    own_options = [option for option in _options(command) if option.name not in ("admin_at", "as_json")]
    order = list(dict.fromkeys(map(heading_of, own_options)))
    for heading, group in groupby(sorted(own_options, key=lambda option: order.index(heading_of(option))), heading_of):
        yield heading, tuple(map(_row, group))


def _shared_groups() -> dict[tuple[str, ...], str]:
    """Map each option group that several commands have to its heading. If two groups have the same heading, the first wins."""
    groups = [group for command in COMMANDS.values() for group in _groups(command) if group[0] != "Options"]
    repeated = {heading: rows for heading, rows in reversed(groups) if groups.count((heading, rows)) > 1}
    return {rows: heading for heading, rows in sorted(repeated.items())}


def _anchor(heading: str) -> str:
    return "#" + heading.lower().replace(" ", "-")


def _common_rows() -> list[str]:
    """Return the rows of the ungrouped options that several commands have. If two have the same name, the more
    frequent wins.
    """
    rows = Counter(
        row for command in COMMANDS.values() for heading, group in _groups(command) if heading == "Options" for row in group
    )
    repeated = [row for row, count in reversed(rows.most_common()) if count >= _COMMON_COMMANDS_MIN and _REQUIRED not in row]
    return sorted({_name(row): row for row in repeated}.values())


def _name(row: str) -> str:
    """The argument of a row, or the first long spelling of its option."""
    names = row.partition(": ")[0].split("`")[1::2]
    return next((name for name in names if name.startswith("--")), names[0])


def _rows(command: Any, shared: dict[tuple[str, ...], str]) -> list[str]:
    """The rows of a command's arguments, and of its options outside the shared groups."""
    arguments = {
        metavars.of_argument(parameter): parameter.help
        for parameter in command.params
        if parameter.param_type_name == "argument"
    }
    argument_rows = [
        f"- `{word}`: {_text(text)}"
        for word, text in arguments.items()
        if text and word not in _CONVENTIONAL_ARGUMENTS and not _CONVENTIONAL_HELP.fullmatch(text)
    ]
    return argument_rows + [row for _, group in _groups(command) if group not in shared for row in group]


def _homes(shared: dict[tuple[str, ...], str], common: list[str]) -> dict[str, str]:
    """Map each row to the section that documents it: a section of shared options, or else the first command that has it."""
    homes = {row: name for name, command in reversed(COMMANDS.items()) for row in _rows(command, shared)}
    homes |= {row: f"{heading} options" for rows, heading in shared.items() for row in rows}
    return homes | dict.fromkeys(common, f"{_COMMON} options")


def _section(name: str, shared: dict[tuple[str, ...], str], homes: dict[str, str], notes: str) -> str:
    command = COMMANDS[name]
    groups, rows = _groups(command), _rows(command, shared)
    usage = " ".join((*metavars.usage(command), *["[--json]"] * ("--json" in options(name))))
    # An example with one argument and no option only repeats the usage.
    has_example = len(command.epilog.split()) > len(name.split()) + 1
    # Arguments and required options are always shown inline, never behind a link.
    inline_rows = [row for row in rows if homes[row] == name or _REQUIRED in row or not row.startswith("- `-")]
    links = [f"[`{_name(row)}`]({_anchor(homes[row])})" for row in rows if row not in inline_rows]
    links += [
        f"[{title.lower()}]({_anchor(f'{title} options')})"
        for title, group in groups
        if group in shared and title != _CONNECTION
    ]
    parts = (
        f"### {name}\n{f'`{usage}`: ' if usage else ''}{_text(command.help)}",
        has_example and f"```sh\n{command.epilog}\n```",
        "\n".join(inline_rows),
        links and f"Also: {', '.join(links)}.",
        notes and f"{_NOTES}\n{notes}",
    )
    return "\n\n".join(part for part in parts if part)


def _command_list(commands: set[str]) -> str:
    """Format a list of commands. If it has all commands of a group, the group's name replaces them."""
    covered = [
        name for name in TABLE if {command for command in COMMANDS if f"{command} ".startswith(f"keelfs {name} ")} <= commands
    ]
    return ", ".join(f"`{name}`" for name in covered if name.rpartition(" ")[0] not in covered)


def _shared_section(heading: str, rows: Iterable[str]) -> str:
    text = "\n".join((f"### {heading} options\n", *rows))
    if heading != _CONNECTION:
        return text
    users = {name for name, command in COMMANDS.items() if heading in dict(_groups(command))}
    return (
        f"{text}\n- `--admin`: The server's administration address, if it is not its port + 1.\n\n"
        f"All commands have these options, except {_command_list(COMMANDS.keys() - users)}.\n"
        f"These lack only `--admin`: {_command_list({name for name in users if '--admin' not in options(name)})}."
    )


def page(old: str) -> str:
    """Return the page `old` with its generated sections rebuilt."""
    (before,) = _GENERATED.findall(old)
    sections = re.findall(r"^### (keelfs [^\n]*)\n(.*?)(?=^###? |\Z)", before, re.MULTILINE | re.DOTALL)
    notes = {name: text.partition(_NOTES)[2].strip() for name, text in sections}
    shared, common = _shared_groups(), _common_rows()
    homes = _homes(shared, common)
    index = [
        f"| {heading} | {' · '.join(_link(name) for name in rows if ' ' not in name)} |" for heading, rows in SECTIONS.items()
    ]
    parts = (
        "## Commands\n<!-- `python -m tests.command_reference` writes this section and the next. Edit only the notes. -->",
        "\n".join(("| | commands |", "|---|---|", *index)),
        *(_section(name, shared, homes, notes.get(name, "")) for name in COMMANDS),
        "## Shared options",
        _shared_section(_COMMON, common),
        *(_shared_section(heading, rows) for rows, heading in shared.items()),
    )
    return old.replace(before, "\n\n".join(parts) + "\n\n")


def _link(word: str) -> str:
    """Return a Markdown link to a command, or to the first command of a group."""
    return f"[{word}]({_anchor(next(name for name in COMMANDS if name.split()[1] == word))})"


def completion_table() -> str:
    """The text of `completions.TABLE`."""
    users = defaultdict[str, list[str]](list)
    for name, command in COMMANDS.items():
        for option in _options(command):
            flags = [*option.opts[:-1], "/".join([option.opts[-1], *option.secondary_opts])]
            choices = [item.value for item in option.shell_complete(typer.Context(command), "")]
            traits = {trait: value for trait in ("is_flag", "multiple", "help") if (value := getattr(option, trait))}
            users[json.dumps({"flags": flags, "choices": choices, **traits})].append(name.removeprefix("keelfs "))
    return "".join(f"[{option}, {json.dumps(names)}]\n" for option, names in sorted(users.items()))


if __name__ == "__main__":
    PAGE.write_text(page(PAGE.read_text()))
    completions.TABLE.write_text(completion_table())
