"""Splits a logged entry into single changes, each by one user.

Compound operations (`run` and `create_file`) become the changes that they consist of, and a commit of several users' data
becomes one change for each.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from keelfs.core import footprint
from keelfs.core.entry import SetAttrValid
from keelfs.core.ops.fallocate import KEEP_SIZE
from keelfs.metaserver.changelog.log import RecordBatch
from keelfs.metaserver.changelog.places import LoggedEntry
from keelfs.metaserver.errors import MetaserverError
from keelfs.protos import changelog_pb2, meta_pb2, raft_pb2


class Undescribed(MetaserverError):
    """The record at `index` has a source's entries without their results, as release 0.4.0 wrote them at a mirror."""

    def __init__(self, index: int) -> None:
        super().__init__(f"record {index} does not say what the source's entries did")
        self.index = index


class Part(NamedTuple):
    """A single change: the operation's kind and message, and its result, such as an inode number.

    `item` is the position of its item in the entry, and `step` its position in a run. `parent` is the directory of its inode,
    or 0 if that had none or several. `uid` is None if the log does not say who made it.
    `at_ns` is when a leaseholder made it, or 0.
    """

    kind: str
    op: Any
    number: int
    item: int
    step: int = 0
    errno: int = 0
    unchanged: bool = False
    parent: int = 0
    uid: int | None = None
    at_ns: int = 0


def parts_of(logged: LoggedEntry, index: int) -> Iterator[Part]:
    """Yield the single changes of an entry in the record at `index`. Raises DecodeError, Undescribed."""
    outcome = logged.outcome
    errnos, numbers, parents = outcome.errnos, outcome.numbers, outcome.parents
    unchanged, unchanged_steps = frozenset(outcome.unchanged), frozenset(outcome.unchanged_steps)
    step_numbers = enumerate(outcome.step_numbers)
    for item, (kind, op, writers, at_ns) in enumerate(map(_op_of, logged.entry.items)):
        if kind == "mirror_record":
            raise Undescribed(index)
        errno, number, parent = (values[item] if item < len(values) else 0 for values in (errnos, numbers, parents))
        is_unchanged = item in unchanged and (kind == "run" or is_about_inode(op))
        whole = Part(kind, op, number, item, 0, errno, is_unchanged, parent, _caller(op), at_ns)
        if errno or item in unchanged:
            yield from _by_writers(whole, writers)
        elif kind == "run" and outcome.step_numbers:
            steps = zip(footprint.steps(op), step_numbers, strict=False)
            for step, ((step_kind, request), (in_record, ino)) in enumerate(steps):
                message = getattr(request, step_kind)
                is_idle = in_record in unchanged_steps
                part = Part(step_kind, message, ino, item, step, 0, is_idle, 0, _caller(message), request.at_ns)
                yield from _of_file(part, request.writers, request.at_ns) if step_kind == "create_file" else (part,)
        else:
            yield from _of_file(whole, writers, 0) if kind == "create_file" else _by_writers(whole, writers)


def is_about_inode(op: Any) -> bool:
    return bool(getattr(op, "parent", 0) or getattr(op, "ino", 0))


def is_undescribed(record: changelog_pb2.Record) -> bool:
    """Whether describing a record raises Undescribed."""
    return not record.mirrored and any(
        item.HasField("mirror_record") for item in raft_pb2.LogEntry.FromString(record.payload).items
    )


def encoded_inode(ino: int) -> bytes:
    """Return an inode's number as it appears in an encoded operation."""
    return ino.to_bytes(8, "little")


def records_with(piece: RecordBatch, texts: Sequence[bytes]) -> list[changelog_pb2.Record]:
    """Return the records that have one of the texts. Searching their bytes is many times faster than decoding them."""
    found = []
    for record in piece.decode().records:
        payload = record.payload  # each access copies it
        if any(text in payload for text in texts):
            found.append(record)
    return found


def _op_of(item: raft_pb2.Item) -> tuple[str, Any, Sequence[int], int]:
    """The operation's name, message, writers and `at_ns`. Raises DecodeError."""
    kind = item.WhichOneof("op") or "unknown"
    if kind != "client":
        return kind, getattr(item, kind, item), (), 0
    request = meta_pb2.Request.FromString(item.client)
    inner = request.WhichOneof("op") or "unknown"
    return inner, getattr(request, inner, request), request.writers, request.at_ns


def _caller(op: Any) -> int | None:
    cred = getattr(op, "cred", None)
    return None if cred is None else int(cred.uid)


def _by_writers(part: Part, writers: Sequence[int]) -> list[Part]:
    """Return a change once for each writer, unless it has a caller."""
    return [part._replace(uid=uid) for uid in writers] if writers and part.uid is None else [part]


def _of_file(part: Part, writers: Sequence[int], at_ns: int) -> Iterator[Part]:
    """Split a `create_file` that began at `at_ns` into `create`, `fallocate`, `commit_slices` and `setattr`.

    The `setattr` is included only if the operation shows that a program has set an attribute.
    """
    file, ino = part.op, part.number

    def single(kind: str, op: Any, uid: int | None) -> Part:
        return Part(kind, op, ino, part.item, part.step, 0, False, file.parent, uid)

    create = meta_pb2.Create(
        parent=file.parent, name=file.name, mode=file.mode, umask=file.umask, exclusive=True, cred=file.cred
    )
    yield single("create", create, part.uid)
    if file.preallocated:
        fallocate = meta_pb2.Fallocate(ino=ino, mode=KEEP_SIZE, length=file.preallocated)
        yield from _by_writers(single("fallocate", fallocate, None), writers)
    if file.HasField("data"):
        commit = meta_pb2.CommitSlices(ino=ino, slices=[file.data], mtime_ns=file.mtime_ns)
        yield from _by_writers(single("commit_slices", commit, None), writers)
    change = meta_pb2.SetAttr(ino=ino, mode=file.chmod, uid=file.uid, gid=file.gid, cred=file.cred)
    change.valid = SetAttrValid.MODE * file.HasField("chmod")
    change.valid |= SetAttrValid.UID * file.HasField("uid") | SetAttrValid.GID * file.HasField("gid")
    if not at_ns <= min(file.atime_ns, file.mtime_ns) <= max(file.atime_ns, file.mtime_ns) <= file.ctime_ns:
        change.valid |= SetAttrValid.ATIME | SetAttrValid.MTIME
        change.atime_ns, change.mtime_ns = file.atime_ns, file.mtime_ns
    if change.valid:
        yield single("setattr", change, part.uid)
