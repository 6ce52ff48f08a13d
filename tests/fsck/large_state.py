"""A sound state of any number of small files, made key by key: within seconds, where operations would take minutes."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import chain
from pathlib import Path

from keelfs.core import codec, keys
from keelfs.core.codec import KeptAccount, Ledger
from keelfs.core.data import extents
from keelfs.core.model import Extent, Usage
from keelfs.metaserver.store.layered import LayeredStore
from tests.core.core_world import DictTxn, World

Pair = tuple[bytes, bytes]

PER_DIRECTORY = 10_000
DATA = b"x" * 100
RUN = 2000


def write(directory: Path, count: int) -> None:
    """A store in `directory` with `count` files of 100 bytes in directories of PER_DIRECTORY."""
    store = LayeredStore.open(directory)
    incoming = store.receive(100, bytes(16))
    run: list[Pair] = []
    for pair in _pairs(count // PER_DIRECTORY):
        run.append(pair)
        if len(run) == RUN:
            incoming.add(run)
            run = []
    incoming.add(run)
    incoming.finish()
    store.adopt(incoming)
    store.close()


def _pairs(directories: int) -> Iterator[Pair]:
    """Everything, in the order of the keys."""
    world = World(txn=DictTxn())
    first = codec.decode_counter(world.txn.data[keys.NEXT_INO])
    top = range(first, first + directories)
    files = directories * PER_DIRECTORY
    few = dict(world.txn.data)
    _fill_root(few, world.root, top)
    _count(few, world, files, directories)
    file = codec.decode_inode(9, few[keys.inode(world.root)])._replace(
        mode=0o100644, nlink=1, size=len(DATA), allocated=len(DATA), next_cookie=0
    )
    many: dict[bytes, Callable[[int, int, int], Pair]] = {
        keys.DENTRY: lambda d, n, ino: (keys.dentry(d, b"f%05d" % n), codec.encode_dentry(ino, 8, n + 3)),
        keys.LISTING: lambda d, n, ino: (keys.listing(d, n + 3), codec.encode_listing(ino, 8, b"f%05d" % n)),
        keys.INODE: lambda d, n, ino: (keys.inode(ino), codec.encode_inode(file._replace(ino=ino, parent=d))),
        keys.CHUNK: lambda d, n, ino: (keys.chunk(ino, 0), extents.encode([Extent(0, 100, ino, 0, 100, True)])),
        keys.INLINE: lambda d, n, ino: (keys.inline(ino), DATA),
    }
    for prefix in sorted({key[:1] for key in few} | many.keys()):
        yield from sorted([pair for pair in few.items() if pair[0][:1] == prefix])
        make = many.get(prefix)
        if make is not None:
            start = top.stop
            yield from chain.from_iterable(
                (make(d, n, start + at * PER_DIRECTORY + n) for n in range(PER_DIRECTORY)) for at, d in enumerate(top)
            )


def _fill_root(few: dict[bytes, bytes], root: int, top: range) -> None:
    """The directories d0, d1, ... of the root."""
    above = codec.decode_inode(root, few[keys.inode(root)])
    few[keys.inode(root)] = codec.encode_inode(above._replace(nlink=2 + len(top), next_cookie=3 + len(top)))
    for at, ino in enumerate(top):
        name = b"d%05d" % at
        made = above._replace(nlink=2, parent=root, next_cookie=3 + PER_DIRECTORY)
        few[keys.inode(ino)] = codec.encode_inode(made)
        few[keys.dentry(root, name)] = codec.encode_dentry(ino, 4, 3 + at)
        few[keys.listing(root, 3 + at)] = codec.encode_listing(ino, 4, name)
        few[keys.tree(ino)] = codec.encode_account(KeptAccount(root, 4096 * PER_DIRECTORY, PER_DIRECTORY, 0, None, 0, False))


def _count(few: dict[bytes, bytes], world: World, files: int, directories: int) -> None:
    """Counters and accounts."""
    few[keys.NEXT_INO] = few[keys.NEXT_SLICE] = codec.encode_counter(1 << 40)
    ledger = codec.decode_ledger(few[keys.ledger(world.volume)])
    usage = Usage(4096 * files, files + directories + 1)
    few[keys.ledger(world.volume)] = codec.encode_ledger(Ledger(usage, ledger.settings))
    few[keys.tree(world.root)] = codec.encode_account(KeptAccount(0, 4096 * files, files, directories, None, 0, False, 1))
    for kind in (keys.USER, keys.GROUP):
        held = KeptAccount(0, 4096 * files, files, directories + 1, None, 0, False)
        few[keys.owner(world.volume, kind, 0)] = codec.encode_account(held)
