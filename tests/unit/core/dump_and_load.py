"""Dump a volume of a state, load it beside itself and into an empty state, and see that it is the same one."""

from __future__ import annotations

import io
import json
from collections.abc import Iterator
from typing import Any

from keelfs.core import codec, keys, machine, reads
from keelfs.core import entry as e
from keelfs.core.data import extents
from keelfs.core.inode import acl, xattrs
from keelfs.core.inode.inode_flags import IMMUTABLE, TRASH
from keelfs.core.loaded import LoadOrigin
from keelfs.core.model import ORIGIN_SHIFT, ZEROS, Inode, Volume
from keelfs.core.space import quotas
from keelfs.core.tree import acl_change, trash
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.replica import log_format, tree_dump
from keelfs.protos import dump_frames
from keelfs.protos.dump_pb2 import End, Header
from tests.kit.core.core_world import DictTxn
from tests.kit.core.soundness import require_sound


def dumped(txn: ReadTxn, name: str = "vol", path: bytes = b"") -> bytes:
    """The file."""
    volume = reads.volume_by_name(txn, name)
    root = reads.resolve(txn, volume.root, path)
    about = tree_dump.header(txn, volume, root, path=path, index=7, cluster_id="c", dump="d1")
    return b"".join(tree_dump.file_of(txn, about, root))


class Loader:
    """Loads a file into a state, checking every invariant after every step."""

    def __init__(self, txn: DictTxn, file: bytes, name: str, index: int = 1000) -> None:
        self.txn, self.name, self.index = txn, name, index
        first, *self.batches, last = dump_frames.frames(io.BytesIO(file).read)
        self.header, self.end = Header.FromString(first.message), End.FromString(last.message)
        assert self.end.batches == len(self.batches)

    def apply(self, op: e.Op) -> e.Result:
        self.index += 1
        result = machine.apply(self.txn, e.Entry(self.index, 1, (e.Item(0, 0, 0, op),)))[0]
        require_sound(self.txn)
        return result

    def begin(self) -> e.Result:
        return self.apply(self.first_op())

    def first_op(self) -> e.BeginLoad:
        origins = tuple([LoadOrigin(one.number, one.prefix, False, one.last, one.uuid) for one in self.header.origins])
        settings = json.loads(self.header.settings_json or "{}") | {"prefix": f"{self.name}.1"}
        return e.BeginLoad(self.name, json.dumps(settings), self.header.id, self.header.nodes_max, origins)

    def load(self) -> None:
        """All of it; every other batch comes twice."""
        volume = self.begin().first
        for number, frame in enumerate(self.batches):
            for _ in range(1 + number % 2):
                result = self.apply(log_format.load_nodes(volume, number, frame.message))
                assert (result.errno, result.count) == (0, number + 1), result
        result = self.apply(e.FinishLoad(volume, self.end.batches, self.end.nodes))
        assert not result.errno, result


def check_reload(txn: DictTxn, path: bytes = b"") -> None:
    """What the module's text says."""
    file = dumped(txn, path=path)
    wanted = list(facts(txn, "vol", path))
    has_trash = not path  # a directory's copy has one of its own, which is new
    for target in (DictTxn(), copy_of(txn)):
        loader = Loader(target, file, "loaded")
        loader.load()
        assert quotas.of_directory(target, reads.volume_by_name(target, "loaded").root).moved_ns, "ages count from the load"
        assert list(facts(target, "loaded", has_trash=has_trash)) == wanted
        again = dumped(target, "loaded")
        second = Loader(target, again, "second", loader.index)
        second.load()
        assert list(facts(target, "second", has_trash=has_trash)) == wanted


def copy_of(txn: DictTxn) -> DictTxn:
    copy = DictTxn()
    for key, value in txn.data.items():
        copy.put(key, value)
    return copy


def facts(txn: ReadTxn, name: str, path: bytes = b"", *, has_trash: bool = True) -> Iterator[tuple[Any, ...]]:
    """Everything that a volume's user can know, name by name: what is compared. Without `has_trash` as if there were none."""
    volume = reads.volume_by_name(txn, name)
    root = reads.resolve(txn, volume.root, path)
    kept = trash.of_volume(txn, volume.id) if not root.parent else None
    first_names: dict[int, bytes] = {}
    origins: list[tuple[bytes, int]] = []  # what was removed, and from which directory
    for kind in (keys.USER, keys.GROUP) if not root.parent else ():
        accounts = quotas.owners(txn, volume.id, kind)  # what they hold may be without a name, and is not dumped then
        yield from ((kind, number, account.limits) for number, account in accounts if account.limits and not account.inherited)
    waiting = [(b"/", root)]
    while waiting:
        where, inode = waiting.pop()
        known = first_names.setdefault(inode.ino, where)
        yield where, known, *_attributes(txn, inode), *_data(txn, volume, inode)
        if inode.is_dir:
            account = quotas.of_directory(txn, inode.ino)
            if kept is not None and not has_trash and inode is root:
                account = account._replace(dirs=account.dirs - 1 - quotas.of_directory(txn, kept.ino).dirs)
            # Whether a soft limit is exceeded, not since when: its time of grace begins anew (docs/operations/dumps.md).
            yield where, *account._replace(parent=0, height=0, moved_ns=0, since_ns=min(account.since_ns, 1))
            entries = reads.readdir(txn, inode.ino, 0, 10**6, attrs=True).entries
            names = [one.name for one in entries]
            if inode.flags & (TRASH | IMMUTABLE) == TRASH:  # numbers are others in the copy
                full = [txn.get(keys.xattr(one.dentry.ino, trash.FULL_NAME)) for one in entries]
                removed = [trash.origin_of(*one) for one in zip(names, full, strict=True)]
                names = [b"%d:%s" % (at, old) for at, (_, old) in enumerate(removed)]
                origins += [(where + one + b"/", parent) for one, (parent, _) in zip(names, removed, strict=True)]
            below = [(where + one + b"/", found.inode) for one, found in zip(names, entries, strict=True) if found.inode]
            if kept is not None and has_trash and inode is root:
                below.append((b"/.trash/", reads.getattr(txn, kept.ino)))
                yield where, kept.days
            waiting += reversed(below)
    yield from ((where, "from", first_names.get(parent)) for where, parent in origins)


def _attributes(txn: ReadTxn, inode: Inode) -> tuple[Any, ...]:
    attributes = {key[9:]: value for key, value in txn.scan(keys.xattrs(inode.ino))}
    # Whether the trash needs it depends on the length of inode numbers.
    listed = inode.xattr_list - (xattrs.listed(trash.FULL_NAME) if attributes.pop(trash.FULL_NAME, None) else 0)
    for one in acl.NAMES:
        number = acl_change.number_of(inode, one)
        if number:
            attributes[one] = codec.decode_acl(txn.get(keys.acl(number)) or b"").value
    is_hour = inode.flags == IMMUTABLE | TRASH  # its btime is its end, which a load sets anew
    times = (inode.atime_ns, inode.mtime_ns, inode.ctime_ns, 0 if is_hour else inode.btime_ns)
    return inode.mode, inode.uid, inode.gid, inode.size, inode.rdev, inode.flags, listed, times, attributes


def _data(txn: ReadTxn, volume: Volume, inode: Inode) -> tuple[Any, ...]:
    """The target of a link; which bytes of which objects, or which bytes, a file consists of."""
    if inode.is_symlink:
        return (reads.readlink(txn, inode.ino),)
    found = []
    for key, value in txn.scan(keys.chunks(inode.ino)):
        for one in extents.decode(value):
            source = txn.get(keys.inline(one.slice)) if one.inline else _place(volume, one.slice)
            found.append((keys.short_at(key, 9), one.pos, one.length, one.off, one.size, source))
    return (inode.allocated, found)


def _place(volume: Volume, number: int) -> object:
    if number == ZEROS:
        return "zeros"
    settings = json.loads(volume.settings_json)
    origin = number >> ORIGIN_SHIFT
    prefix = settings["origins"][str(origin)]["prefix"] if origin else settings.get("prefix", volume.name)
    return prefix, number & (1 << ORIGIN_SHIFT) - 1
