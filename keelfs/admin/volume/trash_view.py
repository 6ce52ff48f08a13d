"""A volume's trash, seen as it was before the removal: old paths, whole trees, and the moves that restore them.

`rm -r` removes a tree from its leaves up, so the trash holds its parts, each with the inode number of its old directory.
Restoring reassembles them inside the trash, deepest first, and then moves the top to its old place, so that the tree appears as
a whole. Nothing that exists is replaced.

A tree that was removed in one step is one entry, but files can have been removed from any directory in it: earlier, or
afterwards to free their owners' quotas.
"""

from __future__ import annotations

import errno
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.client.attr import Attr
from keelfs.protos import admin_pb2

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from keelfs.rpc.admin_client import AdminClient

MOVES_PER_REQUEST: Final = 1000
_DIR: Final = 0o040000
_TYPE: Final = 0o170000


class Removed(NamedTuple):
    """A removed file or directory. `directory` and `entry` locate it in the trash; `parent` and `name` are where it was."""

    hour: str
    uid: int
    directory: int
    entry: bytes
    ino: int
    parent: int
    name: bytes
    size: int
    is_dir: bool
    claim: admin_pb2.RemovedClaim | None = None


class MoveOutcome(NamedTuple):
    """The result of one move."""

    path: bytes
    errno: int
    detail: str


class TrashSource(Protocol):
    """Access to a volume's trash. Paths start at the volume's root, without a leading slash. Methods raise ClientError."""

    #: Whether it can move entries into removed directories. If not, a tree is restored from its top down.
    assembles: bool
    #: The user ID with which it acts. Only root sees the files of other users.
    uid: int

    def removed(self) -> Iterable[Removed]:
        """Return the entries of the trash. Entries with the same former path are ordered from oldest to newest."""

    def directory_path(self, ino: int) -> bytes | None:
        """A directory's path, with a trailing slash unless it is the root; None if it no longer exists."""

    def directory(self, path: bytes) -> int: ...

    def move(self, moves: Sequence[admin_pb2.RestoreMove]) -> Sequence[admin_pb2.RestoreResult]: ...


class WholeTrash:
    """The TrashSource of an administrator."""

    assembles = True
    uid = 0

    def __init__(self, client: AdminClient, volume: str) -> None:
        self._client = client
        self._volume = volume

    def removed(self) -> Iterable[Removed]:
        return [item for page in self._client.trash(self._volume) for item in _items(page)]

    def directory_path(self, ino: int) -> bytes | None:
        try:
            paths = self._client.inode_info(self._volume, ino=ino).paths
        except ClientError as error:
            if error.errno:
                return None
            raise
        return paths[0].strip(b"/") + b"/" * (paths[0] != b"/") if paths else None

    def directory(self, path: bytes) -> int:
        fields = Attr(self._client.inode_info(self._volume, path=path).attr).fields
        if fields.mode & _TYPE != _DIR:
            raise ClientError(f"{path.decode(errors='replace')} is not a directory", exit_code=ExitCode.USAGE)
        return fields.ino

    def move(self, moves: Sequence[admin_pb2.RestoreMove]) -> Sequence[admin_pb2.RestoreResult]:
        return self._client.restore(self._volume, moves)


class TrashView:
    """The contents of the trash when this object was created, or only `items`."""

    def __init__(self, source: TrashSource, items: Iterable[Removed] | None = None) -> None:
        self.source = source
        self.items = list(source.removed() if items is None else items)
        self._by_ino = {item.ino: item for item in self.items}
        #: directory -> its former path; None: it no longer exists
        self._paths: dict[int, bytes | None] = {}
        self._by_entry = {item.entry: item for item in self.items if item.is_dir}
        #: directory that is no entry -> the entry that contains it, if any, and its path from there or from the root
        self._places: dict[int, tuple[Removed | None, bytes | None]] = {}

    def _locate(self, directory: int) -> tuple[Removed | None, bytes | None]:
        """Return the entry that is or contains a directory, if any, and the directory's path from there or from the root."""
        if (item := self._by_ino.get(directory)) is not None:
            return item, b""
        if directory not in self._places:
            path = self.source.directory_path(directory)
            names = (path or b"").split(b"/", 4)  # .trash/HOUR/OWNER/ENTRY/...
            item = self._by_entry.get(names[3]) if len(names) == 5 and names[0] == b".trash" else None
            self._places[directory] = (None, path) if item is None else (item, names[4])
        return self._places[directory]

    def above(self, item: Removed) -> Removed | None:
        """The entry that is or contains the item's former directory, if that is in the trash."""
        return self._locate(item.parent)[0]

    def path(self, item: Removed) -> bytes | None:
        """The former path, without a leading slash; None if its directory no longer exists."""
        parent_path = self._directory_path(item.parent)
        return None if parent_path is None else parent_path + item.name

    def _directory_path(self, ino: int) -> bytes | None:
        """The path of a directory, with a trailing slash unless it is the root."""
        ancestors: list[tuple[int, int, bytes]] = []  # a directory, one above it, and the path between them
        directory = ino
        while directory not in self._paths:
            item, path = self._locate(directory)
            self._paths[directory] = path if item is None else None  # names from a forged dump may form a cycle
            if item is not None:
                ancestors.append((directory, item.parent, item.name + b"/" + (path or b"")))
                directory = item.parent
        for directory, parent, between in reversed(ancestors):
            parent_path = self._paths[parent]
            self._paths[directory] = None if parent_path is None else parent_path + between
        return self._paths[ino]

    def is_top(self, item: Removed) -> bool:
        """Whether this is the top of a removed tree: its former directory is not in the trash."""
        return self.above(item) is None

    def below(self, path: bytes) -> list[Removed]:
        """Everything removed at or below a path; the path of the root is empty."""
        matches = []
        for item in self.items:
            old = self.path(item)
            if not path or (old is not None and (old == path or old.startswith(path + b"/"))):
                matches.append(item)
        return matches

    def newest(self, items: Sequence[Removed]) -> list[Removed]:
        """Keep only the newest of the items that had the same name in the same directory. Drop the others' contents too."""
        newest = {(item.parent, item.name): item for item in items}
        older = {item.ino for item in items if item.is_dir and newest[item.parent, item.name] is not item}
        return [item for item in newest.values() if not self._is_inside(item, older)]

    def _is_inside(self, item: Removed, directories: set[int]) -> bool:
        """Whether the item was anywhere below one of these entries."""
        seen = set()
        while directories and (ancestor := self.above(item)) is not None and ancestor.ino not in seen:
            if ancestor.ino in directories:
                return True
            seen.add((item := ancestor).ino)
        return False

    def restore(self, items: Sequence[Removed], to: int = 0, *, keeps_newer: bool = False) -> list[MoveOutcome]:
        """Restore files and directories, together with their removed ancestors, and return each move's outcome or error.

        A nonzero `to` is the inode of a directory to restore into, instead of the original location. An item is left out if a
        requested tree has a newer file with its name; with `keeps_newer`, if any file has it.
        """
        chosen = {item.ino: item for item in items}
        requested = dict(chosen)
        if not to:
            for item in items:
                while (ancestor := self.above(item)) is not None and ancestor.ino not in chosen:
                    chosen[ancestor.ino] = item = ancestor
        moves = []
        for item in sorted(chosen.values(), key=lambda entry: self._depth(entry, chosen), reverse=self.source.assembles):
            parent = item.parent if not to or self._chosen_above(item, chosen) is not None else to
            moves.append(
                (item, admin_pb2.RestoreMove(directory=item.directory, entry=item.entry, parent=parent, name=item.name))
            )
        unseen = self._without_place(chosen) if any(item.is_dir for item in items) else []
        outcomes, replaced = [], set()
        for start in range(0, len(moves), MOVES_PER_REQUEST):
            part = moves[start : start + MOVES_PER_REQUEST]
            answers = self.source.move([move for _, move in part])
            for (item, _), answer in zip(part, answers, strict=True):
                if answer.errno == errno.EEXIST and (keeps_newer or self._chosen_above(item, requested) is not None):
                    replaced.add(item.ino)
                else:
                    outcomes.append((item, MoveOutcome(self.path(item) or item.name, answer.errno, answer.detail)))
        results = [outcome for item, outcome in outcomes if not self._is_inside(item, replaced)]
        trees = [item for item, outcome in outcomes if item.is_dir and item.ino in requested and not outcome.errno]
        return results + self._restore_into(trees, unseen) if unseen and trees else results

    def _without_place(self, chosen: dict[int, Removed]) -> list[Removed]:
        """Return the other items that may belong to a removed tree, into which a session cannot look."""
        if self.source.assembles:
            return []
        return [item for item in self.items if item.ino not in chosen and self.path(item) is None]

    def _restore_into(self, trees: Sequence[Removed], unseen: Sequence[Removed]) -> list[MoveOutcome]:
        """Restore those of the `unseen` items that turn out to belong to the trees, which have just been restored."""
        view = TrashView(self.source, unseen)
        tops = {item.ino for item in trees}
        paths = tuple(filter(None, (self.source.directory_path(item.ino) for item in trees if item.parent not in tops)))
        items = view.newest([item for item in unseen if (view.path(item) or b"").startswith(paths)])
        return view.restore(items, keeps_newer=True)

    def _chosen_above(self, item: Removed, chosen: dict[int, Removed]) -> Removed | None:
        ancestor = self.above(item)
        return None if ancestor is None else chosen.get(ancestor.ino)

    def _depth(self, item: Removed, chosen: dict[int, Removed]) -> int:
        depth = 0
        while (ancestor := self._chosen_above(item, chosen)) is not None and depth < len(chosen):
            item, depth = ancestor, depth + 1
        return depth


def _items(page: admin_pb2.TrashPage) -> Iterable[Removed]:
    for entry in page.entries:
        fields = Attr(entry.attr).fields
        is_dir = fields.mode & _TYPE == _DIR
        claim = entry.claim if entry.HasField("claim") else None
        yield Removed(
            page.hour, page.uid, page.directory, entry.entry, entry.ino, entry.parent, entry.name, fields.size, is_dir, claim
        )
