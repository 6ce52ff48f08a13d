"""The expected content of a file tree after crashes, computed from a journal of the calls made on it.

A journal has one line before each call and one after it has returned. So wherever a journal stops, it shows which calls were
acknowledged, and which single call may or may not have happened. Rules:
 - Metadata calls are durable as soon as they return.
 - Bytes are durable once fsync or close returns. Bytes written after that are `pending`: a crash of the client may keep any
   number of these writes, in their order, and may keep only a prefix of the last one if it is an append.

The load that makes the calls and the check after it both apply these rules to a `Tree`, so they cannot disagree about them.
"""

from __future__ import annotations

import json
import os
import random
import stat
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple


def content(tag: str, size: int) -> bytes:
    """The bytes that the call `tag` writes."""
    return random.Random(tag).randbytes(size)


@dataclass
class Node:
    """A file, directory ('children') or symbolic link ('target')."""

    kind: int  # stat.S_IFMT
    mode: int
    data: bytes = b""  # as of the last fsync or close
    pending: list[tuple[int, bytes]] = field(default_factory=list)
    children: dict[str, Node] = field(default_factory=dict)
    target: str = ""
    nlink: int = 1
    mtime_ns: int | None = None  # None: set by the file system, at no known time

    def now(self) -> bytes:
        """The bytes that a reader on the same mount sees."""
        data = self.data
        for write in self.pending:
            data = patched(data, *write)
        return data

    def settle(self) -> None:
        self.data, self.pending = self.now(), []

    def may_be(self, actual: bytes, *, lost: bool) -> bool:
        """Return whether the file may contain `actual`. If `lost`, the client has crashed and may have lost pending writes."""
        if not lost:
            return actual == self.now()
        data = self.data
        for offset, piece in self.pending:
            if actual == data:
                return True
            whole = patched(data, offset, piece)
            if offset == len(data) < len(actual) < len(whole) and actual == whole[: len(actual)]:
                return True
            data = whole
        return actual == data


def patched(data: bytes, offset: int, piece: bytes) -> bytes:
    """`data` with `piece` written at `offset`; writing nothing changes nothing."""
    if not piece:
        return data
    return data[:offset].ljust(offset, b"\0") + piece + data[offset + len(piece) :]


def new_file(mode: int) -> Node:
    return Node(stat.S_IFREG, mode)


def new_directory(mode: int = 0o755) -> Node:
    return Node(stat.S_IFDIR, mode, nlink=2)


class Tree:
    """The model of one load thread's directory. `open_files` is keyed by handle, because an open file may have been
    unlinked.
    """

    def __init__(self) -> None:
        self.root = new_directory()
        self.open_files: dict[int, Node] = {}

    def find(self, path: str) -> Node:
        node = self.root
        for name in filter(None, path.split("/")):
            node = node.children[name]
        return node

    def parent(self, path: str) -> tuple[Node, str]:
        head, _, name = path.rpartition("/")
        return self.find(head), name

    def walk(self) -> Iterator[tuple[str, Node]]:
        """Everything below the root."""
        todo = [("", self.root)]
        while todo:
            path, node = todo.pop()
            for name, child in sorted(node.children.items()):
                child_path = f"{path}/{name}" if path else name
                yield child_path, child
                todo.append((child_path, child))

    def apply(self, call: dict[str, Any]) -> None:
        """Apply the effect of a successful call."""
        _EFFECTS[call["op"]](self, call)

    # effects, one per kind of call

    def create(self, call: dict[str, Any]) -> None:
        folder, name = self.parent(call["path"])
        folder.children[name] = self.open_files[call["fd"]] = new_file(call["mode"])

    def open(self, call: dict[str, Any]) -> None:
        self.open_files[call["fd"]] = self.find(call["path"])

    def write(self, call: dict[str, Any]) -> None:
        node = self.open_files[call["fd"]]
        node.pending.append((call["at"], content(call["tag"], call["size"])))
        node.mtime_ns = None

    def sync(self, call: dict[str, Any]) -> None:
        self.open_files[call["fd"]].settle()

    def close(self, call: dict[str, Any]) -> None:
        self.open_files.pop(call["fd"]).settle()

    def mkdir(self, call: dict[str, Any]) -> None:
        folder, name = self.parent(call["path"])
        folder.children[name] = new_directory(call["mode"])
        folder.nlink += 1

    def rmdir(self, call: dict[str, Any]) -> None:
        folder, name = self.parent(call["path"])
        del folder.children[name]
        folder.nlink -= 1

    def unlink(self, call: dict[str, Any]) -> None:
        folder, name = self.parent(call["path"])
        folder.children.pop(name).nlink -= 1

    def rename(self, call: dict[str, Any]) -> None:
        source, old_name = self.parent(call["path"])
        target, new_name = self.parent(call["to"])
        node = source.children.pop(old_name)
        replaced = target.children.get(new_name)
        if replaced is not None:
            replaced.nlink -= 1
        target.children[new_name] = node
        if node.kind == stat.S_IFDIR:
            source.nlink -= 1
            target.nlink += 1

    def link(self, call: dict[str, Any]) -> None:
        folder, name = self.parent(call["to"])
        node = self.find(call["path"])
        node.nlink += 1
        folder.children[name] = node

    def symlink(self, call: dict[str, Any]) -> None:
        folder, name = self.parent(call["path"])
        folder.children[name] = Node(stat.S_IFLNK, 0o777, target=call["to"])

    def chmod(self, call: dict[str, Any]) -> None:
        self.find(call["path"]).mode = call["mode"]

    def utime(self, call: dict[str, Any]) -> None:
        self.find(call["path"]).mtime_ns = call["mtime_ns"]

    def truncate(self, call: dict[str, Any]) -> None:
        node = self.find(call["path"])
        node.settle()
        node.data = node.data[: call["size"]].ljust(call["size"], b"\0")
        node.mtime_ns = None


_EFFECTS = {
    name: getattr(Tree, name)
    for name in (
        *("create", "open", "write", "sync", "close", "mkdir", "rmdir", "unlink", "rename", "link", "symlink"),
        *("chmod", "utime", "truncate"),
    )
}


class Journal(NamedTuple):
    """A replayed journal: the acknowledged tree, the call that was in progress at its end, and the failures."""

    tree: Tree
    under_way: dict[str, Any] | None
    failures: list[str]
    calls: int


def read_journal(path: Path) -> Journal:
    """Replay a thread's journal."""
    tree, failures, calls = Tree(), [], 0
    pending_call: dict[str, Any] | None = None
    for line in path.read_text().splitlines():
        record = json.loads(line)
        if "op" in record:
            pending_call = record
        elif "wrong" in record:
            failures.append(record["wrong"])
        elif "errno" in record:
            failures.append(f"{os.strerror(record['errno'])}: {pending_call}")
        else:
            assert pending_call is not None
            tree.apply(pending_call)
            pending_call, calls = None, calls + 1
    return Journal(tree, pending_call, failures, calls)


class ObservedEntry(NamedTuple):
    """The attributes and contents of one path in a real tree."""

    kind: int
    mode: int
    ino: int
    nlink: int
    mtime_ns: int
    data: bytes  # of a file, or of a symbolic link's target


def scan_tree(folder: Path) -> dict[str, ObservedEntry]:
    """Read everything below a real directory, and return it by relative path."""
    entries: dict[str, ObservedEntry] = {}
    for base, folders, files in os.walk(folder):
        for name in (*folders, *files):
            path = f"{base}/{name}"
            info = os.lstat(path)
            data = b""
            if stat.S_ISREG(info.st_mode):
                with open(path, "rb") as file:
                    data = file.read()
                assert len(data) == info.st_size, path
            elif stat.S_ISLNK(info.st_mode):
                data = os.fsencode(os.readlink(path))
            kind, mode = stat.S_IFMT(info.st_mode), stat.S_IMODE(info.st_mode)
            entries[os.path.relpath(path, folder)] = ObservedEntry(
                kind, mode, info.st_ino, info.st_nlink, info.st_mtime_ns, data
            )
    return entries


def differences(tree: Tree, actual: dict[str, ObservedEntry], *, lost: bool) -> list[str]:
    """List the differences between a real tree and the model."""
    expected = dict(tree.walk())
    problems = [f"missing: {path}" for path in expected.keys() - actual.keys()]
    problems += [f"should not exist: {path}" for path in actual.keys() - expected.keys()]
    inodes: dict[int, int] = {}
    for path in sorted(expected.keys() & actual.keys()):
        node, entry = expected[path], actual[path]
        if (node.kind, node.mode, node.nlink) != (entry.kind, entry.mode, entry.nlink):
            problems.append(f"{path}: kind, mode, nlink {entry[:2], entry.nlink} instead of {node.kind, node.mode, node.nlink}")
        if node.mtime_ns is not None and node.mtime_ns != entry.mtime_ns:
            problems.append(f"{path}: mtime {entry.mtime_ns} instead of {node.mtime_ns}")
        if inodes.setdefault(id(node), entry.ino) != entry.ino:
            problems.append(f"{path}: is not the same inode under all of its names")
        if node.kind == stat.S_IFLNK and entry.data != node.target.encode():
            problems.append(f"{path}: leads to {entry.data!r}")
        if node.kind == stat.S_IFREG and not node.may_be(entry.data, lost=lost):
            problems.append(f"{path}: {_describe_mismatch(node, entry.data)}")
    return problems


def _describe_mismatch(node: Node, actual: bytes) -> str:
    now = node.now()
    offset = next((n for n, (a, b) in enumerate(zip(actual, now, strict=False)) if a != b), min(len(actual), len(now)))
    return f"{len(actual)} bytes, durable {len(node.data)}, written {len(now)}, first difference from the latter at {offset}"


def check(journal: Path, actual: dict[str, ObservedEntry], *, lost: bool) -> list[str]:
    """List the differences between a real tree and its journal. The call in progress may or may not have happened."""
    replayed = read_journal(journal)
    problems = differences(replayed.tree, actual, lost=lost)
    if problems and replayed.under_way is not None:
        # Replay the journal again, so that the call is applied to a separate tree.
        other = read_journal(journal).tree
        other.apply(replayed.under_way)
        problems = min(problems, differences(other, actual, lost=lost), key=len)
    return [f"{journal.name} after {replayed.calls} calls, then {replayed.under_way}: {problem}" for problem in problems]
