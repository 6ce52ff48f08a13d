"""`keelfs fsck`: checks and repairs a volume (docs/operations/fsck.md)."""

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
from keelfs.config.target import cross_junctions, is_path, located, mount_of
from keelfs.rpc.admin_client import AdminClient, admin, cluster_client

if TYPE_CHECKING:
    from collections.abc import Iterator

    from keelfs.admin.fsck.findings import Findings
    from keelfs.admin.fsck.run import FsckOptions


@contextlib.contextmanager
def _fsck_exit_codes() -> Iterator[None]:
    """Translate failures into the exit codes of fsck(8)."""
    try:
        yield
    except ClientError as error:
        fail(str(error))
        is_usage_error = error.exit_code == ExitCode.USAGE
        raise typer.Exit(int(FsckExitCode.USAGE if is_usage_error else FsckExitCode.OPERATIONAL)) from error
    except typer.Exit:
        raise
    except BrokenPipeError as broken_pipe:  # the reader has closed the pipe, so stdout must not be flushed again
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        raise typer.Exit(int(FsckExitCode.OPERATIONAL)) from broken_pipe
    except Exception as error:  # the default exit code 1 would mean "repaired"
        fail_by_bug(error)
        raise typer.Exit(int(FsckExitCode.OPERATIONAL)) from error
    except KeyboardInterrupt as interrupt:
        say("cancelled; any repairs made so far are kept")
        raise typer.Exit(int(FsckExitCode.CANCELLED)) from interrupt


def volume_of(target: str) -> str:
    """Return the name of the volume in `target`, or an empty string if it names a whole cluster."""
    if target.startswith(SCHEME):
        return VolumeUrl.parse(target).volume if target[len(SCHEME) :].partition("/")[2] else ""
    mount = mount_of(located(target)) if is_path(target) else None
    return VolumeUrl.parse(cross_junctions(mount, located(target)).source).volume if mount is not None else ""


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

    findings, *others = [check(directory) for _, directory in sorted(group_directory.select_directories(data, group).items())]
    for other in others:
        findings.extend(other)
    return findings


def _check_cluster(target: str, admin_at: str, only_group: int | None, resume: Path | None, options: FsckOptions) -> Findings:
    """Check the selected Raft group, or else the volume's group, or else all groups in turn."""
    with cluster_client(target, admin_at) as client:
        if options.volume and not target.startswith(SCHEME):
            # This call makes the leader collect the mounts' journals. An fsync would flush them too, but could consume the
            # error by which a program learns of lost writes.
            with contextlib.suppress(ClientError):  # the check must also run on a volume that is too damaged to describe
                client.volume(options.volume)
        if only_group is not None:
            return _check_group(client.of_group(only_group), target, resume, options)
        groups = client.each_group()
        if len(groups) == 1:
            return _check_group(client, target, resume, options)
        if options.volume:
            findings = _check_group(client.of_volume(options.volume), target, resume, options)
            findings.remarks.append("only the volume's Raft group was checked; without a volume, fsck checks all groups")
            return findings
        moves_before = {volume.name: volume.moves for volume in client.volumes()}
        findings, *others = [
            _check_group(group, target, resume and resume / f"group-{number}", options) for number, group in groups.items()
        ]
        for other in others:
            findings.extend(other)
        moved = [volume.name for volume in client.volumes() if moves_before.get(volume.name, volume.moves) != volume.moves]
        findings.trouble += [f"volume {name!r} has moved to another Raft group meanwhile; check it again" for name in moved]
        return findings


def _check_group(client: AdminClient, target: str, resume: Path | None, options: FsckOptions) -> Findings:
    from keelfs.admin.fsck.run import run
    from keelfs.admin.fsck.source import LiveCluster

    volume_settings = (
        [json.loads(volume.settings_json) for volume in client.own_volumes() if options.volume in ("", volume.name)]
        if resume
        else []
    )
    stores = [(config.get("uuid"), config.get("store")) for config in volume_settings]
    task = "fsck", client.members().cluster_id, options.volume, stores, astuple(options.part), options.keys is None
    with saved_steps(resume, task, say) as steps:
        source = LiveCluster(client, partial(admin, target=target), steps)
        findings = run(source, replace(options, saved=steps), byte_progress, say)
        if not findings.trouble:  # after an error, keep the saved steps, so that the next run resumes
            steps.finish()
    return findings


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
        int, typer.Option("-j", "--jobs", min=0, help="Number of worker processes; 0 = one for each core, up to 8.")
    ] = 0,
    resume: ResumeOption = None,
    group: GroupOption = None,
    admin_at: Annotated[str, typer.Option("--admin", help="Administration address, if it is not the server's port + 1.")] = "",
    as_json: Annotated[bool, typer.Option("--json", help="Write JSON.")] = False,
) -> None:
    """Check a volume, and repair it. It may be in use. Exit codes are those of fsck(8): 0 clean, 1 repaired, 4 errors
    left, 8 operational error, 16 usage, 32 cancelled."""
    with _fsck_exit_codes():
        _validate_options(target, data, resume, deep, metadata_only, repair, yes)
        from keelfs.admin.fsck.run import FsckOptions

        grpc_engine.ignore_forks()
        keys = settings().key_source()
        volume = "" if data else volume_of(target)
        workers = Processes(processes, count_progress)
        options = FsckOptions(volume, not metadata_only, deep, cache, repair, repair and yes, keys, workers, _part(part, deep))
        findings = (
            _check_cluster(target, admin_at, group, resume, options) if data is None else _check_node(data, group, options)
        )
        if as_json:
            emit_json(findings.describe())
        else:
            _show(findings, options.volume, options.repair, options.execute)
        raise typer.Exit(int(findings.exit_code))


def _validate_options(
    target: str, data: Path | None, resume: Path | None, deep: bool, metadata_only: bool, repair: bool, yes: bool
) -> None:
    problem = ""
    if target and data is not None:
        problem = "name a TARGET or --data, not both"
    elif yes and not repair:
        problem = "--yes needs --repair"
    elif resume is not None and (yes or data is not None):
        problem = "--resume cannot be used with --yes or --data"
    elif deep and metadata_only:
        problem = "--deep reads objects, and --metadata-only skips them; use one of the two"
    elif data is not None and not (data / "state").is_dir():
        problem = f"{data} is not the data directory of a node"
    if problem:
        raise ClientError(problem, exit_code=ExitCode.USAGE)


def _part(text: str, deep: bool) -> Part:
    if text and not deep:
        raise ClientError("--part divides only the reading of objects; add --deep", exit_code=ExitCode.USAGE)
    return Part.parse(text) if text else WHOLE


def _show(findings: Findings, volume: str, repair: bool, executed: bool) -> None:
    for finding in findings.details:
        if len(finding.paths) == 1:
            show(f"{finding.number}: {finding.text} ({finding.paths[0]})")
            continue
        show(f"{finding.number}: {finding.text}")
        for path in finding.paths:
            show(f"    {path}")
    for number, count in sorted(findings.counts.items()):
        shown_count = sum(finding.number == number for finding in findings.details)
        if count > shown_count:
            show(f"{number}: ... and {count - shown_count} more")
    if findings.losses:
        show("could not be saved:" if executed else "cannot be saved:")
        for text in findings.losses:
            show(f"  {text}")
    for text in findings.remarks:
        show(text)
    for text in findings.trouble:
        fail(text)
    objects = f"{findings.objects} objects ({size_text(findings.object_bytes)})" + (f" in volume {volume}" if volume else "")
    summary = f"index {findings.index}: {findings.inodes} inodes{' in all volumes' if volume else ''}, {objects}"
    show(summary + (f", {size_text(findings.read_bytes)} of them read" if findings.read_bytes else ""))
    if findings.strays:
        show(f"{findings.strays} objects belong to no file; `keelfs gc` finds those that are garbage")
    show(_verdict(findings, repair, executed))


def _verdict(findings: Findings, repair: bool, executed: bool) -> str:
    errors, remaining = findings.counts.total(), findings.left.total()
    if not errors:
        return "not everything could be checked" if findings.trouble else "clean"
    if executed:
        return f"{errors} errors, {findings.repaired} changes made, {remaining} errors left"
    if repair:
        return f"{errors} errors; a repair would make {findings.planned} changes. Nothing was changed; add --yes to repair"
    return f"{errors} errors; --repair shows what a repair would change"
