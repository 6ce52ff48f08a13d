"""The records of a dump, as LoadNodes carries them."""

from __future__ import annotations

from typing import NamedTuple

from keelfs.core.model import Limits


class LoadedChunk(NamedTuple):
    """Extents in their stored form, without the version byte. `again`: slices that also occur in an earlier chunk of the
    dump."""

    number: int
    extents: bytes
    again: tuple[int, ...]
    digests: tuple[tuple[int, bytes], ...] = ()  # slices and their digests
    classes: tuple[tuple[int, str, int], ...] = ()  # slices, their storage classes, and since when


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
    """The limits of a user or group, or with DEFAULT_ID (accounts.py) of new ones. `limits` None: the limits of new ones
    apply."""

    kind: int  # QUOTA_USER or QUOTA_GROUP
    number: int
    limits: Limits | None


class LoadOrigin(NamedTuple):
    """Where the objects of a dump's slices are: below `prefix`, up to slice `last`. `owned`: the new volume may delete them.
    `uuid` is that of the volume that wrote them."""

    number: int
    prefix: str
    owned: bool
    last: int
    uuid: str
