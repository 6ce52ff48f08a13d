"""Requests a clone from the service: resolves source and copy, identifies the user, and reports progress.

Source and copy are paths on a mount or keel:// URLs with a path. A path leads to its inode through the mount, whose kernel has
checked the permissions on the way. The names of a URL are looked up here, and the service checks them; so are those of a
command that asks the mount. In all cases the service checks everything below the source.
"""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from keelfs.admin.volume.command_session import attach
from keelfs.base.errors import ClientError, FsError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.tasks import BackgroundTasks, result_of
from keelfs.client.attr import Attr
from keelfs.client.session.terms import own_cred
from keelfs.client.volume_url import SCHEME, BelowJunction, VolumeUrl
from keelfs.config.target import inode_at, located, located_name
from keelfs.core.inode.inode_flags import JUNCTION
from keelfs.core.inode.junctions import TARGET
from keelfs.core.inode.protection import Losses
from keelfs.core.snapshots.numbering import is_live
from keelfs.mount_client import mount_for
from keelfs.protos import meta_pb2 as pb

if TYPE_CHECKING:
    from keelfs.client.session.meta_api import CommandSession

POLL_S: Final = 0.25
#: How long a mount may not know the new name yet.
_SEEN_S: Final = 5.0

_INSTEAD: Final = "name a path on one or a keel:// URL"
_ONE_GRANT: Final = "one grant that allows writing must cover both paths; copy it with cp"
_NEXT: Final = {
    errno.EEXIST: "give the clone a new name",
    errno.EDQUOT: "the clone is charged as much as its source; see `keelfs quota list`, and free space or get more quota",
    errno.ENOSPC: "the clone is charged as much as its source; free some space, or raise the volume's capacity",
}


@dataclass(frozen=True, slots=True)
class ClonePath:
    """A path that the user gave. `url` is that of its mount, or else its volume without a path."""

    text: str
    url: VolumeUrl
    ino: int  # 0: to be looked up
    names: tuple[bytes, ...]  # from `ino`, or else from the URL's directory


@dataclass(frozen=True, slots=True)
class Cloned:
    ino: int
    inodes: int
    warnings: tuple[str, ...] = ()


def existing(text: str) -> ClonePath:
    """An existing file or directory to clone. Raises ClientError."""
    if text.startswith(SCHEME):
        url = VolumeUrl.parse(text)
        return ClonePath(text, replace(url, subdir=b""), 0, _names(url))
    found = ClonePath(text, *inode_at(text, _INSTEAD, may_be_link=True), ())
    return _by_names(text) or found


def to_be(text: str) -> ClonePath:
    """A name for the clone. Raises ClientError."""
    if text.startswith(SCHEME):
        url = VolumeUrl.parse(text)
        if not url.subdir:
            raise ClientError(f"{text} is the root of a volume; add the name of the clone", exit_code=ExitCode.USAGE)
        return ClonePath(text, replace(url, subdir=b""), 0, _names(url))
    above, name = os.path.split(located_name(text))
    found = ClonePath(text, *inode_at(above, _INSTEAD), (os.fsencode(name),))
    return found if (named := _by_names(above)) is None else replace(named, text=text, names=named.names + found.names)


def _by_names(text: str) -> ClonePath | None:
    """A path as names below its mountpoint, because a mount accepts no bare inode numbers. None if no mount is asked."""
    if (mount := mount_for(text, takes_token=True)) is None:
        return None
    url = VolumeUrl.parse(mount.source)
    below = mount.in_volume(located(text)).removeprefix(mount.top)
    return ClonePath(text, replace(url, subdir=mount.top), 0, _names(replace(url, subdir=below)))


def require_one_volume(source: ClonePath, target: ClonePath) -> None:
    """Check that both paths are in one volume, because a clone shares its data with the source. Raises ClientError."""
    one, other = source.url, target.url
    if one.volume != other.volume or not set(one.addresses) & set(other.addresses):
        raise ClientError(f"{source.text} and {target.text} are in different volumes, which cannot share data; copy it with cp")
    above = target.text if target.text.startswith(SCHEME) else str(located_name(target.text).parent)
    if mount_for(source.text, takes_token=True) != mount_for(above, takes_token=True):
        why = "they are not on one mount, or the directory that holds both has another mount below it"
        raise ClientError(f"cannot clone {source.text} to {target.text}: {why}; copy it with cp", errno=errno.EXDEV)


async def clone(source: ClonePath, target: ClonePath, on_progress: Callable[[int, int], None]) -> Cloned:
    """Create the clone. `on_progress(done, total)` is called from time to time during a long clone. Raises ClientError."""
    client = await _connect(source, target)
    try:
        cred = own_cred()
        ino = await _find(client, cred, source, source.names)
        parent = await _find(client, cred, target, target.names[:-1])
        request = pb.Request(clone=pb.Clone(ino=ino, parent=parent, name=target.names[-1], cred=cred))
        async with BackgroundTasks(awaited=True) as tasks:  # if interrupted, the clone ends with the session
            answer: asyncio.Task[pb.Response] = tasks.start(result_of(client.change(request)))
            while not (await asyncio.wait([answer], timeout=POLL_S))[0]:
                progress = await client.read(pb.Request(clone_progress=pb.CloneProgress(seq=request.seq)))
                on_progress(progress.names_copied, progress.names_total)
            made = await answer
        losses = Losses().add_encoded(made.losses, os.fsencode(target.text))
        return Cloned(Attr(made.attr).fields.ino, made.affected, tuple(losses.lines()))
    except FsError as error:
        what = f"{target.text} exists" if error.errno == errno.EEXIST else error.detail or os.strerror(error.errno)
        more = f"; {_NEXT[error.errno]}" if error.errno in _NEXT else ""
        if client.terms.read_only and source.url.subdir != target.url.subdir:
            more = f"; {_ONE_GRANT}"
        denied = error.errno in (errno.EACCES, errno.EPERM)
        raise ClientError(
            f"cannot clone {source.text} to {target.text}: {what}{more}",
            exit_code=ExitCode.DENIED if denied else ExitCode.FAILURE,
            errno=error.errno,
        ) from error
    finally:
        await client.close()


async def wait_until_seen(target: ClonePath, ino: int) -> None:
    """Wait until the mount knows the new name, so that the next command finds it."""
    if target.text.startswith(SCHEME):
        return
    until = asyncio.get_running_loop().time() + _SEEN_S
    while asyncio.get_running_loop().time() < until:
        try:
            if (await asyncio.to_thread(os.lstat, target.text)).st_ino == ino:
                return
        except OSError:
            pass  # not there yet
        await asyncio.sleep(0.01)


async def _connect(source: ClonePath, target: ClonePath) -> CommandSession:
    """Attach at the deepest directory that holds both mounts, because a grant may allow no more."""
    url = replace(source.url, subdir=os.path.commonpath([source.url.subdir, target.url.subdir]))
    try:
        return await attach(source.text, url, "file clone")
    except ClientError as error:
        if error.errno == errno.EACCES and not (source.ino and target.ino):
            why = f"{error} With a grant for a directory, name paths on its mount instead of URLs."
        elif error.errno == errno.EACCES and source.url.subdir != target.url.subdir:
            why = f"cannot clone {source.text} to {target.text}: {_ONE_GRANT}"
        else:
            raise
        raise ClientError(why, exit_code=error.exit_code, errno=error.errno) from error


async def _find(client: CommandSession, cred: pb.Cred, place: ClonePath, names: tuple[bytes, ...]) -> int:
    ino = place.ino or client.root
    for depth, name in enumerate(names, 1):
        found = await client.read(pb.Request(lookup=pb.Lookup(parent=ino, name=name, cred=cred)))
        ino = (attr := Attr(found.attr)).ino
        if attr.inode_flags & JUNCTION and is_live(ino):
            target = (await client.read(pb.Request(getxattr=pb.GetXattr(ino=ino, name=TARGET)))).data.decode()
            told = f"{place.url.volume}/{target}/{b'/'.join(names[:depth]).hex()}"
            raise BelowJunction(f"{place.text} is in the attached volume {target!r}; use a URL of that volume", told)
    return ino


def _names(url: VolumeUrl) -> tuple[bytes, ...]:
    return tuple(part for part in url.subdir.split(b"/") if part)
