"""The output of commands. Data goes to stdout, and messages to stderr. Tables and progress displays are not meant for scripts.

`--json` writes one JSON document to stdout and nothing else. Color and progress appear only on a terminal (rich obeys
NO_COLOR).

Names of files, clients and volumes, and error texts, come from other machines, and a terminal would obey control characters in
them. So all text for people passes through `plain`; JSON has its own escapes and keeps every byte.

Functions import terminal.py when they first need it: a mount and many commands start sooner without rich.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
import traceback
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from keelfs.base.printable import plain, quoted
from keelfs.base.proto_fields import is_repeated


def fail(message: str) -> None:
    """Print an error message. A write error (for example a log on a full disk) does not affect the command."""
    with contextlib.suppress(OSError):
        from keelfs.base.terminal import err

        # Render first and write directly, because rich would repeat a failed write with each later message.
        with err.capture() as text:
            err.print(plain(f"keelfs: {message}", keep="\n"), style="red", markup=False)
        err.file.write(text.get())
        err.file.flush()


def fail_by_bug(error: Exception) -> None:
    """Report a bug in KeelFS; KEELFS_DEBUG=1 adds the traceback."""
    if os.environ.get("KEELFS_DEBUG"):
        traceback.print_exception(error)
    fail(
        f"this is a bug in KeelFS: {type(error).__name__}: {error}\n"
        "Please report it with the output of the same command under KEELFS_DEBUG=1."
    )


def command(*words: object) -> str:
    """Return the shell-quoted command line `keelfs WORDS`, for the user to run."""
    return " ".join(map(quoted, ("keelfs", *words)))


def say(message: str) -> None:
    """Print a status message to stderr, ignoring write errors."""
    if sys.stderr is not None:  # None if the process was started with stderr closed
        with contextlib.suppress(OSError):
            sys.stderr.write(plain(message, keep="\n") + "\n")
            sys.stderr.flush()


def show(message: str) -> None:
    """Print one line of human-readable output to stdout."""
    from keelfs.base.terminal import out

    out.print(plain(message), markup=False)


def confirm(question: str) -> None:
    """Ask the user; exit the command unless the answer is yes."""
    import typer  # imported late, because the Python API must not load it

    typer.confirm(plain(question, keep="\n"), abort=True, err=True)


def emit_json(document: Any) -> None:
    """Print the command's output as JSON. Bytes are decoded with surrogate escapes, which os.fsencode reverses."""
    json.dump(document, sys.stdout, indent=2, sort_keys=False, default=_plain)
    sys.stdout.write("\n")


def fields_of(message: Any, *excluded: str) -> dict[str, Any]:
    """Convert a protobuf message to a dict for JSON, omitting the `excluded` fields at any depth.

    Unlike in protobuf's own JSON, 64-bit integers stay numbers. An unset optional scalar becomes None.
    """
    fields: dict[str, Any] = {}
    for field in (descriptor for descriptor in message.DESCRIPTOR.fields if descriptor.name not in excluded):
        value = getattr(message, field.name)
        if isinstance(value, Mapping):
            value = dict(value)
        elif is_repeated(field):
            value = [fields_of(element, *excluded) if field.message_type else element for element in value]
        elif field.message_type:
            value = fields_of(value, *excluded)
        elif field.has_presence and not message.HasField(field.name):
            value = None
        fields[field.name] = value
    return fields


def _plain(value: object) -> object:
    if isinstance(value, bytes):
        return value.decode("utf-8", "surrogateescape")
    raise TypeError(f"cannot write {type(value).__name__} as JSON")


def emit_table(title: str, columns: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Print the command's output as a table."""
    from keelfs.base.terminal import print_table

    print_table(title, columns, rows)


def emit_fields(fields: Iterable[tuple[str, object]]) -> None:
    """Print names and values, one pair per line."""
    pairs = list(fields)
    width = max((len(name) for name, _ in pairs), default=0)
    for name, value in pairs:
        show(f"{name:<{width}}  {value}")
