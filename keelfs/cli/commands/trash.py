"""`keelfs file remove` and `keelfs trash list|restore`."""

from __future__ import annotations

import contextlib
import errno
import json
import os
import time
from typing import Annotated, Any

import typer

from keelfs.admin.mounting.tree_removal import remove_tree
from keelfs.admin.volume.trash_view import MoveOutcome, Removed, TrashView, WholeTrash
from keelfs.base.console import emit_json, emit_table, say
from keelfs.base.errors import ClientError, ignoring
from keelfs.base.exit_codes import ExitCode
from keelfs.base.owner_names import USERS
from keelfs.base.wording import counted, size_text
from keelfs.cli.commands import junction
from keelfs.cli.commands.shared_options import AdminOption, JsonOption
from keelfs.client.volume_url import SCHEME, VolumeUrl
from keelfs.config.target import entered, link_advice, located, located_name, require_mount, settings_for, volume_path
from keelfs.core.inode.protection import Losses
from keelfs.mount_client import mount_for
from keelfs.protocol.file_calls import FileCalls
from keelfs.protos import admin_pb2

EMPTY_TRASH = "find MOUNTPOINT/.trash -mindepth 3 -delete"
_POLL_S = 0.2
_FAILURES_SHOWN = 20
_ONLY_OWN = "you see only files that you own, whoever removed them; for others, ask their owner or an administrator"

_TrashArgument = Annotated[
    str,
    typer.Argument(
        metavar="PATH|URL", help="Where to look for removed files: a path on a mount, or keel://host[:port]/volume[/path]."
    ),
]


def remove(
    target: Annotated[str, typer.Argument(metavar="PATH|URL", help="A path on a mount, or keel://host[:port]/volume/path.")],
    skip_trash: Annotated[
        bool, typer.Option("--skip-trash", help="Delete permanently, without the trash. Needs root.")
    ] = False,
    wait: Annotated[bool, typer.Option("--wait", help="Wait until everything is deleted and its space is free.")] = False,
    admin_at: AdminOption = "",
    as_json: JsonOption = False,
) -> None:
    """Remove a directory tree: in one request with a certificate, and otherwise name by name."""
    _, path = volume_path(target)
    if not target.startswith(SCHEME) and located(target) != located_name(target):
        raise ClientError(f"{target} is a symbolic link; remove it with rm, or name its target", exit_code=ExitCode.USAGE)
    if (mount := mount_for(target, admin_at)) is None:
        reply = _remove_at_once(target, admin_at, skip_trash=skip_trash, wait=wait)
    elif skip_trash:
        raise ClientError("--skip-trash needs an administrator's certificate; leave it out", exit_code=ExitCode.DENIED)
    else:
        at = located_name(target)
        reply = remove_tree(entered(require_mount(at, "name one"), at).mountpoint, at)
    if as_json:
        facts = {
            "files": reply.files,
            "directories": reply.directories,
            "bytes": reply.bytes,
            "in_trash": None if mount else reply.kept,
        }
        emit_json({"path": os.fsdecode(path), **facts})
        return
    where = (
        "are in the trash" if reply.kept else "are deleted" if wait else "are removed, and will be deleted in the background"
    )
    held = f"{counted(reply.files, 'file', 'files')} and {counted(reply.directories, 'directory', 'directories')}"
    say(f"{held} ({size_text(reply.bytes)}) {'are removed' if mount else where}")


def _remove_at_once(target: str, admin_at: str, *, skip_trash: bool, wait: bool) -> admin_pb2.RemoveTreeReply:
    from keelfs.admin_client import asked  # slow to import

    url, path = volume_path(target)
    with asked(str(url), admin_at, target) as client:
        try:
            reply = client.remove_tree(url.volume, path, skip_trash=skip_trash)
        except ClientError as error:
            if error.errno != errno.EPERM or not _is_trash_directory(path):
                raise
            raise ClientError(
                f"cannot remove {target}: only KeelFS removes the trash's own directories; empty the trash with: {EMPTY_TRASH}",
                exit_code=error.exit_code,
            ) from error
        if wait and not reply.kept:
            _wait_until_gone(client, url.volume, reply.ino)
    return reply


def _is_trash_directory(path: bytes) -> bool:
    """Whether the path is .trash, .trash/HOUR or .trash/HOUR/OWNER."""
    parts = path.strip(b"/").split(b"/")
    return parts[0] == b".trash" and len(parts) <= 3


def _wait_until_gone(client: FileCalls, volume: str, ino: int) -> None:
    with ignoring(errno.ENOENT, of=ClientError):
        while True:
            client.inode_info(volume, ino=ino)
            time.sleep(_POLL_S)


def list_removed(
    target: _TrashArgument = ".",
    everything: Annotated[bool, typer.Option("--all", help="Also list the contents of removed directories.")] = False,
    admin_at: AdminOption = "",
    as_json: JsonOption = False,
) -> None:
    """List removed files."""
    url, base = volume_path(target)
    with contextlib.ExitStack() as stack:
        view = _view(stack, url, target, admin_at)
        _list(view, found := view.below(base), everything, as_json)
    if not found and (why := _why_missing(view, target)):
        say(why)


def restore(
    target: _TrashArgument,
    what: Annotated[
        list[str], typer.Argument(help="Paths to restore: relative to PATH or URL, absolute, or as listed; . = everything.")
    ],
    to: Annotated[
        str, typer.Option("--to", metavar="DIR", help="Restore into this directory instead of the original one.")
    ] = "",
    admin_at: AdminOption = "",
    as_json: JsonOption = False,
) -> None:
    """Restore removed files."""
    url, base = volume_path(target)
    with contextlib.ExitStack() as stack:
        view = _view(stack, url, target, admin_at)
        into = view.source.directory(_place(url, to)) if to else 0
        wanted: dict[int, Removed] = {}
        has_tree = False
        for one in what:
            path = _removed_path(view, url, base, one)
            found = view.newest(view.below(path))
            if not found:
                if why := _why_missing(view, target):
                    say(why)
                advice = f"give a path relative to {target}, or list the files with: keelfs trash list {target}"
                raise ClientError(f"the trash has no {os.fsdecode(path)!r}; {advice}", exit_code=ExitCode.FAILURE)
            has_tree |= any(item.is_dir or view.path(item) != path for item in found)
            wanted |= {item.ino: item for item in found}
        outcomes = view.restore(list(wanted.values()), into)
    if view.source.uid and has_tree:
        say("this leaves out any files of other users, and those of directories that you cannot list; root can restore them")
    _tell(outcomes, as_json)


def _removed_path(view: TrashView, url: VolumeUrl, base: bytes, what: str) -> bytes:
    """The path from the volume's root that `what` means: relative to `base` if the trash has that, and otherwise an absolute
    path or one that `trash list` has printed, if it is below `base`."""
    top = _names(base)
    if view.below(relative := b"/".join(top + _names(os.fsencode(what)))):
        return relative
    whole = _names(_place(url, what) if os.path.isabs(what) else os.fsencode(what))
    return b"/".join(whole) if whole[: len(top)] == top else relative


def _names(path: bytes) -> list[bytes]:
    return [name for name in path.split(b"/") if name not in (b"", b".")]


def _why_missing(view: TrashView, target: str) -> str:
    """Explain why a command may not find files that are in the trash; '' if it finds all."""
    return link_advice(target) or (_ONLY_OWN if view.source.uid else "")


def _view(stack: contextlib.ExitStack, url: VolumeUrl, target: str, admin_at: str) -> TrashView:
    """The whole trash for an administrator, and their own part for others."""
    if mount_for(target, admin_at, takes_token=True) is None and settings_for(target).token() is None:
        from keelfs.admin_client import asked  # slow to import

        try:
            client = stack.enter_context(asked(str(url), admin_at, target))
            roles = {json.loads(one)["role"] for one in client.own_grants()}
        except ClientError as error:
            if error.exit_code != ExitCode.UNAVAILABLE or admin_at:
                raise
        else:
            if "admin" in roles or "mount" not in roles:
                junction.require_no_junction(client, url.volume, url.subdir)
                return TrashView(WholeTrash(client, url.volume))
    from keelfs.admin.volume import own_trash  # slow to import

    return TrashView(stack.enter_context(own_trash.opened(target)))


def _place(url: VolumeUrl, to: str) -> bytes:
    """A path or URL as a path below the volume's root."""
    other, path = volume_path(to)
    if other.volume != url.volume or not set(other.addresses) & set(url.addresses):
        raise ClientError(f"{to} is not on volume {url.volume!r}", exit_code=ExitCode.USAGE)
    return path


def _list(view: TrashView, items: list[Removed], everything: bool, as_json: bool) -> None:
    shown = [item for item in items if everything or as_json or view.is_top(item)]
    facts = [_describe(view, item) for item in shown]
    if as_json:
        emit_json(facts)
        return
    emit_table(
        "",
        ("removed (UTC)", "owner", "size", "path"),
        (
            (one["hour"], USERS.name(one["uid"]), "directory" if one["directory"] else size_text(one["size"]), one["path"])
            for one in facts
        ),
    )


def _describe(view: TrashView, item: Removed) -> dict[str, Any]:
    """A removed file or directory as JSON (schema in docs/reference/trash.md)."""
    path = view.path(item)
    return {
        "path": os.fsdecode(path if path is not None else b"?/" + item.name),
        "hour": item.hour,
        "uid": item.uid,
        "ino": item.ino,
        "size": item.size,
        "directory": item.is_dir,
        "place": path is not None,
        "entry": f".trash/{item.hour}/{item.uid}/{os.fsdecode(item.entry)}",
    }


def _tell(outcomes: list[MoveOutcome], as_json: bool) -> None:
    failed = [one for one in outcomes if one.errno]
    if as_json:
        told = [{"path": os.fsdecode(one.path), "error": errno.errorcode.get(one.errno, str(one.errno))} for one in failed]
        emit_json({"restored": len(outcomes) - len(failed), "failed": told})
    else:
        say(f"{counted(len(outcomes) - len(failed), 'file or directory is', 'files and directories are')} restored")
        for one in failed[:_FAILURES_SHOWN]:
            say(f"{os.fsdecode(one.path)}: {_WHY.get(one.errno, one.detail or os.strerror(one.errno))}")
        if len(failed) > _FAILURES_SHOWN:
            say(f"... and {len(failed) - _FAILURES_SHOWN} more")
    losses = Losses()
    for outcome in outcomes:
        if not outcome.errno:
            losses.add_encoded(outcome.detail, outcome.path)
    for line in losses.lines():
        say(f"warning: {line}")
    if failed:
        raise typer.Exit(ExitCode.PARTIAL if len(failed) < len(outcomes) else ExitCode.FAILURE)


_WHY = {
    errno.EEXIST: "the name is in use; restore to another directory with --to",
    errno.ENOENT: "its directory no longer exists; restore to another directory with --to",
    errno.EDQUOT: "it would exceed a quota; free some space, or restore to another directory with --to",
}
