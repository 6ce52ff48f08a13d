"""Builds the largest inputs that the limits allow a tenant. Nearly all are at the bottom of the deepest directory tree."""

from __future__ import annotations

import errno
import itertools
import json
import os
import struct
from collections.abc import Callable, Iterator
from functools import cached_property
from typing import Any, Final

from bench.programs import BenchError
from bench.worst.client import Admin, Leaseholder, RequestSpec, Session, ino_of
from bench.worst.leader import Leader
from keelfs.client.session.tls import ClientTlsFiles
from keelfs.core import entry as ops
from keelfs.core import model
from keelfs.core.access import grant as grants
from keelfs.core.inode import acl
from keelfs.core.lock import locks
from keelfs.protocol import wire
from keelfs.protos import meta_pb2 as pb
from keelfs.tls.certificates import make_missing

VOLUME: Final = "worst"
TENANT: Final = "tenant"
#: A quota that is never exceeded, but that the leader must still check.
QUOTA: Final = {"bytes": 1 << 60, "inodes": 1 << 40}
CRED: Final = {"groups": range(wire.GROUPS_MAX)}
#: Chunk counts for files that only their size limits. More chunks would mean more steps, but not longer ones.
FRAGMENTED_CHUNKS, SPARSE_CHUNKS = 4, 1 << 14
_PIECE: Final = 32  # directory levels in each piece of a chain
_NEW: Final = b"new"
_ID: Final = 2**32 - 1
_TOO_MUCH: Final = (errno.E2BIG, errno.EINVAL, errno.EFBIG, errno.ENOSPC, errno.EOPNOTSUPP)


def long_name(number: object) -> bytes:
    return f"{number:x>{model.NAME_MAX}}".encode()


def largest_acl(permissions: int = 7) -> bytes:
    users = [(acl.USER, permissions, uid) for uid in range(1, acl.ENTRIES_MAX - 3)]
    rows = [(acl.USER_OBJ, 7, _ID), *users, (acl.GROUP_OBJ, 7, _ID), (acl.MASK, 7, _ID), (acl.OTHER, 7, _ID)]
    return struct.pack("<I", 2) + b"".join([struct.pack("<HHI", *row) for row in rows])


class Inputs:
    """A volume with a trash, and a tenant with a grant for one directory. Methods raise BenchError.

    For a quick run, lower `depth`, `links` and `chunks`, which is the number of chunks in a sparse file.
    """

    def __init__(
        self, leader: Leader, depth: int = model.DEPTH_MAX, links: int = model.NAMES_MAX, chunks: int = SPARSE_CHUNKS
    ) -> None:
        self.leader, self.depth, self.links, self.chunks = leader, depth, links, chunks
        self.sparse_bytes = chunks * model.CHUNK_BYTES
        self.store = f"file://{leader.plan.directory}/objects"
        self.admin = Admin(leader.node.admin, leader.plan.client_tls)
        self._names = itertools.count()
        self._sessions: list[Session] = []  # a row that fails leaves its own open
        self.make_volume(VOLUME)
        self.root = Session(leader.node.listen, leader.plan.client_tls, volume=VOLUME)
        self.top = ino_of(self.root.do("mkdir", parent=self.root.attached.root, name=TENANT.encode(), mode=0o777))
        make_missing(leader.plan.certs, TENANT, (), ())
        # The deepest directories have no path that a snapshot could record, so only `snapshots` opens theirs to a tenant.
        grant = grants.Grant(TENANT, grants.Role.MOUNT, VOLUME, TENANT.encode(), quotas=True, snapshots=True)
        self.admin.call("Admin.AddGrant", grant_json=grants.encode(grant))
        self.limit(self.top)
        self.tenant = self.session()
        #: A file with the most links: one on each level of both chains, and the rest below `wide`. Ten are left for requests.
        self.linked = self.file(self.top, b"linked")
        self.wide = self.directory(self.top, b"wide")
        #: Two directory chains, top down, each one level short of the limit. Every directory of the first has a quota.
        self.chains = [list(self.numbers(ops.INODE_IDS, depth - 2)) for _ in range(2)]
        self._make_chains()
        self._make_linking([(self.wide, ino) for ino in self.numbers(ops.INODE_IDS, links - 2 * (depth - 2) - 11)])

    def close(self) -> None:
        for session in (*self._sessions, self.root):
            session.drop()
        self.admin.close()

    def make_volume(self, name: str) -> None:
        settings = {"store": self.store, "trash_days": 1, "capacity_bytes": QUOTA["bytes"], "inline_bytes": model.INLINE_MAX}
        self.admin.call("Admin.CreateVolume", name=name, settings_json=json.dumps(settings), mode=0o755)

    def session(self, **attach: Any) -> Session:
        certs = self.leader.plan.certs
        tls = ClientTlsFiles(self.leader.plan.client_tls.ca, certs / f"{TENANT}.crt", certs / f"{TENANT}.key")
        session = Session(self.leader.node.listen, tls, volume=VOLUME, subdir=TENANT.encode(), **attach)
        self._sessions.append(session)
        return session

    def leaseholder(self) -> Leaseholder:
        """While any session holds a lease, the leader checks every request against the leases."""
        return Leaseholder(self.leader.node.listen, self.leader.plan.client_tls, VOLUME, self.name())

    def limit(self, ino: int) -> None:
        self.admin.call("Admin.SetQuota", account={"volume": VOLUME, "number": ino}, **QUOTA)

    def name(self) -> bytes:
        return long_name(f"n{next(self._names)}")  # the chains have inode numbers as names

    def numbers(self, kind: int, count: int) -> Iterator[int]:
        first = self.tenant.do("allocate_ids", kind=kind, count=count).first_id
        return iter(range(first, first + count))

    def largest(self, operation: str, fields: Callable[[int], dict[str, Any]], count: int) -> pb.Response:
        """Send a request with `count` items. While it is rejected as too large, retry with a quarter fewer."""
        while (response := self.tenant.attempt(operation, **fields(count))).errno:
            count = count * 3 // 4
            if not count or response.errno not in _TOO_MUCH:
                raise BenchError(f"{operation} was refused: {os.strerror(response.errno)} ({response.detail})")
        return response

    # --- directories --------------------------------------------------------------------------------------------------

    def _make_chains(self) -> None:
        """Build the two directory chains.

        Operations deep in a tree are slow, so pieces are built near the top and joined by renames. The last levels cannot be
        reached by a rename, and are created in place.
        """
        movable = self.depth - 3 * _PIECE
        for chain in self.chains:
            firsts = range(0, movable, _PIECE)
            parents = [self.top if level in firsts else chain[level - 1] for level in range(len(chain))]
            self._make_levels(chain, parents, range(movable))
            for level in firsts[1:]:
                name = long_name(chain[level])
                self.tenant.do("rename", parent=self.top, name=name, parent2=chain[level - 1], name2=name)
            self._make_levels(chain, parents, range(movable, len(chain)))

    def _make_levels(self, chain: list[int], parents: list[int], levels: range) -> None:
        self._make_linking([(parents[level], chain[level]) for level in levels])
        for level in levels if chain is self.chains[0] else ():
            self.limit(chain[level])

    def _make_linking(self, directories: list[tuple[int, int]]) -> None:
        """Create directories from (parent, inode number) pairs, each with a hard link to `linked`."""
        self.tenant.all(
            ("mkdir", {"parent": parent, "name": long_name(ino), "mode": 0o777, "ino": ino}) for parent, ino in directories
        )
        self.tenant.all(("link", {"ino": self.linked, "parent": ino, "name": b"linked"}) for _, ino in directories)

    @property
    def bottom(self) -> int:
        return self.chains[0][-1]

    @cached_property
    def inheriting(self) -> int:
        """A directory whose new entries inherit the largest ACL."""
        ino = self.directory(self.chains[0][-2])
        self.tenant.all(("setxattr", {"ino": ino, "name": name, "value": largest_acl()}) for name in acl.NAMES)
        return ino

    def directory(self, parent: int, name: bytes = b"") -> int:
        return ino_of(self.tenant.do("mkdir", parent=parent, name=name or self.name(), mode=0o777))

    # --- files --------------------------------------------------------------------------------------------------------

    def file(self, parent: int = 0, name: bytes = b"") -> int:
        return ino_of(self.tenant.do("mknod", parent=parent or self.bottom, name=name or self.name(), mode=0o100666))

    def _put(self, ino: int, parent: int, name: bytes) -> int:
        """Move a new file to its final place. Files are built near the top, where operations are fast."""
        self.tenant.do("rename", parent=self.top, name=_NEW, parent2=parent or self.bottom, name2=name or self.name())
        return ino

    def with_xattrs(self, parent: int = 0, name: bytes = b"") -> int:
        """Create a file with the maximum number and total size of extended attributes."""
        ino, value = self.file(self.top, _NEW), bytes(model.XATTRS_BYTES_MAX // model.XATTRS_MAX - 63)
        self.tenant.all(
            ("setxattr", {"ino": ino, "name": b"user.%058d" % number, "value": value}) for number in range(model.XATTRS_MAX)
        )
        return self._put(ino, parent, name)

    def fragmented(self, parent: int = 0, name: bytes = b"", chunks: int = FRAGMENTED_CHUNKS) -> int:
        """Create a file whose chunks have the maximum numbers of extents and slices."""
        ino, per_slice = self.file(self.top, _NEW), model.EXTENTS_MAX // model.CHUNK_SLICES_MAX
        numbers, asks = self.numbers(ops.SLICE_IDS, chunks * model.CHUNK_SLICES_MAX), list[RequestSpec]()
        for chunk in range(chunks):
            slices = [
                {
                    "chunk": chunk,
                    "pos": (index * per_slice + off) << 12,
                    "slice": number,
                    "size": per_slice,
                    "off": off,
                    "len": 1,
                }
                for index, number in enumerate(itertools.islice(numbers, model.CHUNK_SLICES_MAX))
                for off in range(per_slice)
            ]
            asks += [
                ("commit_slices", {"ino": ino, "slices": slices[start : start + 256]}) for start in range(0, len(slices), 256)
            ]
        self.tenant.all(asks)
        return self._put(ino, parent, name)

    def sparse(self, parent: int = 0, name: bytes = b"", chunks: int = 0) -> int:
        """A file with one byte in each of very many chunks."""
        ino, chunks = self.file(self.top, _NEW), chunks or self.chunks
        slices = [
            {"chunk": chunk, "slice": number, "size": 1, "len": 1}
            for chunk, number in enumerate(self.numbers(ops.SLICE_IDS, chunks))
        ]
        self.tenant.all(("commit_slices", {"ino": ino, "slices": slices[start : start + 64]}) for start in range(0, chunks, 64))
        return self._put(ino, parent, name)

    def large_files(self, parent: int = 0) -> dict[bytes, int]:
        """Create one large file of each kind, and return their inodes by name."""
        kinds: tuple[Callable[[int, bytes], int], ...] = (self.with_xattrs, self.fragmented, self.sparse)
        return {(name := self.name()): make(parent, name) for make in kinds}

    @cached_property
    def shared_files(self) -> list[int]:
        """The inodes of one large file of each kind, shared by the requests that do not shrink them."""
        return [*self.large_files().values(), self.linked]

    def locked(self, session: Session) -> int:
        """Create a file on which the session holds almost the maximum number of locks, each with a different owner."""
        ino = self.file(self.top)
        session.all(
            ("set_lock", {"ino": ino, "owner": owner, "type": locks.F_WRLCK, "first": 2 * owner, "last": 2 * owner})
            for owner in range(locks.HELD_MAX - 1)
        )
        return ino
