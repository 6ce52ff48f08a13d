"""The Python API of the changelog: the changes in a cluster, volume or directory, from all mounts, in order.

    from keelfs.changes import watch

    with watch("/mnt/home/projects") as changes:
        for change in changes:
            print(change.op, change.path, change.position)

When its node stops, a stream continues at another one, without gap or duplicate. A program that saves `change.position` can
continue from there after a restart. Calls block; a stream belongs to one thread.
"""

from __future__ import annotations

import errno as _errno
import json
import os
import re
import time
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple, Self

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.client.volume_url import VolumeUrl
from keelfs.config.target import volume_path
from keelfs.mount_client import calls_for
from keelfs.protocol.file_calls import FileCalls
from keelfs.protos import changelog_pb2, text_names

PATIENCE_S: Final = 60.0
_AGAIN_S: Final = 0.3
_POSITION: Final = re.compile(r"(\d{1,19})(?:\.(\d{1,9}))?")
_WHOLE: Final = 2**32


class Position(NamedTuple):
    """A position after a change: the log entry, and the operation in it. Written `4711.3`; `4711` means the whole entry."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which is not needed here
    item: int = _WHOLE

    @classmethod
    def parse(cls, text: str) -> Position:
        """Parse a position such as `4711` or `4711.3`. Raises ClientError."""
        found = _POSITION.fullmatch(text)
        if found is None:
            raise ClientError(
                f"{text!r} is not a position; write it as it was shown, for example 4711 or 4711.3", exit_code=ExitCode.USAGE
            )
        return cls(int(found[1]), _WHOLE if found[2] is None else int(found[2]))

    def __str__(self) -> str:
        return str(self.index) if self.item == _WHOLE else f"{self.index}.{self.item}"


@dataclass(frozen=True, slots=True)
class Change:
    """One operation. Paths are bytes, relative to the volume's root at that time; None: unknown, or the op has none. `errno` 0:
    the operation succeeded; `unchanged`: it had taken effect before."""

    position: Position
    time_ns: int
    op: str
    volume: str
    path: bytes | None
    new_path: bytes | None
    ino: int
    uid: int | None
    gid: int | None
    session: int
    client: str
    errno: int
    unchanged: bool
    details: dict[str, Any]
    identity: str = ""  # authenticated by the server; `client` is how the mount describes itself

    @classmethod
    def of(cls, told: changelog_pb2.Change) -> Change:
        return cls(
            position=Position(told.index, told.item),
            time_ns=told.time_ns,
            op=told.op,
            volume=told.volume,
            path=text_names.read(told, "path") or None,
            new_path=text_names.read(told, "new_path") or None,
            ino=told.inode,
            uid=told.uid if told.HasField("uid") else None,
            gid=told.gid if told.HasField("gid") else None,
            session=told.session,
            client=told.client,
            identity=told.identity,
            errno=told.errno,
            unchanged=told.unchanged,
            details=json.loads(told.details_json or "{}"),
        )

    def as_json(self) -> dict[str, Any]:
        """The stable schema of docs/reference/changelog.md. Bytes become text with escapes that os.fsencode undoes."""
        return {
            "position": str(self.position),
            "time_ns": self.time_ns,
            "op": self.op,
            "volume": self.volume or None,
            "path": None if self.path is None else os.fsdecode(self.path),
            "new_path": None if self.new_path is None else os.fsdecode(self.new_path),
            "ino": self.ino or None,
            "uid": self.uid,
            "gid": self.gid,
            "session": self.session or None,
            "client": self.client or None,
            "identity": self.identity or None,
            "error": _errno.errorcode.get(self.errno, str(self.errno)) if self.errno else None,
            "unchanged": self.unchanged,
            "details": self.details,
        }


class Changes:
    """An endless iterator over changes, and a context manager. `position`: after the last change returned."""

    def __init__(
        self,
        client: FileCalls,
        *,
        volume: str = "",
        path: bytes = b"",
        after: Position | None = None,
        done: bool = False,
        once: bool = False,
        patience_s: float = PATIENCE_S,
        before_retry: Callable[[], None] = lambda: None,
    ) -> None:
        """`after` None: start now. `done`: only changes that took effect. `once`: end at the present. `patience_s`: how long
        all nodes may be silent before ClientError is raised. Closing this also closes the client."""
        self._client = client
        self._wanted: Final = changelog_pb2.WatchRequest(volume=volume, raw_path=path, effective_only=done, once=once)
        self._digest = b""
        self._patience_s = patience_s
        self._before_retry = before_retry
        self._source = self._all()
        self.position = after
        self.has_gap = False  # with `once`: a period in which the cluster was a mirror has been skipped

    def __iter__(self) -> Iterator[Change]:
        return self._source

    def __next__(self) -> Change:
        return next(self._source)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._source.close()
        self._client.close()

    def _all(self) -> Generator[Change, None, None]:
        last_contact_s, had_contact = time.monotonic(), False
        while True:
            try:
                request = self._request()
                if not had_contact and (request.once or request.from_now or request.raw_path):  # these refer to the present
                    self._client.sync_changelog(request.volume)
                for told in self._client.watch(request):
                    last_contact_s, had_contact = time.monotonic(), True
                    yield from self._take(told)
            except ClientError as error:
                # After a first success, a refused connection means that the node is stopping or starting.
                unconnected = error.exit_code == ExitCode.DENIED and not error.errno
                passes = error.exit_code == ExitCode.UNAVAILABLE or (had_contact and unconnected)
                if not passes or time.monotonic() > last_contact_s + self._patience_s:
                    raise
                time.sleep(_AGAIN_S)
                self._before_retry()
            else:
                return

    def _request(self) -> changelog_pb2.WatchRequest:
        request, at = changelog_pb2.WatchRequest(), self.position
        request.CopyFrom(self._wanted)
        if at is None:
            request.from_now = True
        elif at.item != _WHOLE:  # the rest of that entry is still to come
            request.after = max(at.index - 1, 0)
        else:
            request.after, request.digest = at.index, self._digest
        return request

    def _take(self, told: changelog_pb2.Changes) -> Iterator[Change]:
        self.has_gap |= told.has_gap
        for one in told.changes:
            change = Change.of(one)
            if self.position is None or change.position > self.position:
                self.position, self._digest = change.position, b""
                yield change
        if self.position is None or told.index >= self.position.index:
            self.position, self._digest = Position(told.index), told.digest


def watch(target: str | os.PathLike[str], *, after: Position | None = None, done: bool = True, admin: str = "") -> Changes:
    """The changes below `target`: a path on a mount, or keel://host[:port]/volume[/subdir]. Raises ClientError.

    A directory is followed by its inode, so it may be renamed. Moving something out of it is reported; later changes to that
    are not.
    """
    url = target_url(os.fspath(target))
    return Changes(calls_for(os.fspath(target), admin), volume=url.volume, path=url.subdir, after=after, done=done)


def target_url(target: str) -> VolumeUrl:
    """The volume and directory that a URL or a path on a mount means. Raises ClientError."""
    url, path = volume_path(target)
    return replace(url, subdir=path)
