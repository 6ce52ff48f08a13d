"""Selects files by name, size, owner and age, for `keelfs find` and for the rules of policies.

A file's age does not depend on its mtime or atime, which programs such as tar(1) set back:
 - It was *modified* at its ctime, or when a directory above it was moved to another directory, whichever is later.
 - It was *used* when it was modified or read, whichever is later.
"""

from __future__ import annotations

import errno
import fnmatch
import re
from dataclasses import dataclass, replace
from typing import Final

from keelfs.core.errors import FsError
from keelfs.core.lifecycle.clock import Cutoffs
from keelfs.core.lifecycle.uses import UseMap
from keelfs.core.model import Inode

PATTERNS_MAX: Final = 8
PATTERN_BYTES_MAX: Final = 255
#: Matches a bracket expression, and captures its negation and its characters. Only ASCII is accepted, because a range beyond it
#: would take milliseconds to compile.
_BRACKETS: Final = re.compile(rb"\[([!^]?+)([ -~][ -\\^-~]*)\]")


@dataclass(frozen=True, slots=True)
class FileSelection:
    """Conditions that a file must all meet; None stands for no condition. Raises FsError (EINVAL) for invalid patterns."""

    names: tuple[bytes, ...] = ()  # patterns as in the shell, of which one must match the whole name
    larger: int | None = None  # in bytes
    smaller: int | None = None
    uid: int | None = None
    gid: int | None = None
    unmodified_ns: int | None = None
    unused_ns: int | None = None

    def __post_init__(self) -> None:
        if len(self.names) > PATTERNS_MAX or not all(0 < len(name) <= PATTERN_BYTES_MAX for name in self.names):
            raise FsError(errno.EINVAL, f"give at most {PATTERNS_MAX} patterns, each of 1 to {PATTERN_BYTES_MAX} bytes")
        if any(b"/" in name for name in self.names):
            raise FsError(errno.EINVAL, "a pattern applies to one name, so it cannot contain a slash")
        # fnmatch would take these literally, and so select other files than the shell.
        if any(b"\\" in name or b"[:" in name or b"[" in _BRACKETS.sub(b"", name) for name in self.names):
            reason = "a pattern has no backslashes or [:classes:], and its brackets must enclose ASCII characters"
            raise FsError(errno.EINVAL, f"{reason}; write for example [0-9], or [[] for a bracket")

    def at_any_age(self) -> FileSelection:
        return replace(self, unmodified_ns=None, unused_ns=None)

    def includes(self, other: FileSelection) -> bool:
        """Whether this is sure to select every file that `other` selects."""
        return (
            self.at_any_age() in (FileSelection(), other.at_any_age())
            and (self.unused_ns is None or (other.unused_ns is not None and self.unused_ns <= other.unused_ns))
            and (self.unmodified_ns or 0) <= max(other.unmodified_ns or 0, other.unused_ns or 0)
        )


def _expression(pattern: bytes) -> str:
    """Translate a pattern into a regular expression. Unlike the shell, fnmatch negates a set only with `!`."""
    normalized = _BRACKETS.sub(lambda match: b"[!%b]" % match[2] if match[1] else match[0], pattern)
    return fnmatch.translate(normalized.decode(errors="surrogateescape"))


def modified_ns(inode: Inode, moved_ns: int) -> int:
    """Return when a file was last modified. `moved_ns` is the time of the last move of any directory above it."""
    return inode.ctime_ns if inode.ctime_ns > moved_ns else moved_ns  # much faster than max()


def used_ns(inode: Inode, moved_ns: int, uses: UseMap) -> int:
    """Return when a file was last used. A read counts as the end of its day, which may be in the future."""
    changed_ns, read_ns = modified_ns(inode, moved_ns), uses.read_ns(inode.ino)
    return changed_ns if changed_ns > read_ns else read_ns


class FileMatcher:
    """Matches files against a selection, with the age cutoffs fixed at one moment."""

    def __init__(self, selection: FileSelection, cutoffs: Cutoffs, uses: UseMap) -> None:
        self._selection = selection
        self._uses = uses
        self._names = re.compile("|".join(map(_expression, selection.names))) if selection.names else None
        self._modified_before = None if selection.unmodified_ns is None else cutoffs.before(selection.unmodified_ns)
        self._used_before = None if selection.unused_ns is None else cutoffs.before(selection.unused_ns)

    def matches_name(self, name: bytes) -> bool:
        return self._names is None or self._names.match(name.decode(errors="surrogateescape")) is not None

    def matches_inode(self, inode: Inode, moved_ns: int) -> bool:
        """Whether the file meets all conditions other than those on its name."""
        selection = self._selection
        return (
            (selection.uid is None or inode.uid == selection.uid)
            and (selection.gid is None or inode.gid == selection.gid)
            and (selection.larger is None or inode.size > selection.larger)
            and (selection.smaller is None or inode.size < selection.smaller)
            and (self._modified_before is None or modified_ns(inode, moved_ns) < self._modified_before)
            and (self._used_before is None or used_ns(inode, moved_ns, self._uses) < self._used_before)
        )
