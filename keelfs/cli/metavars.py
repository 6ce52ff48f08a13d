"""The words that stand for values in `--help`, where typer would show Python's types."""

from __future__ import annotations

from typing import Any, Final

#: For each word, the options that take such a value. An entry is a whole name, or the last word of names.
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
    """The word for an option without a `metavar`: from the table, or else its name's last word (`--cache-dir DIR`)."""
    name = max(option.opts, key=len).lstrip("-")
    last: str = name.rpartition("-")[2]
    return _WORDS.get(name) or _WORDS.get(last) or last.upper()


def of_argument(argument: Any) -> str:
    """The word for an argument, with an ellipsis if it may be repeated."""
    word: str = (argument.metavar or argument.name.upper()).removesuffix("...")
    return (word[1:-1] if word.startswith("[") else word) + ("..." if argument.nargs < 0 else "")


def usage(command: Any) -> list[str]:
    """The arguments of a command, the optional ones in brackets."""
    arguments = [one for one in command.params if one.param_type_name == "argument"]
    return [of_argument(one) if one.required else f"[{of_argument(one)}]" for one in arguments]
