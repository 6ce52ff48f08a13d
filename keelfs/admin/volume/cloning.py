"""Requests a clone from the service: resolves source and copy, identifies the user, and reports progress.

The source and the copy are paths on a mount, or keel:// URLs with a path. A path is resolved to its inode through the mount, so
the kernel checks the permissions along the way. A URL is resolved here, name by name, and the service checks each lookup. The
same applies to a command that is relayed through the mount. In all cases, the service checks everything below the source.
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
from keelfs.protos import meta_pb2 as pb
from keelfs.rpc.mount_client import mount_for

if TYPE_CHECKING:
    from keelfs.client.session.meta_api import CommandSession

POLL_S: Final = 0.25
#: How long a mount may take to show the new name.
_SEEN_S: Final = 5.0

_PATH_ADVICE: Final = "name a path on one or a keel:// URL"
_ONE_GRANT: Final = "one grant that allows writing must cover both paths; copy it with cp"
_ADVICE: Final = {
    errno.EEXIST: "give the clone a new name",
    errno.EDQUOT: "the clone is charged as much as its source; free space, or get more quota",
    errno.ENOSPC: "the clone is charged as much as its source; free some space, or ask an administrator for more capacity",
}


@dataclass(frozen=True, slots=True)
class ClonePath:
    """A path that the user gave. `url` is the URL of its mount, or else of its volume without a path."""

    text: str
    url: VolumeUrl
    ino: int  # 0 if it still has to be looked up
    names: tuple[bytes, ...]  # relative to `ino`, or else to the URL's directory


@dataclass(frozen=True, slots=True)
class CloneResult:
    ino: int
    inodes: int
    warnings: tuple[str, ...] = ()


def resolve_source(text: str) -> ClonePath:
    """Resolve the source of a clone, an existing file or directory. Raises ClientError."""
    if text.startswith(SCHEME):
        url = VolumeUrl.parse(text)
        return ClonePath(text, replace(url, subdir=b""), 0, _names(url))
    by_inode = ClonePath(text, *inode_at(text, _PATH_ADVICE, may_be_link=True), ())
    return _by_names(text) or by_inode


def resolve_target(text: str) -> ClonePath:
    """Resolve the target of a clone, a name that does not exist yet. Raises ClientError."""
    if text.startswith(SCHEME):
        url = VolumeUrl.parse(text)
        if not url.subdir:
            raise ClientError(f"{text} is the root of a volume; add the name of the clone", exit_code=ExitCode.USAGE)
        return ClonePath(text, replace(url, subdir=b""), 0, _names(url))
    parent, name = os.path.split(located_name(text))
    by_inode = ClonePath(text, *inode_at(parent, _PATH_ADVICE), (os.fsencode(name),))
    by_names = _by_names(parent)
    return by_inode if by_names is None else replace(by_names, text=text, names=by_names.names + by_inode.names)


def _by_names(text: str) -> ClonePath | None:
    """Express a path as names below its mountpoint, because a relaying mount accepts no bare inode numbers.

    Returns None if the command is not relayed through a mount.
    """
    if (mount := mount_for(text, takes_token=True)) is None:
        return None
    url = VolumeUrl.parse(mount.source)
    relative = mount.in_volume(located(text)).removeprefix(mount.top)
    return ClonePath(text, replace(url, subdir=mount.top), 0, _names(replace(url, subdir=relative)))


def require_one_volume(source: ClonePath, target: ClonePath) -> None:
    """Check that both paths are in one volume, because a clone shares its data with the source. Raises ClientError."""
    if not source.url.has_volume_of(target.url):
        raise ClientError(f"{source.text} and {target.text} are in different volumes, which cannot share data; copy it with cp")
    parent = target.text if target.text.startswith(SCHEME) else str(located_name(target.text).parent)
    if mount_for(source.text, takes_token=True) != mount_for(parent, takes_token=True):
        reason = "they are not on one mount, or the directory that holds both has another mount below it"
        raise ClientError(f"cannot clone {source.text} to {target.text}: {reason}; copy it with cp", errno=errno.EXDEV)


async def clone(source: ClonePath, target: ClonePath, on_progress: Callable[[int, int], None]) -> CloneResult:
    """Create the clone. `on_progress(done, total)` is called from time to time during a long clone. Raises ClientError."""
    client = await _connect(source, target)
    try:
        cred = own_cred()
        ino = await _find(client, cred, source, source.names)
        parent = await _find(client, cred, target, target.names[:-1])
        request = pb.Request(clone=pb.Clone(ino=ino, parent=parent, name=target.names[-1], cred=cred))
        async with BackgroundTasks(awaited=True) as tasks:  # if interrupted, the clone ends with the session
            clone_task: asyncio.Task[pb.Response] = tasks.start(result_of(client.change(request)))
            while not (await asyncio.wait([clone_task], timeout=POLL_S))[0]:
                progress = await client.read(pb.Request(clone_progress=pb.CloneProgress(seq=request.seq)))
                on_progress(progress.names_copied, progress.names_total)
            response = await clone_task
        losses = Losses().add_encoded(response.losses, os.fsencode(target.text))
        return CloneResult(Attr(response.attr).fields.ino, response.affected, tuple(losses.lines()))
    except FsError as error:
        reason = f"{target.text} exists" if error.errno == errno.EEXIST else error.detail or os.strerror(error.errno)
        advice = f"; {_ADVICE[error.errno]}" if error.errno in _ADVICE else ""
        if client.terms.read_only and source.url.subdir != target.url.subdir:
            advice = f"; {_ONE_GRANT}"
        denied = error.errno in (errno.EACCES, errno.EPERM)
        raise ClientError(
            f"cannot clone {source.text} to {target.text}: {reason}{advice}",
            exit_code=ExitCode.DENIED if denied else ExitCode.FAILURE,
            errno=error.errno,
        ) from error
    finally:
        await client.close()


async def wait_until_seen(target: ClonePath, ino: int) -> None:
    """Wait until the mount knows the new name, so that the next command finds it."""
    if target.text.startswith(SCHEME):
        return
    deadline_s = asyncio.get_running_loop().time() + _SEEN_S
    while asyncio.get_running_loop().time() < deadline_s:
        try:
            if (await asyncio.to_thread(os.lstat, target.text)).st_ino == ino:
                return
        except OSError:
            pass  # not there yet
        await asyncio.sleep(0.01)


async def _connect(source: ClonePath, target: ClonePath) -> CommandSession:
    """Attach at the deepest directory that holds both mounts, because a grant might not allow a higher one."""
    url = replace(source.url, subdir=os.path.commonpath([source.url.subdir, target.url.subdir]))
    try:
        return await attach(source.text, url, "file clone")
    except ClientError as error:
        if error.errno == errno.EACCES and not (source.ino and target.ino):
            message = f"{error} With a grant for a directory, name paths on its mount instead of URLs."
        elif error.errno == errno.EACCES and source.url.subdir != target.url.subdir:
            message = f"cannot clone {source.text} to {target.text}: {_ONE_GRANT}"
        else:
            raise
        raise ClientError(message, exit_code=error.exit_code, errno=error.errno) from error


async def _find(client: CommandSession, cred: pb.Cred, path: ClonePath, names: tuple[bytes, ...]) -> int:
    ino = path.ino or client.root
    for depth, name in enumerate(names, 1):
        try:
            response = await client.read(pb.Request(lookup=pb.Lookup(parent=ino, name=name, cred=cred)))
        except FsError as error:
            if error.errno == errno.ENOENT:
                error.detail = f"{os.fsdecode(name)!r} does not exist"
            raise
        attr = Attr(response.attr)
        ino = attr.ino
        if attr.inode_flags & JUNCTION and is_live(ino):
            target = (await client.read(pb.Request(getxattr=pb.GetXattr(ino=ino, name=TARGET)))).data.decode()
            junction = f"{path.url.volume}/{target}/{b'/'.join(names[:depth]).hex()}"
            raise BelowJunction(f"{path.text} is in the attached volume {target!r}; use a URL of that volume", junction)
    return ino


def _names(url: VolumeUrl) -> tuple[bytes, ...]:
    return tuple(part for part in url.subdir.split(b"/") if part)
