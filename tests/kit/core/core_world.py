"""Shared helpers for the core's tests: a dict-based store, one that enforces "decide, then write", and a world that applies ops
one at a time. The product's store has its own contract suite.
"""

from __future__ import annotations

from collections.abc import Iterator

from sortedcontainers import SortedDict

from keelfs.core import machine, reads
from keelfs.core.entry import CreateVolume, Entry, Item, Op, OpenSession, Result
from keelfs.core.model import Ino, Inode

SECOND = 1_000_000_000


class DictTxn:
    """An ordered map in memory; the plainest thing that keeps the contract of txn.py. Tests may change or replace `data`."""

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
    """Refuses a scan's iterator that is advanced after a write, and counts writes so that a refusal can be checked."""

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
        made = self.serve(CreateVolume("vol", settings_json, 0, 0, 0o777))
        assert made.inode is not None
        self.volume = made.first
        self.root: Ino = made.inode.ino
        self.session = self.open_session()
        self.seq = 0
        self.acked = 0

    @classmethod
    def in_volume(cls, txn: DictTxn, name: str, index: int) -> World:
        """One more session, in a volume that a state has already."""
        world = cls.__new__(cls)
        world.txn, world.index, world.waited_ns, world.log = txn, index, 0, []
        found = reads.volume_by_name(txn, name)
        world.volume, world.root = found.id, found.root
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
        """An op of the service itself; a refusal must leave no write."""
        return self._checked(Item(0, 0, 0, op))

    def do(self, op: Op) -> Result:
        """An op of the session, not deduplicated; a refusal must leave no write."""
        return self._checked(Item(self.session, 0, 0, op))

    def inode_of(self, op: Op) -> Inode:
        """The inode that an op of the session leaves; it must have one."""
        inode = self.do(op).inode
        assert inode is not None
        return inode

    def send(self, op: Op, acked: int = 0) -> Result:
        """An op of the session with the next seq."""
        self.seq += 1
        return self.apply(Item(self.session, self.seq, acked, op))[0]

    def resolve(self, path: str) -> Ino:
        return reads.resolve(self.txn, self.root, path.encode()).ino

    def _checked(self, item: Item) -> Result:
        before = getattr(self.txn, "writes", 0)
        result = self.apply(item)[0]
        clock = 1  # every entry leaves its time
        assert not result.errno or getattr(self.txn, "writes", clock) == before + clock, f"{item.op} was refused and wrote"
        return result
