"""Answers reads from the local state, as metaserver/serving/queries.py does at the servers.

The core raises CorruptState when it misses a record. Here that means that the service has the record and must answer.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from keelfs.core import footprint, reads
from keelfs.core.declaration import Leased
from keelfs.core.errors import CorruptState
from keelfs.core.operations import READS
from keelfs.core.snapshots import namespace
from keelfs.core.tree import directory
from keelfs.core.txn import ReadTxn
from keelfs.protocol.wire import READDIR_DEFAULT, decode_cred, encode_attr, encode_slices
from keelfs.protos import meta_pb2 as pb

Answer = Callable[[ReadTxn, Any], pb.Response]

#: Versions are counted here.
attr_of: Final = partial(encode_attr, shift=0)

_VIRTUAL: Final = (b"keel.", b"system.keel.")  # attributes about accounts and junctions, which only the servers keep


def sums_up(kind: str, message: Any) -> bool:
    """Whether the answer depends on more than the inodes that the request names."""
    return kind in ("statfs", "resolve") or (kind == "getxattr" and message.name.startswith(_VIRTUAL))


def _lookup(txn: ReadTxn, m: pb.Lookup) -> pb.Response:
    if m.name == namespace.NAME and directory.find(txn, m.parent, m.name) is None:
        raise CorruptState("only the service knows whether the directory has snapshots")
    return pb.Response(attr=attr_of(reads.lookup(txn, m.parent, m.name, decode_cred(m.cred))))


def _getattr(txn: ReadTxn, m: pb.GetAttr) -> pb.Response:
    return pb.Response(attr=attr_of(reads.getattr(txn, m.ino)))


def _access(txn: ReadTxn, m: pb.Access) -> pb.Response:
    return pb.Response(attr=attr_of(reads.access(txn, m.ino, m.mask, decode_cred(m.cred))))


def _readlink(txn: ReadTxn, m: pb.ReadLink) -> pb.Response:
    return pb.Response(data=reads.readlink(txn, m.ino))


def _readdir(txn: ReadTxn, m: pb.ReadDir) -> pb.Response:
    page = reads.readdir(txn, m.ino, m.after, m.limit or READDIR_DEFAULT, False, decode_cred(m.cred))
    response = pb.Response(attr=attr_of(page.directory), eof=page.eof)
    for name, cookie, dentry, _ in page.entries:
        inode = footprint.find(txn, dentry.ino) if m.attrs else None
        attr = b"" if inode is None else attr_of(inode)
        response.entries.add(name=name, cookie=cookie, ino=dentry.ino, type=dentry.type, attr=attr)
    return response


def _open(txn: ReadTxn, m: pb.Open) -> pb.Response:
    inode = reads.open_check(txn, m.ino, m.flags, decode_cred(m.cred))
    response = pb.Response(attr=attr_of(inode))
    if m.want_slices and inode.is_reg:
        with contextlib.suppress(CorruptState):  # the contents are not here; the first read asks for them
            encode_slices(response, reads.read_slices(txn, m.ino, 0, 1))
    return response


def _read_slices(txn: ReadTxn, m: pb.ReadSlices) -> pb.Response:
    slices = reads.read_slices(txn, m.ino, m.first_chunk, m.chunks)
    response = pb.Response(attr=attr_of(slices.inode), chunk_count=slices.covered)
    encode_slices(response, slices)
    return response


def _getxattr(txn: ReadTxn, m: pb.GetXattr) -> pb.Response:
    return pb.Response(data=reads.getxattr(txn, m.ino, m.name, decode_cred(m.cred)))


def _listxattr(txn: ReadTxn, m: pb.ListXattr) -> pb.Response:
    return pb.Response(data=b"".join([name + b"\0" for name in reads.listxattr(txn, m.ino)]))


#: The function for each read has its name.
ANSWERS: Final[dict[str, Answer]] = {kind: globals()[f"_{kind}"] for kind, read in READS.items() if read.lease is Leased.HOLDER}
