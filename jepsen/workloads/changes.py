"""The changelog workload: one process follows a directory, repeatedly resuming its stream, while the others create files."""

from __future__ import annotations

import errno
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from jepsen.checkers import stream
from jepsen.workloads.workload import Recorder
from keelfs.base.errors import ClientError
from keelfs.protocol import cursors
from keelfs.rpc.changes import BEGINNING, Changes, WatchRefused, target_url
from keelfs.rpc.mount_client import calls_for

STREAM: Final = "changelog"
#: No node is serving the changelog at the moment. The reader retries, as a real program would.
_UNAVAILABLE: Final = errno.EHOSTUNREACH
#: The oldest records were trimmed, as happens on a full disk.
_TRIMMED: Final = errno.ERANGE
_PAUSE_S: Final = 0.2
_CREATE_OPS: Final = ("create", "mknod")


class ChangesWorkload:
    name = "changes"
    promise = "A reader of the changelog receives every change once and in order, from any node."

    def prepare(self, root: Path) -> None:
        """No setup is needed."""

    def program(self, root: Path, recorder: Recorder) -> Callable[[], None]:
        position = BEGINNING

        def make() -> None:
            name = recorder.name()
            recorder.invoke("append", STREAM, name, lambda: os.mknod(root / name))

        def follow() -> None:
            nonlocal position
            cursor = [position]
            # The small limits often end a read in the middle of a log entry.
            limit = recorder.rng.choice((5, 50, 10_000))
            if recorder.invoke(
                "follow", STREAM, position, lambda: read_creations(root, cursor, limit), (_UNAVAILABLE,), changes=False
            ).ok:
                position = cursor[0]
            time.sleep(_PAUSE_S)

        return follow if (recorder.client, recorder.process) == (0, 0) else make

    def finish(self, root: Path, recorder: Recorder) -> None:
        full_read = recorder.invoke(
            "read", STREAM, None, lambda: read_creations(root, [BEGINNING], 1 << 30), (_TRIMMED,), changes=False
        )
        if not full_read.ok:
            recorder.invoke("tail", STREAM, None, lambda: read_creations(root, [oldest(root)], 1 << 30), changes=False)

    check = staticmethod(stream.check)


def read_creations(root: Path, cursor: list[str], limit: int) -> list[list[object]]:
    """Return [position, name] for up to `limit` files created after `cursor[0]`, and advance the cursor. Raises OSError."""
    creations: list[list[object]] = []
    try:
        url = target_url(os.fspath(root))
        client = calls_for(str(url), "")
        with Changes(client, volume=url.volume, path=url.subdir, after=cursor[0], done=True, once=True) as changes:
            for change in changes:
                cursor[0] = change.cursor
                if change.op in _CREATE_OPS and change.path is not None:
                    creations.append([_order(change.cursor), os.path.basename(change.path).decode()])
                if len(creations) >= limit:
                    break
            else:
                cursor[0] = changes.cursor or cursor[0]
    except ClientError as error:
        raise OSError(error.errno or _UNAVAILABLE, str(error)) from error
    return creations


def _order(cursor: str) -> list[int]:
    """Return numbers by which the checker can order changes."""
    place = cursors.decode(cursor)
    return [place.position.count, place.record, place.item]


def oldest(root: Path) -> str:
    """Return the cursor just before the oldest retained change. Raises OSError."""
    try:
        url = target_url(os.fspath(root))
        with Changes(calls_for(str(url), ""), volume=url.volume, path=url.subdir, after=BEGINNING) as changes:
            return changes.start()
    except WatchRefused as refusal:
        return refusal.cursor
    except ClientError as error:
        raise OSError(_UNAVAILABLE, str(error)) from error
