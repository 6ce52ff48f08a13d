"""The changelog: one process follows a directory, always anew from where it was, while the others make files in it."""

from __future__ import annotations

import contextlib
import errno
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from jepsen.checkers import stream
from jepsen.workloads.workload import Hands
from keelfs.base.errors import ClientError
from keelfs.changes import Changes, Position, target_url
from keelfs.mount_client import calls_for

STREAM: Final = "changelog"
_BEGIN: Final = Position(0)
#: No node tells anything now; a program would ask again, and so does this one.
_NOBODY: Final = errno.EHOSTUNREACH
#: On a full disk the oldest records go first.
_TRIMMED: Final = errno.ERANGE
_PAUSE_S: Final = 0.2
_MAKING: Final = ("create", "mknod")


class ChangesWorkload:
    name = "changes"
    promise = "Whoever follows the changelog is told every change once, in order, whatever node tells it."

    def prepare(self, root: Path) -> None:
        """Nothing is needed."""

    def program(self, root: Path, hands: Hands) -> Callable[[], None]:
        position = _BEGIN

        def make() -> None:
            name = hands.name()
            hands.ask("append", STREAM, name, lambda: os.mknod(root / name))

        def follow() -> None:
            nonlocal position
            reached = [position]
            # Often in the middle of an entry of the log.
            most = hands.rng.choice((5, 50, 10_000))
            if hands.ask("follow", STREAM, str(position), lambda: told(root, reached, most), (_NOBODY,), changes=False).ok:
                position = reached[0]
            time.sleep(_PAUSE_S)

        return follow if (hands.client, hands.process) == (0, 0) else make

    def finish(self, root: Path, hands: Hands) -> None:
        whole = hands.ask("read", STREAM, None, lambda: told(root, [_BEGIN], 1 << 30), (_TRIMMED,), changes=False)
        if not whole.ok:
            hands.ask("tail", STREAM, None, lambda: told(root, [oldest(root)], 1 << 30), changes=False)

    check = staticmethod(stream.check)


def told(root: Path, reached: list[Position], most: int) -> list[list[object]]:
    """What was made since `reached`, which is moved on. Raises OSError."""
    found: list[list[object]] = []
    try:
        url = target_url(os.fspath(root))
        client = calls_for(str(url), "")
        with Changes(client, volume=url.volume, path=url.subdir, after=reached[0], done=True, once=True) as changes:
            for change in changes:
                reached[0] = change.position
                if change.op in _MAKING and change.path is not None:
                    found.append([list(change.position), os.path.basename(change.path).decode()])
                if len(found) >= most:
                    break
            else:
                reached[0] = changes.position or reached[0]
    except ClientError as error:
        raise OSError(error.errno or _NOBODY, str(error)) from error
    return found


def oldest(root: Path) -> Position:
    """Where the changes begin that are still kept. Raises OSError."""
    try:
        with contextlib.closing(calls_for(str(target_url(os.fspath(root))), "")) as client:
            return Position(client.changelog_stat().first - 1)
    except ClientError as error:
        raise OSError(_NOBODY, str(error)) from error
