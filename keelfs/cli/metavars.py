"""The metavars (placeholders for values) that `--help` shows instead of typer's Python types."""

from __future__ import annotations

from typing import Any, Final

#: Maps each metavar to the options that use it. An option is listed by its full name, or by the last word of its name.
_OPTIONS: Final = {
    "COUNT": "backups count depth files inodes jobs limit nodes replicas sessions",
    "DIR": "admin-secret certs data",
    "DURATION": "attr-cache changelog-keep delay entry-cache grace interval retention than timeout ttl",
    "FILE": "ca cert key record report settings",
    "HOST:PORT": "admin advertise-client listen peer",
    "NAME": "backup client driver node operator profile to",
    "NAME,...": "clients operation",
    "OPTION,...": "o",
    "PATH": "socket",
    "SERVER": "source",
    "SIZE": "big bytes capacity inline rate small",
    "USERS": "squash",
    "WHEN": "expires",
    "WORD": "consistency sort",
}
_WORDS: Final = {option: word for word, options in _OPTIONS.items() for option in options.split()}


def of_option(option: Any) -> str:
    """Return an option's default metavar: from the table, or else the last word of its name (`--cache-dir DIR`)."""
    name = max(option.opts, key=len).lstrip("-")
    last: str = name.rpartition("-")[2]
    return _WORDS.get(name) or _WORDS.get(last) or last.upper()


def of_argument(argument: Any) -> str:
    """Return an argument's metavar, with an ellipsis if the argument may be repeated."""
    word: str = (argument.metavar or argument.name.upper()).removesuffix("...")
    return (word[1:-1] if word.startswith("[") else word) + ("..." if argument.nargs < 0 else "")


def usage(command: Any) -> list[str]:
    """Return a command's arguments for its usage line, with the optional ones in brackets."""
    arguments = [parameter for parameter in command.params if parameter.param_type_name == "argument"]
    return [of_argument(argument) if argument.required else f"[{of_argument(argument)}]" for argument in arguments]
