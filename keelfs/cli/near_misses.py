"""Suggests commands for a word that is none: a typo, a command of another group, or the word of another tool."""

from __future__ import annotations

from collections.abc import Sequence
from difflib import get_close_matches
from typing import Final

from keelfs.cli.command_table import COMMANDS

_SYNONYMS: Final = (
    {"list", "ls"},
    {"show", "get", "info", "status", "stat"},
    {"remove", "rm", "rmr", "delete", "destroy", "unset", "revoke", "forget"},
    {"create", "add", "new", "init", "format", "mkfs"},
    {"umount", "unmount"},
    {"up", "start"},
    {"down", "stop"},
    {"summary", "usage", "du", "df"},
    {"clone", "cp"},
)
#: Commands that belong to a group by their meaning, but not by their name.
_ELSEWHERE: Final = {"volume": "format", "cluster": "status"}


def refusal(group: Sequence[str], words: Sequence[str]) -> str:
    """Say that the first of `words` is no command of the group, and name the likeliest ones."""
    found = _meant(" ".join(group), words[0])
    found = [longer for name in found if (longer := " ".join((name, *words[1:2]))) in COMMANDS] or found
    lines = [f"\n  keelfs {name}" for name in found]
    return f"No such command {words[0]!r}." + (" Did you mean:" if lines else "") + "".join(lines)


def _meant(group: str, word: str) -> list[str]:
    every = {name: name.rpartition(" ")[2] for name in COMMANDS}
    near = {name: last for name, last in every.items() if name.rpartition(" ")[0] == group or name == _ELSEWHERE.get(group)}
    same = next((one for one in _SYNONYMS if word in one), {word})
    typos = get_close_matches(word.lower(), set(near.values()), cutoff=0.7)
    far_typos = get_close_matches(word.lower(), set(every.values()), cutoff=0.8)
    # Somebody who names a group means that group. Without one, the group is probably what is missing.
    first = (near, same) if group else (every, {word})
    for names, wanted in (first, (near, same), (near, typos), (every, {word}), (every, same), (every, far_typos)):
        if found := [name for name, last in names.items() if last in wanted]:
            return found
    return []
