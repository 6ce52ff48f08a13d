"""The Python API of the changelog: the changes in a cluster, volume or directory, from all mounts, in order.

    from keelfs.rpc.changes import watch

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
from keelfs.protocol.file_calls import FileCalls
from keelfs.protos import changelog_pb2, text_names
from keelfs.rpc.mount_client import calls_for

RETRY_TIMEOUT_S: Final = 60.0
_RETRY_DELAY_S: Final = 0.3
_POSITION: Final = re.compile(r"(\d{1,19})(?:\.(\d{1,9}))?")
_WHOLE_ENTRY: Final = 2**32


class Position(NamedTuple):
    """A position in the changelog, just after a change.

    `4711.3` is after operation 3 of log entry 4711, and `4711` is after the whole entry.
    """

    index: int  # type: ignore[assignment]  # hides tuple.index, which is not needed here
    item: int = _WHOLE_ENTRY

    @classmethod
    def parse(cls, text: str) -> Position:
        """Parse a position such as `4711` or `4711.3`. Raises ClientError."""
        match = _POSITION.fullmatch(text)
        if match is None:
            raise ClientError(
                f"{text!r} is not a position; write it as it was shown, for example 4711 or 4711.3", exit_code=ExitCode.USAGE
            )
        return cls(int(match[1]), _WHOLE_ENTRY if match[2] is None else int(match[2]))

    def __str__(self) -> str:
        return str(self.index) if self.item == _WHOLE_ENTRY else f"{self.index}.{self.item}"


@dataclass(frozen=True, slots=True)
class Change:
    """One operation in the changelog.

    Paths are relative to the volume's root at the time of the change. A path is None if it is unknown or the operation has
    none. `errno` is 0 if the operation succeeded. `unchanged` means that it had already taken effect.
    """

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
    def of(cls, message: changelog_pb2.Change) -> Change:
        return cls(
            position=Position(message.index, message.item),
            time_ns=message.time_ns,
            op=message.op,
            volume=message.volume,
            path=text_names.read(message, "path") or None,
            new_path=text_names.read(message, "new_path") or None,
            ino=message.inode,
            uid=message.uid if message.HasField("uid") else None,
            gid=message.gid if message.HasField("gid") else None,
            session=message.session,
            client=message.client,
            identity=message.identity,
            errno=message.errno,
            unchanged=message.unchanged,
            details=json.loads(message.details_json or "{}"),
        )

    def as_json(self) -> dict[str, Any]:
        """Return the change in the stable schema of docs/reference/changelog.md. `os.fsencode` restores a path's bytes."""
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
    """An endless iterator over changes, and a context manager. `position` is just after the last change returned."""

    def __init__(
        self,
        client: FileCalls,
        *,
        volume: str = "",
        path: bytes = b"",
        after: Position | None = None,
        done: bool = False,
        once: bool = False,
        patience_s: float = RETRY_TIMEOUT_S,
        before_retry: Callable[[], None] = lambda: None,
    ) -> None:
        """Iterate from the position `after`, or from now if it is None. Closing the iterator also closes `client`.

        With `done`, yield only changes that took effect. With `once`, stop after catching up. If no node responds for
        `patience_s` seconds, the iteration raises ClientError.
        """
        self._client = client
        self._base_request: Final = changelog_pb2.WatchRequest(volume=volume, raw_path=path, effective_only=done, once=once)
        self._digest = b""
        self._patience_s = patience_s
        self._before_retry = before_retry
        self._source = self._stream()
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

    def _stream(self) -> Generator[Change, None, None]:
        last_contact_s, had_contact = time.monotonic(), False
        while True:
            try:
                request = self._request()
                # `once`, `from_now` and a path are all interpreted against the current state. So first wait until the changelog
                # has the changes that are still in the mounts' journals.
                if not had_contact and (request.once or request.from_now or request.raw_path):
                    self._client.sync_changelog(request.volume)
                for batch in self._client.watch(request):
                    last_contact_s, had_contact = time.monotonic(), True
                    yield from self._new_changes(batch)
            except ClientError as error:
                # After a first success, a refused connection means that the node is stopping or starting.
                is_connection_refused = error.exit_code == ExitCode.DENIED and not error.errno
                is_transient = error.exit_code == ExitCode.UNAVAILABLE or (had_contact and is_connection_refused)
                if not is_transient or time.monotonic() > last_contact_s + self._patience_s:
                    raise
                time.sleep(_RETRY_DELAY_S)
                self._before_retry()
            else:
                return

    def _request(self) -> changelog_pb2.WatchRequest:
        request, position = changelog_pb2.WatchRequest(), self.position
        request.CopyFrom(self._base_request)
        if position is None:
            request.from_now = True
        elif position.item != _WHOLE_ENTRY:  # the rest of that entry is still to come
            request.after = max(position.index - 1, 0)
        else:
            request.after, request.digest = position.index, self._digest
        return request

    def _new_changes(self, batch: changelog_pb2.Changes) -> Iterator[Change]:
        self.has_gap |= batch.has_gap
        for message in batch.changes:
            change = Change.of(message)
            if self.position is None or change.position > self.position:
                self.position, self._digest = change.position, b""
                yield change
        if self.position is None or batch.index >= self.position.index:
            self.position, self._digest = Position(batch.index), batch.digest


def watch(target: str | os.PathLike[str], *, after: Position | None = None, done: bool = True, admin: str = "") -> Changes:
    """Watch the changes below `target`: a path on a mount, or keel://host[:port]/volume[/subdir]. Raises ClientError.

    The directory is tracked by its inode, so it may be renamed. Moving a file out of it is reported, but later changes to that
    file are not.
    """
    url = target_url(os.fspath(target))
    return Changes(calls_for(os.fspath(target), admin), volume=url.volume, path=url.subdir, after=after, done=done)


def target_url(target: str) -> VolumeUrl:
    """Resolve a URL or a path on a mount to its volume and directory. Raises ClientError."""
    url, path = volume_path(target)
    return replace(url, subdir=path)
