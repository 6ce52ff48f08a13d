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
from keelfs.base import pods
from keelfs.base.console import emit_json, emit_table, say
from keelfs.base.errors import ClientError, ignoring
from keelfs.base.exit_codes import ExitCode
from keelfs.base.owner_names import USERS
from keelfs.base.wording import counted, size_text
from keelfs.cli.commands import junction
from keelfs.cli.commands.shared_options import AdminOption, JsonOption
from keelfs.client.volume_url import SCHEME, VolumeUrl
from keelfs.config.target import cross_junctions, link_advice, located, located_name, require_mount, settings_for, volume_path
from keelfs.core.inode.protection import Losses
from keelfs.protocol.file_calls import FileCalls
from keelfs.protos import admin_pb2
from keelfs.rpc.mount_client import mount_for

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
    """Remove a directory tree. With a certificate this takes one request; otherwise it removes the files one by one."""
    _, path = volume_path(target)
    if not target.startswith(SCHEME) and located(target) != located_name(target):
        raise ClientError(f"{target} is a symbolic link; remove it with rm, or name its target", exit_code=ExitCode.USAGE)
    if (mount := mount_for(target, admin_at)) is None:
        reply = _remove_at_once(target, admin_at, skip_trash=skip_trash, wait=wait)
    elif skip_trash:
        raise ClientError("--skip-trash needs an administrator's certificate; leave it out", exit_code=ExitCode.DENIED)
    else:
        local_path = located_name(target)
        reply = remove_tree(cross_junctions(require_mount(local_path, "name one"), local_path).mountpoint, local_path)
    if as_json:
        facts = {
            "files": reply.files,
            "directories": reply.directories,
            "bytes": reply.bytes,
            "in_trash": None if mount else reply.kept,
        }
        emit_json({"path": os.fsdecode(path), **facts})
        return
    if mount:
        outcome = "are removed"
    elif reply.kept:
        outcome = "are in the trash"
    else:
        outcome = "are deleted" if wait else "are removed, and will be deleted in the background"
    contents = f"{counted(reply.files, 'file', 'files')} and {counted(reply.directories, 'directory', 'directories')}"
    say(f"{contents} ({size_text(reply.bytes)}) {outcome}")


def _remove_at_once(target: str, admin_at: str, *, skip_trash: bool, wait: bool) -> admin_pb2.RemoveTreeReply:
    from keelfs.rpc.admin_client import cluster_client  # slow to import

    url, path = volume_path(target)
    with cluster_client(str(url), admin_at, target) as client:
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
        removed = view.below(base)
        _list(view, removed, everything, as_json)
    if not removed and (hint := _why_missing(view, target)):
        say(hint)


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
        destination_ino = view.source.directory(_path_in_volume(url, to)) if to else 0
        selected: dict[int, Removed] = {}
        has_tree = False
        for argument in what:
            path = _removed_path(view, url, base, argument)
            matches = view.newest(view.below(path))
            if not matches:
                if hint := _why_missing(view, target):
                    say(hint)
                advice = f"give a path relative to {target}, or list the files with: keelfs trash list {target}"
                raise ClientError(f"the trash has no {os.fsdecode(path)!r}; {advice}", exit_code=ExitCode.FAILURE)
            has_tree |= any(item.is_dir or view.path(item) != path for item in matches)
            selected |= {item.ino: item for item in matches}
        outcomes = view.restore(list(selected.values()), destination_ino)
    if view.source.uid and has_tree:
        say("this leaves out any files of other users, and those of directories that you cannot list; root can restore them")
    _report_restored(outcomes, as_json)


def _removed_path(view: TrashView, url: VolumeUrl, base: bytes, argument: str) -> bytes:
    """Resolve an argument of `trash restore` to a path from the volume's root.

    The argument is first tried relative to `base`. If the trash has nothing there, it is taken as an absolute path, or as a
    path that `trash list` has printed, provided that the result is below `base`.
    """
    top = _names(base)
    relative = b"/".join(top + _names(os.fsencode(argument)))
    if view.below(relative):
        return relative
    full_path = _names(_path_in_volume(url, argument) if os.path.isabs(argument) else os.fsencode(argument))
    return b"/".join(full_path) if full_path[: len(top)] == top else relative


def _names(path: bytes) -> list[bytes]:
    return [name for name in path.split(b"/") if name not in (b"", b".")]


def _why_missing(view: TrashView, target: str) -> str:
    """Return the reason why some files in the trash may be hidden from this command, or an empty string."""
    return link_advice(target) or (_ONLY_OWN if view.source.uid else "")


def _view(stack: contextlib.ExitStack, url: VolumeUrl, target: str, admin_at: str) -> TrashView:
    """Open the whole trash for an administrator, or only the caller's own files for other users."""
    if mount_for(target, admin_at, takes_token=True) is None and settings_for(target).token() is None:
        from keelfs.rpc.admin_client import cluster_client  # slow to import

        try:
            client = stack.enter_context(cluster_client(str(url), admin_at, target))
            roles = {json.loads(grant_json)["role"] for grant_json in client.own_grants()}
        except ClientError as error:
            if error.exit_code != ExitCode.UNAVAILABLE or admin_at:
                raise
        else:
            if "admin" in roles or "mount" not in roles:
                junction.require_no_junction(client, url.volume, url.subdir)
                return TrashView(WholeTrash(client, url.volume))
    from keelfs.admin.volume import own_trash  # slow to import

    return TrashView(stack.enter_context(own_trash.open_trash(target)))


def _path_in_volume(url: VolumeUrl, to: str) -> bytes:
    """Convert a path or URL to a path from the root of the volume `url`. Raises ClientError if it is in another volume."""
    other, path = volume_path(to)
    if not other.has_volume_of(url):
        raise ClientError(f"{to} is not on volume {url.volume!r}", exit_code=ExitCode.USAGE)
    return path


def _list(view: TrashView, items: list[Removed], everything: bool, as_json: bool) -> None:
    visible = [item for item in items if everything or as_json or view.is_top(item)]
    facts = [_describe(view, item) for item in visible]
    if as_json:
        emit_json(facts)
        return
    columns = ("removed (UTC)", "owner", "size", "path", *["claim"] * any(record["claim"] for record in facts))
    emit_table("", columns, (_row(record)[: len(columns)] for record in facts))


def _row(record: dict[str, Any]) -> tuple[str, ...]:
    size, name = "directory" if record["directory"] else size_text(record["size"]), ""
    if claim := record["claim"]:
        size = size_text(claim["used"]) + (f" of {size_text(claim['capacity'])}" if claim["capacity"] else "")
        name = f"{claim['namespace']}/{claim['name']}" if claim["name"] else claim["persistent_volume"]
    return record["hour"], USERS.name(record["uid"]), size, record["path"], name


def _describe_claim(claim: admin_pb2.RemovedClaim) -> dict[str, Any]:
    namespace, _, name = claim.name.partition("/")
    sizes = {"capacity": claim.capacity, "used": claim.used}
    return {"namespace": namespace, "name": name, "persistent_volume": claim.persistent_volume, **sizes}


def _describe(view: TrashView, item: Removed) -> dict[str, Any]:
    """Return a removed file or directory as JSON (schema in docs/reference/trash.md)."""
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
        "claim": None if item.claim is None else _describe_claim(item.claim),
    }


def _report_restored(outcomes: list[MoveOutcome], as_json: bool) -> None:
    failed = [outcome for outcome in outcomes if outcome.errno]
    if as_json:
        failures = [
            {"path": os.fsdecode(failure.path), "error": errno.errorcode.get(failure.errno, str(failure.errno))}
            for failure in failed
        ]
        emit_json({"restored": len(outcomes) - len(failed), "failed": failures})
    else:
        say(f"{counted(len(outcomes) - len(failed), 'file or directory is', 'files and directories are')} restored")
        for failure in failed[:_FAILURES_SHOWN]:
            reason = _FAILURE_ADVICE.get(failure.errno, failure.detail or os.strerror(failure.errno))
            say(f"{os.fsdecode(failure.path)}: {reason}")
        if len(failed) > _FAILURES_SHOWN:
            say(f"... and {len(failed) - _FAILURES_SHOWN} more")
        if any(failure.errno == errno.EDQUOT for failure in failed):
            say(pods.with_expansion("what was not restored is still in the trash"))
    losses = Losses()
    for outcome in outcomes:
        if not outcome.errno:
            losses.add_encoded(outcome.detail, outcome.path)
    for line in losses.lines():
        say(f"warning: {line}")
    if failed:
        raise typer.Exit(ExitCode.PARTIAL if len(failed) < len(outcomes) else ExitCode.FAILURE)


_FAILURE_ADVICE = {
    errno.EEXIST: "the name is in use; restore to another directory with --to",
    errno.ENOENT: "its directory no longer exists; restore to another directory with --to",
    errno.EDQUOT: "it would exceed a quota; free some space, or restore to another directory with --to",
}
