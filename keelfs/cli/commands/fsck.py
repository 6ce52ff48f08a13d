"""`keelfs fsck`: check a volume, and repair it. docs/operations/fsck.md."""

from __future__ import annotations

import contextlib
import json
import os
import sys
from dataclasses import astuple, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keelfs.admin_client import AdminClient, admin, asked
from keelfs.base import grpc_engine
from keelfs.base.console import emit_json, fail, fail_by_bug, say, show
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode, FsckExitCode
from keelfs.base.forked import Processes
from keelfs.base.part import WHOLE, Part
from keelfs.base.saved_steps import saved_steps
from keelfs.base.terminal import byte_progress, count_progress
from keelfs.base.wording import size_text
from keelfs.cli.commands.shared_options import GroupOption, ResumeOption
from keelfs.client.volume_url import SCHEME, VolumeUrl
from keelfs.config.settings import settings
from keelfs.config.target import entered, is_path, located, mount_of

if TYPE_CHECKING:
    from collections.abc import Iterator

    from keelfs.admin.fsck.findings import Findings
    from keelfs.admin.fsck.run import FsckOptions


@contextlib.contextmanager
def _codes() -> Iterator[None]:
    """Translate failures into the exit codes of fsck(8)."""
    try:
        yield
    except ClientError as error:
        fail(str(error))
        usage = error.exit_code == ExitCode.USAGE
        raise typer.Exit(int(FsckExitCode.USAGE if usage else FsckExitCode.OPERATIONAL)) from error
    except typer.Exit:
        raise
    except BrokenPipeError as closed:  # the reader has closed the pipe, so stdout must not be flushed again
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        raise typer.Exit(int(FsckExitCode.OPERATIONAL)) from closed
    except Exception as error:  # 1 would say that something was repaired
        fail_by_bug(error)
        raise typer.Exit(int(FsckExitCode.OPERATIONAL)) from error
    except KeyboardInterrupt as stopped:
        say("cancelled; any repairs made so far are kept")
        raise typer.Exit(int(FsckExitCode.CANCELLED)) from stopped


def volume_of(target: str) -> str:
    """The volume in the target; "" for a whole cluster."""
    if target.startswith(SCHEME):
        return VolumeUrl.parse(target).volume if target[len(SCHEME) :].partition("/")[2] else ""
    mount = mount_of(located(target)) if is_path(target) else None
    return VolumeUrl.parse(entered(mount, located(target)).source).volume if mount is not None else ""


def _check_node(data: Path, group: int | None, options: FsckOptions) -> Findings:
    from keelfs.admin.fsck.run import run
    from keelfs.admin.fsck.source import StoppedNode
    from keelfs.admin.node import group_directory, node_directory

    if options.objects:
        danger = "Objects that the original has deleted meanwhile would count as lost, so check the copy with --metadata-only"
        node_directory.require_original(data, danger)

    def check(directory: Path) -> Findings:
        with contextlib.closing(StoppedNode(directory)) as node:
            return run(node, options, byte_progress, say)

    found, *others = [check(directory) for _, directory in sorted(group_directory.chosen(data, group).items())]
    for other in others:
        found.extend(other)
    return found


def _check_cluster(target: str, admin_at: str, only: int | None, resume: Path | None, options: FsckOptions) -> Findings:
    """Check the volume's Raft group, or one group after the other."""
    with asked(target, admin_at) as client:
        if options.volume and not target.startswith(SCHEME):
            # For this call, a leader collects the mounts' journals. An fsync would use up a program's report of lost writes.
            with contextlib.suppress(ClientError):  # the check must also run on a volume that is too damaged to describe
                client.volume(options.volume)
        if only is not None:
            return _check_group(client.of_group(only), target, resume, options)
        groups = client.each_group()
        if len(groups) == 1:
            return _check_group(client, target, resume, options)
        if options.volume:
            found = _check_group(client.of_volume(options.volume), target, resume, options)
            found.remarks.append("only the volume's Raft group was checked; without a volume, fsck checks all groups")
            return found
        before = {one.name: one.moves for one in client.volumes()}
        found, *others = [
            _check_group(group, target, resume and resume / f"group-{number}", options) for number, group in groups.items()
        ]
        for other in others:
            found.extend(other)
        moved = [one.name for one in client.volumes() if before.get(one.name, one.moves) != one.moves]
        found.trouble += [f"volume {name!r} has moved to another Raft group meanwhile; check it again" for name in moved]
        return found


def _check_group(client: AdminClient, target: str, resume: Path | None, options: FsckOptions) -> Findings:
    from keelfs.admin.fsck.run import run
    from keelfs.admin.fsck.source import LiveCluster

    chosen = (
        [json.loads(one.settings_json) for one in client.own_volumes() if options.volume in ("", one.name)] if resume else []
    )
    stores = [(one.get("uuid"), one.get("store")) for one in chosen]
    task = "fsck", client.members().cluster_id, options.volume, stores, astuple(options.part), options.keys is None
    with saved_steps(resume, task, say) as steps:
        source = LiveCluster(client, partial(admin, target=target), steps)
        found = run(source, replace(options, saved=steps), byte_progress, say)
        if not found.trouble:  # otherwise the next run continues, for example when the store is back
            steps.finish()
    return found


def fsck(
    target: Annotated[
        str, typer.Argument(help="A path on a mount, or a keel:// URL. Without a volume, all volumes are checked.")
    ] = "",
    data: Annotated[
        Path | None, typer.Option("--data", help="Check the data directory of a stopped node instead of TARGET.")
    ] = None,
    deep: Annotated[bool, typer.Option("--deep", help="Read every object; verify its checksums and its digest.")] = False,
    part: Annotated[str, typer.Option(metavar="I/N", help="With --deep: read only part I of N of the objects, from 0.")] = "",
    metadata_only: Annotated[bool, typer.Option("--metadata-only", help="Do not check the object store.")] = False,
    cache: Annotated[Path | None, typer.Option("--cache-dir", help="Also check the blocks in this cache directory.")] = None,
    repair: Annotated[bool, typer.Option("--repair", help="Show what a repair would change; with --yes, repair.")] = False,
    yes: Annotated[bool, typer.Option("--yes", help="With --repair: make the changes.")] = False,
    processes: Annotated[
        int, typer.Option("-j", "--jobs", min=0, help="How many processes work at once; 0 = one for each core, up to 8.")
    ] = 0,
    resume: ResumeOption = None,
    group: GroupOption = None,
    admin_at: Annotated[str, typer.Option("--admin", help="Administration address, if it is not the server's port + 1.")] = "",
    as_json: Annotated[bool, typer.Option("--json", help="Write JSON.")] = False,
) -> None:
    """Check a volume, and repair it. It may be in use. Exit codes are those of fsck(8): 0 clean, 1 repaired, 4 errors
    left, 8 operational error, 16 usage, 32 cancelled."""
    with _codes():
        _require_sense(target, data, resume, deep, metadata_only, repair, yes)
        from keelfs.admin.fsck.run import FsckOptions

        grpc_engine.ignore_forks()
        keys = settings().key_source()
        volume, workers = "" if data else volume_of(target), Processes(processes, count_progress)
        options = FsckOptions(volume, not metadata_only, deep, cache, repair, repair and yes, keys, workers, _part(part, deep))
        found = _check_cluster(target, admin_at, group, resume, options) if data is None else _check_node(data, group, options)
        if as_json:
            emit_json(found.describe())
        else:
            _show(found, options.volume, options.repair, options.execute)
        raise typer.Exit(int(found.exit_code))


def _require_sense(
    target: str, data: Path | None, resume: Path | None, deep: bool, metadata_only: bool, repair: bool, yes: bool
) -> None:
    why = ""
    if target and data is not None:
        why = "name a TARGET or --data, not both"
    elif yes and not repair:
        why = "--yes needs --repair"
    elif resume is not None and (yes or data is not None):
        why = "--resume cannot be used with --yes or --data"
    elif deep and metadata_only:
        why = "--deep reads objects, and --metadata-only skips them; use one of the two"
    elif data is not None and not (data / "state").is_dir():
        why = f"{data} is not the data directory of a node"
    if why:
        raise ClientError(why, exit_code=ExitCode.USAGE)


def _part(text: str, deep: bool) -> Part:
    if text and not deep:
        raise ClientError("--part divides only the reading of objects; add --deep", exit_code=ExitCode.USAGE)
    return Part.parse(text) if text else WHOLE


def _show(found: Findings, volume: str, repair: bool, executed: bool) -> None:
    for one in found.found:
        if len(one.paths) == 1:
            show(f"{one.number}: {one.text} ({one.paths[0]})")
            continue
        show(f"{one.number}: {one.text}")
        for path in one.paths:
            show(f"    {path}")
    for number, count in sorted(found.counts.items()):
        if count > (shown := sum(one.number == number for one in found.found)):
            show(f"{number}: ... and {count - shown} more")
    if found.losses:
        show("could not be saved:" if executed else "cannot be saved:")
        for text in found.losses:
            show(f"  {text}")
    for text in found.remarks:
        show(text)
    for text in found.trouble:
        fail(text)
    objects = f"{found.objects} objects ({size_text(found.object_bytes)})" + (f" in volume {volume}" if volume else "")
    checked = f"index {found.index}: {found.inodes} inodes{' in all volumes' if volume else ''}, {objects}"
    show(checked + (f", {size_text(found.read_bytes)} of them read" if found.read_bytes else ""))
    if found.strays:
        show(f"{found.strays} objects are in no file; `keelfs gc` finds those that are garbage")
    show(_verdict(found, repair, executed))


def _verdict(found: Findings, repair: bool, executed: bool) -> str:
    errors, left = found.counts.total(), found.left.total()
    if not errors:
        return "not everything could be checked" if found.trouble else "clean"
    if executed:
        return f"{errors} errors, {found.repaired} changes made, {left} errors left"
    if repair:
        return f"{errors} errors; a repair would make {found.planned} changes. Nothing was changed; add --yes to repair"
    return f"{errors} errors; --repair shows what a repair would change"
