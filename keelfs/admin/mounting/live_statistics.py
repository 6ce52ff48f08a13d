"""Asks a running mount for its statistics (keelfs/client/statistics/endpoint.py).

No path on the mount is accessed, so this works while the mount waits for its servers or its store.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
from collections.abc import Generator, Iterator
from io import BufferedReader
from pathlib import Path
from typing import Any, Final

from google.protobuf.message import DecodeError

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.client.statistics.operation_log import Filter, LoggedOperation, OperationBatch
from keelfs.config.mounted import statistics_socket_path
from keelfs.config.runtime_dir import runtime_dirs_of
from keelfs.config.target import located, mount_of
from keelfs.protos.report_pb2 import MountReport

ANSWER_S: Final = 20.0
_BYTES_MAX: Final = 64 << 20  # of a report or a line: root may be asking the mount of another user


def report_of(path: Path, timeout_s: float = ANSWER_S) -> MountReport:
    """The current report of the mount that holds `path`. Raises ClientError."""
    with _asking(path, {"ask": "report"}, timeout_s) as answer:
        data = answer.read(_BYTES_MAX)
        if not data:
            raise _turned_away(path)
        return MountReport.FromString(data)


def recent(path: Path, wanted: Filter, seconds: float) -> OperationBatch:
    """The samples of the last `seconds`, with the span that they cover. Raises ClientError."""
    operations: list[LoggedOperation] = []
    with _asking(path, {"ask": "recent", "seconds": seconds, "filter": wanted}, ANSWER_S) as answer:
        for batch in _batches(answer):
            operations += batch.operations
            if batch.span_ns:
                return batch._replace(operations=operations)
    raise _turned_away(path)


def follow(path: Path, wanted: Filter) -> Generator[OperationBatch, None, None]:
    """An empty batch when the mount has begun, then its requests until it ends. Raises ClientError."""
    has_begun = False
    with _asking(path, {"ask": "follow", "filter": wanted}, None) as answer:
        for batch in _batches(answer):
            has_begun = True
            yield batch
    if not has_begun:
        raise _turned_away(path)


def _batches(answer: BufferedReader) -> Iterator[OperationBatch]:
    while (line := answer.readline(_BYTES_MAX)).endswith(b"\n"):
        operations, missed, span_ns = json.loads(line)
        yield OperationBatch([LoggedOperation(*one) for one in operations], int(missed), span_ns)


@contextlib.contextmanager
def _asking(path: Path, question: dict[str, Any], timeout_s: float | None) -> Iterator[BufferedReader]:
    with socket.socket(socket.AF_UNIX) as line:
        line.settimeout(timeout_s)
        try:
            _connect(line, located(str(path)))
            line.sendall(json.dumps(question).encode() + b"\n")
            with line.makefile("rb") as answer:
                yield answer
        except (TimeoutError, BlockingIOError):
            raise ClientError(
                f"the process of the mount on {path} does not answer; check with ps whether it is stopped",
                exit_code=ExitCode.UNAVAILABLE,
            ) from None
        except ConnectionError:
            raise _turned_away(path) from None
        except (ValueError, TypeError, DecodeError) as error:
            raise ClientError(f"cannot read the answer of the mount on {path}; use the same release of keelfs") from error


def _connect(line: socket.socket, path: Path) -> None:
    """Connect to a mount's statistics. Try `path` itself first: the mount may be detached, or made through a link."""
    mount = mount_of(path)
    user = os.geteuid() if mount is None else mount.user
    if os.geteuid() not in (0, user):
        raise ClientError(
            f"user {user} has mounted {path}; run the command as that user, or as root", exit_code=ExitCode.DENIED
        )
    for mountpoint in (path,) if mount is None else (path, mount.mountpoint):
        for directory in runtime_dirs_of(user):
            with contextlib.suppress(FileNotFoundError, ConnectionRefusedError):
                line.connect(os.fspath(statistics_socket_path(mountpoint, directory)))
                return
    if mount is None:
        raise ClientError(f"{path} is not on a KeelFS mount; `findmnt -t fuse.keelfs` lists them", exit_code=ExitCode.USAGE)
    raise ClientError(
        f"the mount on {mount.mountpoint} offers no statistics: its process has ended, runs in another container, or was "
        "started with KEELFS_STATISTICS=0. For a bind mount, name the original mountpoint",
        exit_code=ExitCode.UNAVAILABLE,
    )


def _turned_away(path: Path) -> ClientError:
    return ClientError(
        f"the mount on {path} has closed the connection: it is ending, or has too many readers. Stop some `keelfs client log`",
        exit_code=ExitCode.UNAVAILABLE,
    )
