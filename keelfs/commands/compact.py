"""`keelfs compact`: merges the small pieces of files, and frees the unused space in packs."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from fuseclient.errors import ClientError
from fuseclient.volume_url import SCHEME, VolumeUrl
from keelfs.console import emit_fields, emit_json, err, fail, size_text
from keelfs.exit_codes import ExitCode
from keelfs.logs import configure_logs
from keelfs.settings import settings
from keelfs.target import volume_of

if TYPE_CHECKING:
    from keelfs.volume.compaction import Report, Start


def compact(
    target: Annotated[
        str, typer.Argument(metavar="PATH", help="A file or directory on a mount, or keel://host[:port]/volume[/path].")
    ],
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only report how much would be copied and freed.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Write JSON.")] = False,
) -> None:
    """Defragment a file or directory tree, and free unused space in its objects. Files may be in use."""
    from keelfs.volume import compaction

    configure_logs("warning", settings().log_format, None)
    start = _start(target)
    with err.status("looking for files") as status:  # shown on a terminal only

        def advance(report: Report) -> None:
            status.update(f"{report.files} files, {size_text(report.gain.copied_bytes)} {'to copy' if dry_run else 'copied'}")

        report = asyncio.run(compaction.compact(start, settings().access(start.url.addresses), advance, dry_run=dry_run))
    facts = describe(report)
    if as_json:
        emit_json(facts)
    else:
        _show(report, dry_run)
    if report.failed:
        raise typer.Exit(ExitCode.PARTIAL)


def _show(report: Report, dry_run: bool) -> None:
    gain = report.gain
    fields = [
        ("files", f"{report.files}, {report.compacted} of them {'to compact' if dry_run else 'compacted'}"),
        ("pieces", f"{gain.pieces} fewer"),
        ("slices", f"{abs(gain.slices)} {'more' if gain.slices < 0 else 'fewer'}"),
        ("to copy" if dry_run else "copied", size_text(gain.copied_bytes)),
        ("to free" if dry_run else "freed", size_text(gain.freed_bytes)),
    ]
    if gain.spilled_bytes:
        fields.append(("to move" if dry_run else "moved", f"{size_text(gain.spilled_bytes)} from the metadata to objects"))
    if report.skipped_packs:
        fields.append(
            ("skipped", f"{report.skipped_packs} packs that files outside this path also use, or that changed meanwhile")
        )
    emit_fields(fields)
    for path, why in report.failures:
        fail(f"{os.fsdecode(path)}: {why}")


def describe(report: Report) -> dict[str, Any]:
    """The result as JSON (schema in docs/reference/json.md)."""
    return {
        "files": report.files,
        "compacted": report.compacted,
        **report.gain._asdict(),
        "skipped_packs": report.skipped_packs,
        "failed": report.failed,
        "failures": [{"path": path, "why": why} for path, why in report.failures],
    }


def _start(target: str) -> Start:
    from keelfs.volume.compaction import Start

    if target.startswith(SCHEME):
        url = VolumeUrl.parse(target)
        return Start(url, 0, b"/" + url.subdir)
    url = volume_of(target)
    try:
        return Start(url, os.lstat(target).st_ino, os.fsencode(Path(target)))
    except OSError as error:
        raise ClientError(f"{target}: {error.strerror}") from error
