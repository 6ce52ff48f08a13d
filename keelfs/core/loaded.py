"""The records of a dump, as LoadNodes carries them."""

from __future__ import annotations

from typing import NamedTuple

from keelfs.core.model import Limits


class LoadedChunk(NamedTuple):
    """A chunk of a dumped file.

    `extents` is in the stored form, without the version byte. `again` lists the slices that also occur in an earlier chunk of
    the dump.
    """

    number: int
    extents: bytes
    again: tuple[int, ...]
    digests: tuple[tuple[int, bytes], ...] = ()  # (slice, block digests)
    classes: tuple[tuple[int, str, int], ...] = ()  # (slice, storage class, time at which it entered the class)


class LoadedNode(NamedTuple):
    """The fields of keelfs.dump.v1.Node, with the same names. Node and slice numbers are the dump's."""

    parent: int
    name: bytes
    mode: int
    uid: int
    gid: int
    size: int
    atime_ns: int
    mtime_ns: int
    ctime_ns: int
    btime_ns: int
    chunks: tuple[LoadedChunk, ...] = ()
    inline: tuple[tuple[int, bytes], ...] = ()
    flags: int = 0
    rdev: int = 0
    target: bytes = b""
    xattrs: tuple[tuple[bytes, bytes], ...] = ()
    acl: bytes = b""
    default_acl: bytes = b""
    link: int = 0
    more: int = 0
    limits: Limits | None = None
    removed_from: int = 0
    trash_days: int = 0


class LoadedOwner(NamedTuple):
    """The limits of a user or group, or the default limits if `number` is DEFAULT_ID (accounts.py).

    If `limits` is None, the default limits apply.
    """

    kind: int  # QUOTA_USER or QUOTA_GROUP
    number: int
    limits: Limits | None


class LoadOrigin(NamedTuple):
    """The location of a dump's objects: those of the slices up to number `last` are stored below `prefix`.

    If `owned` is set, the new volume may delete the objects. `uuid` identifies the volume that wrote them.
    """

    number: int
    prefix: str
    owned: bool
    last: int
    uuid: str
