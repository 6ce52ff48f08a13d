"""Turns changelog records into readable descriptions: for each operation, who did what to which path.

Operations are interpreted by their field names, so new operations in meta.proto or raft.proto need no code here. `parent` and
`name` identify a directory entry, `ino` is an inode, and `cred` is the caller. Fields with the suffix 2 identify the second
path, such as the target of a rename. All other fields go into the details, except file contents and secrets.

Compound operations (`run` and `create_file`) are shown as the single changes that they consist of.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import AsyncIterator, Iterator
from typing import Any, Final, NamedTuple

from google.protobuf.message import DecodeError, Message

from keelfs.base.paced import paced
from keelfs.base.proto_fields import is_repeated
from keelfs.core import footprint, reads
from keelfs.core.access.grant import components
from keelfs.core.declaration import Does
from keelfs.core.entry import QUOTA_DIRECTORY, RENAME_EXCHANGE, SetAttrValid
from keelfs.core.errors import FsError
from keelfs.core.operations import OPERATIONS, types_that
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.admin.tenant import GrantScope
from keelfs.metaserver.changelog.block import Damaged
from keelfs.metaserver.changelog.path_history import Moment, PathHistory
from keelfs.metaserver.changelog.paths import NOWHERE, PastPaths, Trail
from keelfs.protos import changelog_pb2, meta_pb2, raft_pb2, text_names, wide_times

#: Fields that are left out of the details, because they are internal or shown elsewhere in a Change.
_HIDDEN: Final = frozenset(
    {"parent", "name", "parent2", "name2", "ino", "ino2", "cred", "secret", "data", "value", "volume_id", "session", "client"}
    | {"digest", "digests", "payload", "identity", "newer", "claims", "in_trash", "unit_parts", "next_cookies", "losses"}
    | {"path_cookies", "ticket", "stateless"}
)
_DETAIL_MAX: Final = 1024
#: Times that a message splits into seconds and nanoseconds. The details show each as one number, in nanoseconds since the
#: epoch.
_WIDE_TIMES: Final = ("atime", "mtime")

#: Operations without an effect that programs could see in the files.
_HOUSEKEEPING: Final = frozenset(kind for kind, op in OPERATIONS.items() if not op.declared.visible)

_REMOVING: Final = {op.declared.kind for op in types_that(Does.REMOVE_NAME) - types_that(Does.ADD_NAME)}


class ChangeFilter(NamedTuple):
    """Selects the changes that a reader asked for.

    `volume` selects one volume, and `below` selects the changes at or below one inode. For both, 0 matches everything.
    `effective_only` selects only changes with a visible effect. `scope` is the mount grant that confines the reader.
    """

    volume: int = 0
    below: int = 0
    effective_only: bool = False
    scope: GrantScope | None = None


class _Part(NamedTuple):
    """A single change: the operation's kind and message, its result (such as an inode number), and whether it was a no-op.

    For a step of a run, `at_ns` is the step's time and `step` is its position in the run.
    """

    kind: str
    op: Any
    number: int
    unchanged: bool = False
    at_ns: int = 0
    step: int = 0


class Describer:
    """Describes records for one reader."""

    def __init__(self, txn: ReadTxn, history: PathHistory, paths: PastPaths, change_filter: ChangeFilter) -> None:
        self._txn = txn
        self._history = history
        self._paths = paths
        self._filter = change_filter
        self._volumes: dict[int, str] = {}
        self.has_seen_mirror_period = False  # set once a record dates from a time when this cluster was a mirror

    async def changes(self, record: changelog_pb2.Record) -> AsyncIterator[changelog_pb2.Change]:
        """The requested changes of a record, in order. Raises Damaged."""
        try:
            entry = raft_pb2.LogEntry.FromString(record.payload)
            operations = list(map(_op_of, entry.items))
        except DecodeError as error:
            raise Damaged(f"record {record.index} holds no entry") from error
        self.has_seen_mirror_period |= any(kind in ("turn_mirror", "mirror_record") for kind, _ in operations)
        unchanged, unchanged_steps = frozenset(record.unchanged), frozenset(record.unchanged_steps)
        positions, step_numbers = itertools.count(), enumerate(record.step_numbers)
        async for item_index, (kind, op) in paced(enumerate(operations)):
            errno = record.errnos[item_index] if item_index < len(record.errnos) else 0
            number = record.numbers[item_index] if item_index < len(record.numbers) else 0
            parts = [_Part(kind, op, number, item_index in unchanged and (kind == "run" or _is_about_inode(op)))]
            if not errno and item_index not in unchanged:
                if kind == "run" and record.step_numbers:
                    parts = []
                    steps = zip(footprint.steps(op), step_numbers, strict=False)
                    for step_in_run, ((step_kind, step), (step_in_record, ino)) in enumerate(steps):
                        is_unchanged = step_in_record in unchanged_steps
                        parts.append(_Part(step_kind, getattr(step, step_kind), ino, is_unchanged, step.at_ns, step_in_run))
                parts = [single for part in parts for single in _single_changes(part)]
            async for part in paced(parts):
                position = next(positions)
                is_shown = not (self._filter.effective_only and (errno or part.unchanged or kind in _HOUSEKEEPING))
                if is_shown and (change := await self._change(record, item_index, entry, part)) is not None:
                    change.item, change.errno, change.unchanged = position, errno, part.unchanged
                    yield change

    async def _change(
        self, record: changelog_pb2.Record, item_index: int, entry: raft_pb2.LogEntry, part: _Part
    ) -> changelog_pb2.Change | None:
        kind, op, number = part[:3]
        item = entry.items[item_index]
        session = item.session or getattr(op, "session", 0)
        author = self._history.session_info(session)
        if author is not None:
            volume = author.volume
        else:
            volume = getattr(op, "volume_id", entry.volume if session or _is_about_inode(op) else 0)
        change_filter = self._filter
        if change_filter.volume and volume != change_filter.volume:
            return None
        ino = number if _is_about_inode(op) else 0
        failed = item_index < len(record.errnos) and record.errnos[item_index] != 0
        trail, new_trail = await self._trails(
            kind, op, ino or _inode_of(op), Moment(record.index, item_index, part.step), failed=failed
        )
        if change_filter.below and change_filter.below not in (ino, *trail.through, *new_trail.through):
            return None
        change = changelog_pb2.Change(
            index=record.index,
            time_ns=entry.wall_ns or record.now_ns,
            op=kind,
            volume=self._volume(volume),
            inode=ino or _inode_of(op),
            session=session,
            client=author.client if author is not None else getattr(op, "client", ""),
            identity=item.identity or (author.identity if author is not None else getattr(op, "identity", "")),
            details_json=json.dumps(_details(op), ensure_ascii=False),
        )
        cred = getattr(op, "cred", None)
        if cred is not None:
            change.uid, change.gid = cred.uid, cred.gid
        if change_filter.scope is None:
            return _with_paths(change, trail.path, new_trail.path)
        return _confined(change, trail, new_trail, change_filter.scope, change_filter.below)

    async def _trails(self, kind: str, op: Any, ino: int, moment: Moment, *, failed: bool) -> tuple[Trail, Trail]:
        """Return the operation's first and second path, each with the inodes along it. A missing path is NOWHERE."""
        paths = self._paths
        parent, name = getattr(op, "parent", 0), getattr(op, "name", b"")
        if parent and name:
            trail = await paths.of_entry(parent, name, moment)
            parent2, name2 = getattr(op, "parent2", 0), getattr(op, "name2", b"")
            if parent2:
                new_trail = await paths.of_entry(parent2, name2, moment)
            else:
                new_trail, parent2, name2 = NOWHERE, parent, name
            if ino and not failed:
                self._update_name(kind, op, ino, parent2, name2, moment)
            return trail, new_trail
        if parent:
            return await paths.of(parent, moment), NOWHERE
        if not (op_ino := _inode_of(op)):
            return NOWHERE, NOWHERE
        other_ino = getattr(op, "ino2", 0)
        return await paths.of(op_ino, moment), await paths.of(other_ino, moment) if other_ino else NOWHERE

    def _update_name(self, kind: str, op: Any, ino: int, parent: int, name: bytes, moment: Moment) -> None:
        """Update the cached name of the inode."""
        paths = self._paths
        if kind in _REMOVING:
            paths.forget(ino)
            return
        if getattr(op, "flags", 0) & RENAME_EXCHANGE:
            paths.forget_name(parent, name)
        paths.learn(ino, parent, name, moment)

    def _volume(self, number: int) -> str:
        """The volume's name, or its number if it is gone."""
        if not number:
            return ""
        name = self._volumes.get(number)
        if name is None:
            try:
                name = reads.volume(self._txn, number).name
            except FsError:
                return f"#{number}"
            self._volumes[number] = name
        return name


def _shown_path(change: changelog_pb2.Change, trail: Trail, scope: GrantScope, below: int) -> bytes | None:
    """Return a trail's path as a tenant that watches the directory `below` may see it, or None if it is hidden.

    The permissions that a directory had at the time of the change are unknown. So a grant's users see a change only if they own
    its directory, or if they made the change and the directory no longer exists. Each path starts with the watched directory,
    spelled as in the request.
    """
    if not scope.shows(trail):
        return None
    if not scope.limits_users:
        return trail.path
    if below not in trail.through:
        return None
    depth, names = trail.through.index(below), components(trail.path)
    is_own_change = change.HasField("uid") and change.uid in scope.grant.users
    for ino in trail.through[depth : len(names) or None]:
        directory = footprint.find(scope.txn, ino)
        if not (is_own_change if directory is None else scope.subtree.owns(directory)):
            return None
    return trail.path and b"/" + b"/".join(components(scope.named) + names[depth:])


def _confined(
    change: changelog_pb2.Change, trail: Trail, new_trail: Trail, scope: GrantScope, below: int
) -> changelog_pb2.Change | None:
    """The part of a change that a tenant may see."""
    path, new_path = _shown_path(change, trail, scope, below), _shown_path(change, new_trail, scope, below)
    if path is None and new_path is None:
        return None
    if path is None or (new_path is None and new_trail.through):
        change.inode, change.details_json = 0, "{}"
    if not scope.is_own(change.identity):
        change.session, change.client = 0, ""
    return _with_paths(change, path or b"", new_path or b"")


def _with_paths(change: changelog_pb2.Change, path: bytes, new_path: bytes) -> changelog_pb2.Change:
    change.MergeFrom(changelog_pb2.Change(**text_names.fields("path", path), **text_names.fields("new_path", new_path)))
    return change


def _op_of(item: raft_pb2.Item) -> tuple[str, Any]:
    """The operation's name and message. Raises DecodeError."""
    kind = item.WhichOneof("op") or "unknown"
    if kind != "client":
        return kind, getattr(item, kind, item)
    request = meta_pb2.Request.FromString(item.client)
    inner = request.WhichOneof("op") or "unknown"
    return inner, getattr(request, inner, request)


def _single_changes(part: _Part) -> Iterator[_Part]:
    """Split a `create_file` into `create`, `commit_slices` and `setattr`. Other parts are yielded unchanged.

    The `setattr` is included only if the operation shows that a program has set an attribute.
    """
    if part.kind != "create_file":
        yield part
        return
    file, ino = part.op, part.number
    create = meta_pb2.Create(
        parent=file.parent, name=file.name, mode=file.mode, umask=file.umask, exclusive=True, cred=file.cred
    )
    yield _Part("create", create, ino, step=part.step)
    if file.HasField("data"):
        yield _Part(
            "commit_slices", meta_pb2.CommitSlices(ino=ino, slices=[file.data], mtime_ns=file.mtime_ns), ino, step=part.step
        )
    change = meta_pb2.SetAttr(ino=ino, mode=file.chmod, uid=file.uid, gid=file.gid, cred=file.cred)
    change.valid = SetAttrValid.MODE * file.HasField("chmod")
    change.valid |= SetAttrValid.UID * file.HasField("uid") | SetAttrValid.GID * file.HasField("gid")
    if not part.at_ns <= min(file.atime_ns, file.mtime_ns) <= max(file.atime_ns, file.mtime_ns) <= file.ctime_ns:
        change.valid |= SetAttrValid.ATIME | SetAttrValid.MTIME
        change.atime_ns, change.mtime_ns = file.atime_ns, file.mtime_ns
    if change.valid:
        yield _Part("setattr", change, ino, step=part.step)


def _inode_of(op: Any) -> int:
    """The inode that the operation names, or 0."""
    if isinstance(op, raft_pb2.SetQuota) and op.kind == QUOTA_DIRECTORY:
        return op.number
    return getattr(op, "ino", 0)


def _is_about_inode(op: Any) -> bool:
    return bool(getattr(op, "parent", 0) or getattr(op, "ino", 0))


def _details(op: Message) -> dict[str, Any]:
    """Return the operation's remaining fields. Long strings are truncated, and a list is replaced by its length."""
    details: dict[str, Any] = {}
    about_name = bool(getattr(op, "parent", 0))
    for field, value in op.ListFields():
        if field.name in _HIDDEN and not (field.name == "name" and not about_name):
            continue
        if is_repeated(field):
            details[field.name] = len(value)
        elif isinstance(value, bytes):
            details[field.name] = value[:_DETAIL_MAX].decode("utf-8", "backslashreplace")
        elif isinstance(value, str):
            details[field.name] = value[:_DETAIL_MAX]
        elif isinstance(value, int | bool | float):
            details[field.name] = value
    for time in _WIDE_TIMES:
        if seconds := details.pop(f"{time}_s", 0):
            details[f"{time}_ns"] = wide_times.join(seconds, details.get(f"{time}_ns", 0))
    return details
