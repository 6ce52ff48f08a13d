"""Shared helpers for the core's tests: a dict-based store, one that enforces "decide, then write", and a world that applies ops
one at a time. The product's store has its own contract suite.
"""

from __future__ import annotations

from collections.abc import Iterator

from sortedcontainers import SortedDict

from keelfs.core import machine, reads
from keelfs.core.cluster import formats
from keelfs.core.entry import CreateVolume, Entry, Item, Op, OpenSession, RaiseFormat, Result
from keelfs.core.model import Ino, Inode

SECOND = 1_000_000_000


class DictTxn:
    """The simplest in-memory ordered map that meets the contract of txn.py. Tests may change or replace `data`."""

    def __init__(self) -> None:
        self._data = SortedDict()

    @property
    def data(self) -> dict[bytes, bytes]:
        return self._data

    @data.setter
    def data(self, data: dict[bytes, bytes]) -> None:
        self._data = SortedDict(data)

    def get(self, key: bytes, /) -> bytes | None:
        return self._data.get(key)

    def scan(self, prefix: bytes, /, after: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        assert prefix
        data, beyond = self._data, prefix + b"\xff" * 512  # no key is that long
        return iter([(key, data[key]) for key in data.irange(max(prefix, after + b"\0"), beyond)])

    def put(self, key: bytes, value: bytes, /) -> None:
        assert 0 < len(key) <= 511
        self._data[key] = bytes(value)

    def delete(self, key: bytes, /) -> None:
        self._data.pop(key, None)


class StrictTxn(DictTxn):
    """Fails if a scan is advanced after a write. Also counts writes, so tests can check that a refusal wrote nothing."""

    def __init__(self) -> None:
        super().__init__()
        self.writes = 0

    def scan(self, prefix: bytes, /, after: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        writes = self.writes
        for pair in super().scan(prefix, after):
            assert self.writes == writes, "a scan was used after a write"
            yield pair

    def put(self, key: bytes, value: bytes, /) -> None:
        self.writes += 1
        super().put(key, value)

    def delete(self, key: bytes, /) -> None:
        self.writes += 1
        super().delete(key)


class World:
    """A state with one volume and one session; each op is an entry of its own, one second after the last."""

    def __init__(self, settings_json: str = "{}", txn: DictTxn | None = None) -> None:
        self.txn = StrictTxn() if txn is None else txn
        self.index = 0
        self.waited_ns = 0
        self.log: list[Entry] = []
        setup = CreateVolume("vol", settings_json, 0, 0, 0o777), RaiseFormat(formats.NEWEST)
        result, _ = self.apply(*[Item(0, 0, 0, op) for op in setup])
        assert result.inode is not None
        self.volume = result.first
        self.root: Ino = result.inode.ino
        self.session = self.open_session()
        self.seq = 0
        self.acked = 0

    @classmethod
    def in_volume(cls, txn: DictTxn, name: str, index: int) -> World:
        """Return a World with a new session in an existing volume of `txn`."""
        world = cls.__new__(cls)
        world.txn, world.index, world.waited_ns, world.log = txn, index, 0, []
        volume = reads.volume_by_name(txn, name)
        world.volume, world.root = volume.id, volume.root
        world.session, world.seq, world.acked = world.open_session(), 0, 0
        return world

    @property
    def now_ns(self) -> int:
        return self.index * SECOND + self.waited_ns

    def open_session(self) -> int:
        return self.serve(OpenSession(self.volume, self.root, b"secret", "test")).first

    def apply(self, *items: Item, volume: int = 0) -> list[Result]:
        self.index += 1
        entry = Entry(self.index, self.now_ns, items, volume)
        self.log.append(entry)
        return machine.apply(self.txn, entry)

    def serve(self, op: Op) -> Result:
        """Apply an op of the service itself, and check that a refusal writes nothing."""
        return self._checked(Item(0, 0, 0, op))

    def do(self, op: Op) -> Result:
        """Apply an op of the session without deduplication, and check that a refusal writes nothing."""
        return self._checked(Item(self.session, 0, 0, op))

    def inode_of(self, op: Op) -> Inode:
        """Apply an op of the session, and return the resulting inode, which must exist."""
        inode = self.do(op).inode
        assert inode is not None
        return inode

    def send(self, op: Op, acked: int = 0) -> Result:
        """Apply an op of the session with the next seq."""
        self.seq += 1
        return self.apply(Item(self.session, self.seq, acked, op))[0]

    def resolve(self, path: str) -> Ino:
        return reads.resolve(self.txn, self.root, path.encode()).ino

    def _checked(self, item: Item) -> Result:
        before = getattr(self.txn, "writes", 0)
        result = self.apply(item)[0]
        clock_writes = 1  # every entry writes its timestamp
        assert not result.errno or getattr(self.txn, "writes", clock_writes) == before + clock_writes, (
            f"{item.op} was refused and wrote"
        )
        return result
