"""`keelfs snapshot create|list|diff|delete|hold|release|schedule`."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import asdict, replace
from typing import Annotated, TypeVar

import typer

from keelfs.admin.volume.command_session import attach_nearest
from keelfs.base.console import emit_json, emit_table, say, show
from keelfs.base.errors import ClientError, FsError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.wording import size_text
from keelfs.cli.commands import junction
from keelfs.cli.commands.shared_options import CrossOption, JsonOption
from keelfs.client import snapshot_diff
from keelfs.client.session.terms import own_cred
from keelfs.client.snapshots import COUNTS, SnapshotDetails, Snapshots
from keelfs.config.target import link_advice, volume_path
from keelfs.core.inode.junctions import ANY as ANY_JUNCTIONS
from keelfs.mount_client import MountCalls, calls_for
from keelfs.protos import meta_pb2 as pb

T = TypeVar("T")

PathArgument = Annotated[
    str, typer.Argument(metavar="PATH|URL", help="A directory on a mount, or keel://host[:port]/volume[/path].")
]
_NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="The name of the snapshot.")]
_HoldArgument = Annotated[str, typer.Argument(metavar="HOLD", help="The name of the hold, such as that of a job.")]


@contextlib.contextmanager
def explained(target: str, doing: str) -> Iterator[None]:
    """Turn an FsError into a ClientError, in which `doing` follows "cannot"."""
    try:
        yield
    except FsError as error:
        code = ExitCode.DENIED if error.errno in (errno.EACCES, errno.EPERM) else ExitCode.FAILURE
        why = (error.errno == errno.ENOENT and link_advice(target)) or error.detail or os.strerror(error.errno)
        raise ClientError(f"cannot {doing} of {target}: {why}", exit_code=code, errno=error.errno) from error


def with_snapshots(target: str, doing: str, work: Callable[[Snapshots], Awaitable[T]]) -> T:
    """Work on the snapshots at a path or URL as this process's user. Raises ClientError."""
    url, path = volume_path(target)
    path = path.strip(b"/")

    async def run() -> T:
        meta, top = await attach_nearest(target, replace(url, subdir=path), "snapshot")
        try:
            return await work(Snapshots(meta, own_cred(), b"/" + path, meta.root if top == path else 0))
        finally:
            await meta.close()

    with explained(target, doing):
        return asyncio.run(run())


def create(target: PathArgument, name: _NameArgument, cross: CrossOption = False, as_json: JsonOption = False) -> None:
    """Keep a directory tree as it is now, without copying it."""

    async def work(at: Snapshots) -> bool:
        """Create the snapshot, and return whether the volume has junctions."""
        await at.create(os.fsencode(name))
        with contextlib.suppress(FsError):
            return bool(await at.meta.read(pb.Request(getxattr=pb.GetXattr(ino=at.meta.root, name=ANY_JUNCTIONS))))
        return False

    further = _attached(target, cross=True) if cross else {}
    has_junctions = with_snapshots(target, f"create the snapshot {name}", work)
    _tell(target, name, f"is created; read it in {os.path.join(target, '.snapshots', name)}", as_json)
    for url, shown in further.items():
        with_snapshots(url, f"create the snapshot {name}", work)
        say(f"the snapshot {name} of {shown} is created, at a moment of its own")
    if has_junctions and not cross:
        _attached(target, cross=False)


def _attached(target: str, *, cross: bool) -> dict[str, str]:
    """The volumes below a directory as targets, and their paths. Without `cross`, tell that the snapshot stops at them."""
    url, path = volume_path(target)
    try:
        with contextlib.closing(calls_for(target)) as client:
            found = junction.reached(client, url.volume, path) if cross else junction.own(client, url.volume, path)
    except ClientError:
        if cross:
            raise
        say("the snapshot stops at any junctions below the directory; only the admin port can list them")
        return {}
    junction.say_stops("the snapshot", [] if cross else found)
    paths = {one: os.path.join(target, one.path) for one in found}
    return {path if isinstance(client, MountCalls) else junction.root_of(url, one): path for one, path in paths.items()}


def list_snapshots(
    target: PathArgument = ".",
    exact: Annotated[bool, typer.Option("--exact", help="Count all that deleting frees, however long it takes.")] = False,
    recursive: Annotated[bool, typer.Option("--recursive", help="Include all directories below it. Needs root.")] = False,
    as_json: JsonOption = False,
) -> None:
    """List the snapshots of a directory, and those of removed directories below it."""
    found = with_snapshots(
        target, "list the snapshots", lambda at: at.all(sys.maxsize if exact else COUNTS, recursive=recursive)
    )
    if as_json:
        emit_json([asdict(one) for one in found])
    else:
        place = "directory" if recursive else "was at"
        emit_table("", ("name", "created (UTC)", "size", "deleting frees", "holds", "period", place), map(_row, found))
        if not found:
            others = "above" if recursive else "above or below"
            say(link_advice(target) or f"{target} has no snapshots of its own; directories {others} it may have some")


def diff(
    target: PathArgument,
    old: Annotated[str, typer.Argument(metavar="OLD", help="The snapshot to compare from.")],
    new: Annotated[
        str | None, typer.Argument(metavar="NEW", help="The snapshot to compare to. Default: the directory as it is now.")
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Show the paths that were added (+), removed (-) or modified (M) since a snapshot."""
    later = None if new is None else os.fsencode(new)
    found = with_snapshots(target, "compare the snapshots", lambda at: snapshot_diff.diff(at, os.fsencode(old), later))
    if as_json:
        emit_json([one._asdict() for one in found])
        return
    signs = {"added": "+", "removed": "-", "modified": "M"}
    for one in found:
        show(f"{signs[one.change]} {one.path}{'/' * one.is_dir}")
    if new is None:
        say("changes made during the comparison may be missing; compare two snapshots for an exact answer")


def delete(target: PathArgument, name: _NameArgument, as_json: JsonOption = False) -> None:
    """Delete a snapshot, and free the data that only it keeps."""

    async def work(at: Snapshots) -> SnapshotDetails:
        details = await at.details(os.fsencode(name))
        await at.delete(os.fsencode(name))
        return details

    deleted = with_snapshots(target, f"delete the snapshot {name}", work)
    _tell(target, name, f"is deleted; {freed_text(deleted)}", as_json)


def freed_text(deleted: SnapshotDetails | None) -> str:
    """Say what the deletion of a snapshot frees. None: that is unknown."""
    others = "files, the trash, other snapshots or backups"
    if deleted is None or (deleted.frees_more and not deleted.frees):
        return f"data that it shared with {others} stays in the store"
    if not deleted.frees:
        return f"this frees no space in the store, because any data there also belongs to {others}"
    size = "at least " * deleted.frees_more + size_text(deleted.frees)
    return f"this frees {size} in the background, unless a mirror or a copy of the volume still needs that data"


def hold(target: PathArgument, name: _NameArgument, label: _HoldArgument = "keep", as_json: JsonOption = False) -> None:
    """Protect a snapshot from deletion."""
    with_snapshots(target, f"hold the snapshot {name}", lambda at: at.hold(os.fsencode(name), label))
    _tell(target, name, f"has the hold {label}", as_json)


def release(target: PathArgument, name: _NameArgument, label: _HoldArgument = "keep", as_json: JsonOption = False) -> None:
    """Remove a hold from a snapshot."""

    async def work(at: Snapshots) -> None:
        if label not in (holds := (await at.find(os.fsencode(name))).holds):
            raise FsError(errno.ENOENT, f"it has no hold {label}; its holds: {', '.join(holds) or 'none'}")
        await at.hold(os.fsencode(name), label, release=True)

    with_snapshots(target, f"release the snapshot {name}", work)
    _tell(target, name, f"no longer has the hold {label}", as_json)


def schedule(
    target: PathArgument,
    hourly: Annotated[int | None, typer.Option(min=0, metavar="N", help="Keep this many hourly snapshots.")] = None,
    daily: Annotated[int | None, typer.Option(min=0, metavar="N", help="Keep this many daily snapshots.")] = None,
    weekly: Annotated[int | None, typer.Option(min=0, metavar="N", help="Keep this many weekly snapshots.")] = None,
    off: Annotated[bool, typer.Option("--off", help="End the schedule. Its snapshots stay.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Show or replace the schedule by which the service creates and deletes snapshots."""
    if off and (hourly or daily or weekly):
        raise ClientError("--off ends the schedule, so it takes no counts", exit_code=ExitCode.USAGE)
    is_change = off or any(count is not None for count in (hourly, daily, weekly))

    async def work(at: Snapshots) -> dict[str, int]:
        if is_change:
            await at.set_schedule(hourly or 0, daily or 0, weekly or 0)
        return await at.schedule()

    kept = with_snapshots(target, "change the schedule" if is_change else "read the schedule", work)
    counts = ", ".join(f"{count} {period}" for period, count in kept.items() if count)
    if as_json:
        emit_json({"path": target, **kept})
    else:
        text = f"the schedule of {target} keeps these snapshots: {counts}" if counts else f"{target} has no schedule"
        (say if is_change else show)(text)


def _row(one: SnapshotDetails) -> tuple[str, ...]:
    created = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(one.created_ns // 10**9))
    frees = "at least " * one.frees_more + size_text(one.frees)
    return one.name, created, size_text(one.size), frees, ", ".join(one.holds), one.period, one.former_path


def _tell(target: str, name: str, what: str, as_json: bool) -> None:
    if as_json:
        emit_json({"path": target, "name": name})
    else:
        say(f"the snapshot {name} of {target} {what}")
