"""Positions of mirrors: which clusters mirror this one, and up to which index each has everything it needs.

    MIRRORED_BY   version u8 | index u64 | time i64 | reported i64 | its nodes' addresses | 0 | node | 0 | JSON of Holdings

Objects of files that were removed after the oldest position are kept, because a reader at that mirror may still need them
(delete_assignments.py). The leader logs the positions periodically, and has more recent ones in memory (known_mirrors.py). The
leader also decides which positions have expired, because that depends on a setting.
"""

from __future__ import annotations

import errno
import json
import struct
from collections.abc import Iterator
from functools import lru_cache
from typing import Any, Final, NamedTuple

from keelfs.core import keys
from keelfs.core.access.grant import NAME
from keelfs.core.context import Context
from keelfs.core.entry import ForgetMirror, NoteMirror, Result
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.settings import UNPRINTABLE
from keelfs.core.txn import ReadTxn, WriteTxn

VERSION: Final = 1
MIRRORS_MAX: Final = 64
CLUSTER_MAX: Final = 64
SOURCE_MAX: Final = 4096
COVERS_MAX: Final = 1000
#: The wildcard for all volumes in `Holdings.covers`.
ALL: Final = "*"
#: The wildcard for all volumes in `Holdings.incomplete`.
EVERY_VOLUME: Final = 0
_FIXED: Final = struct.Struct(">BQqq")


class Holdings(NamedTuple):
    """The metadata and data that a mirror holds for one Raft group.

    - `site`: identifies the mirror, and is the same in all its groups.
    - `announced`: the mirror is being created, and its server has not reported yet.
    - `covers`: the names of the volumes whose data is copied to the mirror's own store.
    - `incomplete`: the numbers of the covered volumes that have blocks which could not be copied.
    """

    site: str = ""
    announced: bool = False
    own_store: bool = False
    covers: tuple[str, ...] = ()
    incomplete: tuple[int, ...] = ()


NOTHING: Final = Holdings()


def holdings_in(message: Any) -> Holdings:
    """Extract the holdings from an operation or a protobuf message that has the same fields."""
    return Holdings(message.site, message.announced, message.own_store, tuple(message.covers), tuple(message.incomplete))


class MirrorPosition(NamedTuple):
    """A mirror's progress, as recorded at the time `reported_ns`.

    `cluster` is the mirror's id. Despite its name, `source` holds the admin addresses of the mirror's nodes, separated by
    commas. The mirror has everything up to the entry `index`, which was written at `now_ns`.
    """

    cluster: str
    source: str
    index: int  # type: ignore[assignment]  # hides tuple.index, which is not needed here
    now_ns: int
    reported_ns: int
    node: str = ""  # the identity that has reported this
    holdings: Holdings = NOTHING


def encode(position: MirrorPosition) -> bytes:
    text = f"{position.source}\0{position.node}\0{json.dumps(position.holdings)}"
    return _FIXED.pack(VERSION, position.index, position.now_ns, position.reported_ns) + text.encode()


def decode(key: bytes, value: bytes) -> MirrorPosition:
    """Decode a mirror's position. Raises CorruptState."""
    if len(value) < _FIXED.size or value[0] != VERSION:
        raise CorruptState("the position of a mirror has an unknown format")
    _, index, now_ns, reported_ns = _FIXED.unpack_from(value)
    try:
        source, node, holdings_json = value[_FIXED.size :].decode().split("\0")
        return MirrorPosition(key[1:].decode("ascii"), source, index, now_ns, reported_ns, node, _holdings(holdings_json))
    except (ValueError, TypeError) as error:
        raise CorruptState(f"the position of a mirror cannot be read: {error}") from error


@lru_cache(MIRRORS_MAX)  # cached, because all positions are decoded whenever a mirror reports
def _holdings(text: str) -> Holdings:
    """Parse a mirror's holdings from JSON. Raises ValueError or TypeError."""
    site, announced, *is_partial, own_store, covers, incomplete = json.loads(text)
    if any(is_partial):  # 0.4.0 had mirrors of only some volumes, which protect nothing any more
        covers = ()
    names, numbers = tuple(map(str, covers)), tuple(map(int, incomplete))
    return Holdings(str(site), bool(announced), bool(own_store), names, numbers)


def all_positions(txn: ReadTxn) -> Iterator[MirrorPosition]:
    """Yield all positions, ordered by cluster id."""
    for key, value in txn.scan(keys.MIRRORED_BY):
        yield decode(key, value)


def check(cluster: str, source: str, node: str = "", holdings: Holdings = NOTHING) -> None:
    """Check a cluster's id and the addresses of its nodes. Raises FsError if they are invalid."""
    if not 0 < len(cluster) <= CLUSTER_MAX or not cluster.isascii() or not cluster.isprintable():
        raise FsError(errno.EINVAL, f"{cluster[:CLUSTER_MAX]!r} is not a cluster ID")
    if not 0 < len(source.encode()) <= SOURCE_MAX or UNPRINTABLE.search(source):
        raise FsError(errno.EINVAL, "the addresses of a cluster's nodes are missing or invalid")
    if node and not NAME.fullmatch(node):
        raise FsError(errno.EINVAL, "the name of the mirror's node is invalid")
    names = (holdings.site, *holdings.covers)
    is_long = max(len(holdings.covers), len(holdings.incomplete)) > COVERS_MAX
    if is_long or not all(len(name) <= CLUSTER_MAX and name.isascii() and name.isprintable() for name in names):
        raise FsError(errno.EINVAL, "the mirror's ID or its list of volumes is invalid")


def note(txn: WriteTxn, ctx: Context, op: NoteMirror) -> Result:
    """Record a mirror's position. The index may decrease, because a mirror that has started over needs older data."""
    holdings = holdings_in(op)
    check(op.cluster, op.source, op.node, holdings)
    key = keys.mirrored_by(op.cluster)
    if txn.get(key) is None and sum(1 for _ in txn.scan(keys.MIRRORED_BY)) >= MIRRORS_MAX:
        raise FsError(errno.ENOSPC, f"{MIRRORS_MAX} clusters mirror this one already; see `keelfs mirror forget`")
    now_ns = min(op.now_ns, ctx.entry_ns)
    txn.put(key, encode(MirrorPosition(op.cluster, op.source, op.index, now_ns, ctx.entry_ns, op.node, holdings)))
    return Result(count=1)


def forget(txn: WriteTxn, _: Context, op: ForgetMirror) -> Result:
    """Delete a mirror's position. The result's `count` is 1 if it existed."""
    key = keys.mirrored_by(op.cluster)
    if txn.get(key) is None:
        return Result()
    txn.delete(key)
    return Result(count=1)
