"""Suggests alternatives for an unknown command, which may be a typo, belong to another group, or come from another tool."""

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
_RELATED_COMMANDS: Final = {"volume": "format", "cluster": "status"}


def unknown_command_message(group: Sequence[str], words: Sequence[str]) -> str:
    """Return the error message for the unknown command `words[0]` in `group`, with the likeliest alternatives."""
    suggestions = _suggest(" ".join(group), words[0])
    with_next_word = [" ".join((name, *words[1:2])) for name in suggestions]
    suggestions = [name for name in with_next_word if name in COMMANDS] or suggestions
    lines = [f"\n  keelfs {name}" for name in suggestions]
    return f"No such command {words[0]!r}." + (" Did you mean:" if lines else "") + "".join(lines)


def _suggest(group: str, word: str) -> list[str]:
    anywhere = {name: name.rpartition(" ")[2] for name in COMMANDS}
    in_group = {
        name: last
        for name, last in anywhere.items()
        if name.rpartition(" ")[0] == group or name == _RELATED_COMMANDS.get(group)
    }
    synonyms = next((synonym_set for synonym_set in _SYNONYMS if word in synonym_set), {word})
    typos = get_close_matches(word.lower(), set(in_group.values()), cutoff=0.7)
    far_typos = get_close_matches(word.lower(), set(anywhere.values()), cutoff=0.8)
    # If the user has named a group, search that group first. Otherwise, the user has probably omitted the group.
    first_search = (in_group, synonyms) if group else (anywhere, {word})
    for names, last_words in (
        first_search,
        (in_group, synonyms),
        (in_group, typos),
        (anywhere, {word}),
        (anywhere, synonyms),
        (anywhere, far_typos),
    ):
        if matches := [name for name, last in names.items() if last in last_words]:
            return matches
    return []
