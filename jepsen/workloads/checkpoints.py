"""A training job that never calls fsync, beside programs that unpack trees on the same mounts.

The first process of the first mount launches the job. Each rank is a thread that works on another *node*, which here means a
mount. The barrier is the end of these threads.

    checkpoints/tmp-N -> checkpoints/renamed-N      published by a rename
    checkpoints/marked-N                            published by the file MARKER in it, which another node writes
    logs/rank-R
    trees/NAME
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
import random
import shutil
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from jepsen.checkers import checkpoints
from jepsen.checkers.verdict import Violation
from jepsen.history import Operation
from jepsen.workloads.trees import mounts
from jepsen.workloads.workload import Recorder

_CHECKPOINTS, _LOGS, _TREES = "checkpoints", "logs", "trees"
_MARKER: Final = "complete"
_RANKS: Final = 2
_SHARD_BYTES: Final = 1_200_000  # too large for a pack
_SMALL_BYTES: Final = (300, 14_000)  # inline, and packed
_FEW: Final = (2, 6)
_HUNDREDS: Final = (300, 300)
_FEW_CHANCE: Final = 0.2
_RENAME_CHANCE: Final = 0.3
_SHARED_CHANCE: Final = 0.2
_LINES: Final = (2, 10)  # that a rank logs between two checkpoints
_LINE_S: Final = 0.2
_UNPACK_PAUSE_S: Final = 16.0


class CheckpointsWorkload:
    name = "checkpoints"
    promise = "A job that never calls fsync finds its latest published checkpoint whole after the loss of a node."

    def prepare(self, root: Path) -> None:
        for name in (_CHECKPOINTS, _LOGS, _TREES):
            (root / name).mkdir()

    def program(self, root: Path, recorder: Recorder) -> Callable[[], None]:
        if (recorder.client, recorder.process) == (0, 0):
            return _Job(root, recorder).step
        if recorder.process == 1:
            return partial(_unpack_and_remove, root, recorder)
        return partial(time.sleep, 1)

    def finish(self, root: Path, recorder: Recorder) -> None:
        recorder.invoke(checkpoints.LOAD, "", None, partial(_load, root), changes=False)

    def check(self, operations: Sequence[Operation]) -> list[Violation]:
        return checkpoints.check(operations)


class _Died(Exception):
    """A program has failed, normally because its node is lost."""


class _Node:
    """One life of a mount. It is reached through a descriptor, so its programs cannot go on in the mount's successor."""

    def __init__(self, root: Path, recorder: Recorder) -> None:
        """Raises OSError if nothing is mounted."""
        self._fd = os.open(root, os.O_PATH)
        self._root = Path(f"/proc/self/fd/{self._fd}")
        self._recorder = recorder
        self.client = recorder.client

    def close(self) -> None:
        os.close(self._fd)

    def is_alive(self) -> bool:
        """Ask the mount something that the kernel does not cache, and that makes no mount write back."""
        try:
            os.getxattr(self._root, "user.absent")
        except OSError as error:
            return error.errno not in (errno.ENOTCONN, errno.ECONNABORTED)
        return True

    def run(self, op: str, key: str, value: Any, work: Callable[[Path], Any]) -> Any:
        """Call `work` with the workload's directory, record that, and return its result. Raises _Died."""

        def call() -> Any:
            try:
                return work(self._root)
            except OSError as error:
                if self.is_alive():
                    raise
                raise OSError(errno.ENOTCONN, "the node is lost") from error

        completion = self._recorder.invoke(op, key, value, call)
        if not completion.ok:
            raise _Died
        return completion.value


class _File(NamedTuple):
    path: str
    size: int
    is_renamed: bool = False  # it is written under another name first

    def contents(self, key: str) -> bytes:
        line = f"{key}/{self.path}\n".encode()
        return (line * (self.size // len(line) + 1))[: self.size]


class _Job:
    """The launcher. It keeps nothing across a restart that the job should read from the file system."""

    def __init__(self, root: Path, recorder: Recorder) -> None:
        self._places = [(path, recorder.on(client)) for client, path in mounts(root).items()]
        self._rng = recorder.rng
        self._keys = (f"{number:06}" for number in itertools.count(1))
        self._ranks: list[_Node] = []
        self._is_running = False

    def step(self) -> None:
        """Start the job if it is not running, and otherwise take it to its next checkpoint."""
        try:
            if self._is_running:
                self._train()
                self._save()
            else:
                self._start()
        except _Died:
            self._is_running = False

    def _start(self) -> None:
        """Choose nodes, unused ones first. Load the latest checkpoint, remove all others, and append to the logs."""
        used = {node.client for node in self._ranks}
        for node in self._ranks:
            node.close()
        self._ranks = []
        for path, recorder in sorted(self._places, key=lambda place: (place[1].client in used, self._rng.random())):
            with contextlib.suppress(OSError):
                node = _Node(path, recorder)
                if len(self._ranks) < _RANKS and node.is_alive():
                    self._ranks.append(node)
                else:
                    node.close()
        if not self._ranks:
            raise _Died
        first = self._ranks[0]
        latest, _ = first.run(checkpoints.LOAD, "", None, _load) or ("", {})
        first.run(checkpoints.PRUNE, latest, None, partial(_remove_others, latest))
        first.run(checkpoints.RESUME, latest, [node.client for node in self._ranks], partial(_log, range(_RANKS)))
        self._is_running = True

    def _train(self) -> None:
        """Log for a while, and then read the latest checkpoint. Reading it at once would recall its leases."""
        for _ in range(self._rng.randint(*_LINES)):
            time.sleep(_LINE_S)
            for rank, node in enumerate(self._ranks):
                node.run("log", str(rank), None, partial(_log, [rank]))
        self._rng.choice(self._ranks).run(checkpoints.LOAD, "", None, _load)

    def _save(self) -> None:
        """Write a checkpoint on all ranks. Then one node publishes it, and removes the previous one."""
        rng, key = self._rng, next(self._keys)
        counts = _FEW if rng.random() < _FEW_CHANCE else _HUNDREDS
        way = checkpoints.BY_RENAME if rng.random() < _RENAME_CHANCE else checkpoints.BY_MARKER
        name = f"tmp-{key}" if way == checkpoints.BY_RENAME else f"marked-{key}"
        shared_part = rng.choice((0.5, 1.0)) if rng.random() < _SHARED_CHANCE else 0.0
        with ThreadPoolExecutor(_RANKS) as threads:
            saves = {}
            for rank, node in enumerate(self._ranks):
                files = _rank_files(rng, rank, rng.randint(*counts), shared_part)
                digests = {file.path: _digest(file.contents(key)) for file in files}
                write = partial(_write, f"{_CHECKPOINTS}/{name}", key, files)
                saves[threads.submit(node.run, checkpoints.SAVE, key, digests, write)] = node
            arrived = [saves[save] for save in as_completed(saves)]
        for save in saves:
            save.result()
        if not all(node.is_alive() for node in arrived):  # like any collective call, the barrier needs all ranks
            raise _Died
        with self._spare_node() as spare:
            publisher = spare if spare is not None and way == checkpoints.BY_MARKER else arrived[0]
            clients = [node.client for node in (publisher, *arrived)]
            publisher.run(checkpoints.PUBLISH, key, way, partial(_publish, name, clients))
            publisher.run(checkpoints.PRUNE, key, None, partial(_remove_others, key))

    def _spare_node(self) -> contextlib.AbstractContextManager[_Node | None]:
        """Return a node without a rank, if one is mounted."""
        for path, recorder in self._places:
            if all(recorder.client != rank.client for rank in self._ranks):
                with contextlib.suppress(OSError):
                    return contextlib.closing(_Node(path, recorder))
        return contextlib.nullcontext()


def _rank_files(rng: random.Random, rank: int, count: int, shared_part: float) -> list[_File]:
    """Choose a shard and `count` small files. About `shared_part` of them are not in the rank's own directory."""
    sizes = [_SHARD_BYTES, *itertools.islice(itertools.cycle(_SMALL_BYTES), count)]
    rng.shuffle(sizes)
    renamed_part = rng.choice((0.0, 0.0, 0.5))
    return [
        _File(f"rank{rank}{'-' if rng.random() < shared_part else '/'}{number}", size, is_renamed=rng.random() < renamed_part)
        for number, size in enumerate(sizes)
    ]


def _write(directory: str, key: str, files: Sequence[_File], root: Path) -> None:
    made = set()
    for file in files:
        path = root / directory / file.path
        if path.parent not in made:
            os.makedirs(path.parent, exist_ok=True)
            made.add(path.parent)
        if file.is_renamed:
            path.with_suffix(".part").write_bytes(file.contents(key))
            path.with_suffix(".part").rename(path)
        else:
            path.write_bytes(file.contents(key))


def _publish(name: str, clients: list[int], root: Path) -> list[int]:
    """Publish the checkpoint in the directory `name`. Return `clients`, from which the nemesis chooses its victim."""
    directory = root / _CHECKPOINTS / name
    if name.startswith("tmp-"):
        directory.rename(directory.with_name(f"renamed-{_key(name)}"))
    else:
        (directory / _MARKER).write_text("done\n")
    return clients


def _remove_others(key: str, root: Path) -> list[str]:
    others = [directory for directory in (root / _CHECKPOINTS).iterdir() if _key(directory.name) != key]
    for directory in others:
        shutil.rmtree(directory)
    return [_key(directory.name) for directory in others]


def _log(ranks: Sequence[int], root: Path) -> None:
    for rank in ranks:
        with open(root / _LOGS / f"rank-{rank}", "ab") as log:
            log.write(b"the loss is falling\n")


def _load(root: Path) -> tuple[str, dict[str, str]] | None:
    """Return the number of the latest published checkpoint, and the digests of its files."""
    for directory in sorted((root / _CHECKPOINTS).iterdir(), key=lambda path: _key(path.name), reverse=True):
        if directory.name.startswith("renamed-") or (directory / _MARKER).exists():
            files = (path for path in _files_below(directory) if path.name != _MARKER)
            return _key(directory.name), {str(path.relative_to(directory)): _digest(path.read_bytes()) for path in files}
    return None


def _files_below(directory: Path) -> Iterator[Path]:
    """Yield all files in a tree. Unlike `rglob`, hide no error: a lost node must not look like an empty directory."""
    for path in directory.iterdir():
        yield from _files_below(path) if path.is_dir() else [path]


def _key(name: str) -> str:
    return name.partition("-")[2]


def _digest(data: bytes) -> str:
    return f"{len(data)} bytes {zlib.crc32(data):08x}"


def _unpack_and_remove(root: Path, recorder: Recorder) -> None:
    """Create hundreds of files in a row as tar does, and remove them after a pause."""
    rng, tree = recorder.rng, f"{_TREES}/{recorder.name()}"
    files = [_File(f"{number // 50}/{number}", rng.choice(_SMALL_BYTES)) for number in range(rng.randint(*_HUNDREDS))]
    with contextlib.suppress(OSError, _Died), contextlib.closing(_Node(root, recorder)) as node:
        node.run("unpack", tree, len(files), partial(_write, tree, "", files))
        time.sleep(rng.random() * _UNPACK_PAUSE_S)
        node.run("remove", tree, None, lambda root: shutil.rmtree(root / tree))
    time.sleep(rng.random() * _UNPACK_PAUSE_S)
