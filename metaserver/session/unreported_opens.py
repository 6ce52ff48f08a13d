"""Protects the files that a mount may have opened under exclusive leases that were revoked (invariant L6).

A leaseholder opens files without asking, and reports them when it returns the lease. After a revocation, the leader learns of
them only from the session's next attach. Until then, or until the session ends, a file that leaves one of these directories is
presumed open in the session. Other mounts need not wait, and files elsewhere are freed as usual.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from keelfs.core.declaration import Does
from keelfs.core.entry import Item, Result
from keelfs.core.model import Inode
from keelfs.core.operations import types_that

_MAKING: Final = types_that(Does.MAKE_INODE)
_REMOVING: Final = types_that(Does.REMOVE_NAME)


@dataclass(slots=True)
class _Absent:
    """A session that has not listed its open files since a revocation."""

    directories: set[int] = field(default_factory=set)
    presumed: dict[int, Callable[[], None]] = field(default_factory=dict)  # inode -> what ends the presumption
    # Files that others have made there since. It cannot have them open, and they could otherwise pile up without bound.
    newer: set[int] = field(default_factory=set)


class UnreportedOpens:
    """`presume` is that of OpenFiles."""

    def __init__(self, presume: Callable[[int, Container[int]], Callable[[], None]]) -> None:
        self._presume = presume
        self._absent: dict[int, _Absent] = {}  # by session
        self._sessions: dict[int, set[int]] = {}  # by directory

    @property
    def directories(self) -> Collection[int]:
        """The directories in which any file may be open."""
        return self._sessions

    def begin(self, session: int, directories: Iterable[int]) -> None:
        """Note that the session's leases on these directories were revoked."""
        for directory in directories:
            self._absent.setdefault(session, _Absent()).directories.add(directory)
            self._sessions.setdefault(directory, set()).add(session)

    def end(self, session: int) -> None:
        """Note that the session has listed its open files, or has ended."""
        if (absent := self._absent.pop(session, None)) is None:
            return
        for directory in absent.directories:
            self._sessions[directory].remove(session)
            if not self._sessions[directory]:
                del self._sessions[directory]
        for end_presumption in absent.presumed.values():
            end_presumption()

    def observe(self, items: Sequence[Item], results: Sequence[Result]) -> None:
        """Follow the files of these directories through an applied entry."""
        if not self._absent:
            return
        for item, result in zip(items, results, strict=True):
            if result.errno or result.again:
                continue
            for file, parent in result.survivors:
                self._on_left(file, parent)
            if type(item.op) in _REMOVING:
                for inode, directory in ((result.inode, result.parent), (result.other, result.parent2 or result.parent)):
                    if inode is not None and directory is not None:
                        self._on_left(inode, directory.ino)
            elif type(item.op) in _MAKING and result.inode is not None and not result.existed:
                for session in self._sessions.get(result.inode.parent, set()) - {item.session}:
                    self._absent[session].newer.add(result.inode.ino)

    def _on_left(self, inode: Inode, directory: int) -> None:
        for session in () if inode.is_dir else self._sessions.get(directory, ()):
            absent = self._absent[session]
            if inode.ino not in absent.newer and inode.ino not in absent.presumed:
                absent.presumed[inode.ino] = self._presume(inode.ino, (session,))
            if not inode.nlink:
                absent.newer.discard(inode.ino)
