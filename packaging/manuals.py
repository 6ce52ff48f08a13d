"""Writes the man pages and the shells' completion scripts from the commands: `python manuals.py /usr/share`."""

from __future__ import annotations

import gzip
import os
import re
import sys
import textwrap
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import typer
from typer.completion import get_completion_script

from keelfs import __version__
from keelfs.cli import metavars, mount_helper
from keelfs.cli.command import heading_of
from keelfs.cli.main import make_app

_COMPLETIONS: Final = {
    "bash": "bash-completion/completions/keelfs",
    "zsh": "zsh/vendor-completions/_keelfs",
    "fish": "fish/vendor_completions.d/keelfs.fish",
}


def _escaped(text: str) -> str:
    text = text.replace("\\", r"\e").replace("-", r"\-").replace("'", r"\(aq").replace("`", r"\(ga")
    return "\n".join(rf"\&{line}" if line.startswith(".") else line for line in text.splitlines())


def _prose(text: str) -> str:
    return "\n.PP\n".join(_escaped(" ".join(part.split())) for part in text.split("\n\n"))


def _item(term: str, text: str) -> str:
    return f".TP\n\\fB{_escaped(term)}\\fR\n{_prose(text)}\n"


def _summary(command: Any) -> str:
    return " ".join(command.help.split()).partition(". ")[0].removesuffix(".")


def _page(name: str, number: int, summary: str, sections: dict[str, str]) -> str:
    day = time.strftime("%Y-%m-%d", time.gmtime(float(os.environ.get("SOURCE_DATE_EPOCH", time.time()))))
    head = f'.TH {name.upper()} {number} {day} "KeelFS {__version__}"\n.nh\n.ad l\n.SH NAME\n{name} \\- {_prose(summary)}\n'
    return head + "".join(f".SH {title.upper()}\n{text.strip()}\n" for title, text in sections.items())


def command_pages(command: Any, words: tuple[str, ...]) -> Iterator[tuple[str, str]]:
    """Yield the name and the text of the command's page, and of the pages of its subcommands."""
    name, sections = "-".join(words), defaultdict[str, str](str)
    subcommands = {
        word: subcommand for word, subcommand in sorted(getattr(command, "commands", {}).items()) if not subcommand.hidden
    }
    sections["Synopsis"] = _prose(" ".join((*words, "[OPTIONS]", *(["COMMAND"] if subcommands else metavars.usage(command)))))
    sections["Description"] = _prose(command.help)
    for word, subcommand in subcommands.items():
        sections["Commands"] += _item(f"{name}-{word}(1)", f"{_summary(subcommand)}.")
        yield from command_pages(subcommand, (*words, word))
    for parameter in command.params:
        if parameter.param_type_name == "argument":
            sections["Arguments"] += _item(metavars.of_argument(parameter), parameter.help or "")
        elif not parameter.hidden:
            flags, text = parameter.get_help_record(typer.Context(command))
            sections[heading_of(parameter)] += _item(re.sub(r"<[\w ]+>", metavars.of_option(parameter), flags), text)
    if command.epilog:
        sections["Examples"] = f".EX\n{_escaped(textwrap.dedent(command.epilog))}\n.EE"
    sections["See also"] = _prose(f"{'-'.join(words[:-1])}(1)" if words[1:] else "mount.keelfs(8)")
    yield name, _page(name, 1, _summary(command), sections)


def helper_page(name: str) -> str:
    """Return the page of the mount helper, under one of its names."""
    _, usage, description = str(mount_helper.__doc__).split("\n\n", 2)
    options = sorted((*(f"{setting}=" for setting in mount_helper.SETTINGS), *mount_helper.SWITCHES, *mount_helper.KERNELS))
    texts = {
        "Synopsis": usage,
        "Description": description,
        "Options": ", ".join(options),
        "See also": "keelfs-mount(1), fstab(5), mount(8)",
    }
    return _page(name, 8, "mount and unmount KeelFS volumes", {title: _prose(text) for title, text in texts.items()})


def write(share: Path) -> None:
    """Write all files below a directory such as /usr/share."""
    files = {f"man/man1/{name}.1.gz": text for name, text in command_pages(typer.main.get_command(make_app()), ("keelfs",))}
    files |= {
        f"man/man8/{name}.8.gz": helper_page(name) for name in ("mount.keelfs", "mount.fuse.keelfs", "umount.fuse.keelfs")
    }
    for shell, name in _COMPLETIONS.items():
        files[name] = get_completion_script(prog_name="keelfs", complete_var="_KEELFS_COMPLETE", shell=shell) + "\n"
    # Zsh loads this file at the first Tab. Call the function right away, so that this first Tab also completes.
    files[_COMPLETIONS["zsh"]] += "_keelfs_completion\n"
    for name, text in files.items():
        (share / name).parent.mkdir(parents=True, exist_ok=True)
        (share / name).write_bytes(gzip.compress(text.encode(), mtime=0) if name.endswith(".gz") else text.encode())


if __name__ == "__main__":
    write(Path(sys.argv[1]))
