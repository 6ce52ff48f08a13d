"""`keelfs warmup`: loads files into the cache of a mount or of its group, checks that they are there, or evicts them."""

from __future__ import annotations

import os
import re
import sys
import time
from typing import Annotated, Any, Final

import typer

from keelfs.admin.mounting import warming
from keelfs.admin.mounting.warming import WarmupFile, WarmupReport
from keelfs.base.console import emit_fields, emit_json, fail, say
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.part import Part
from keelfs.base.terminal import err, rate_progress
from keelfs.base.text_files import read_text
from keelfs.base.wording import counted, size_text
from keelfs.cli.commands.shared_options import JsonOption, PartOption
from keelfs.client.warmup.requests import CacheAction

_TOO_SMALL: Final = (
    "the cache cannot hold all of these files; raise the mount's --cache-size, free its disk, or name fewer files"
)
_NO_COPY: Final = (
    "warning: some files have no copy, so programs read them through the mount. A file gets none if the volume is encrypted, "
    "or if --passthrough is too small. For other reasons, see the mount's log"
)

_LIST_BYTES_MAX: Final = 1 << 30


def warmup(
    paths: Annotated[list[str] | None, typer.Argument(metavar="PATH...", help="Files and directories on a mount.")] = None,
    files_from: Annotated[str, typer.Option(metavar="FILE", help="Read more paths from this file; - = stdin.")] = "",
    pin: Annotated[bool, typer.Option("--pin", help="Keep the files in the cache until --evict.")] = False,
    check: Annotated[bool, typer.Option("--check", help="Only report how much is cached.")] = False,
    evict: Annotated[bool, typer.Option("--evict", help="Remove the files from the cache, and their pins.")] = False,
    group: Annotated[bool, typer.Option("--group", help="Use the caches of the mount's group, not its own.")] = False,
    jobs: Annotated[int, typer.Option("-j", "--jobs", help="Number of concurrent requests.", min=1, max=256)] = 16,
    part: PartOption = "0/1",
    as_json: JsonOption = False,
) -> None:
    """Load files into a mount's disk cache. After an interruption, the same command fetches only what is missing."""
    action = _action(pin=pin, check=check, evict=evict, group=group)
    own_part = Part.parse(part)
    if not paths and not files_from:
        raise ClientError("name files or directories on a mount, or use --files-from", exit_code=ExitCode.USAGE)
    began_s, report = time.monotonic(), WarmupReport()
    with err.status("looking for files"):
        files = list(warming.find_files([*(paths or ()), *_read_paths(files_from)], report))
    if not (files or report.failed or evict):  # a job that depends on this command must not start without its data
        report.stopped = "found no files; check the paths"
    # Split files only for a group, because pins and passthrough copies apply to whole files.
    files = warming.files_of_part(files, own_part, by_piece=group)
    _run(files, action, jobs, report)
    if not (check or evict or report.stopped):
        _recheck(files, jobs, report, group=group)
    seconds = time.monotonic() - began_s
    if as_json:
        emit_json(_describe(len(files), report, seconds, evict=evict))
    else:
        if files or not (report.failed or report.stopped):
            _show(len(files), report, seconds, check=check, evict=evict)
        _show_failures(report)
    if report.failed or report.stopped or (not evict and report.cached < report.stored):
        raise typer.Exit(ExitCode.PARTIAL)


def _action(*, pin: bool, check: bool, evict: bool, group: bool) -> CacheAction:
    if pin + check + evict > 1:
        raise ClientError("--pin, --check and --evict exclude each other; use one of them", exit_code=ExitCode.USAGE)
    if pin and group:
        raise ClientError("a group has no pins; use --pin without --group on each machine", exit_code=ExitCode.USAGE)
    name = "pin" if pin else "check" if check else "evict" if evict else "fetch"
    return CacheAction(f"group-{name}" if group else name)


def _read_paths(name: str) -> list[str]:
    """Read paths from the file `name`, or from stdin for "-". They are separated by newlines or by NUL."""
    if not name:
        return []
    try:
        text = read_text(sys.stdin.fileno() if name == "-" else name, _LIST_BYTES_MAX, errors="surrogateescape")
    except OSError as error:
        raise ClientError(f"cannot read {name}: {error.strerror}", exit_code=ExitCode.USAGE) from error
    paths = [path for path in re.split("\0" if "\0" in text else "[\r\n]", text) if path]
    # The name of a file need not be UTF-8, so the list need not decode if its files exist.
    if wrong := next((path for path in paths if re.search("[\udc80-\udcff]", path) and not os.path.lexists(path)), None):
        reason = f"{name} lists {wrong}, which is neither a file nor UTF-8 text; save the list as UTF-8, not as UTF-16"
        raise ClientError(reason, exit_code=ExitCode.USAGE)
    return paths


def _run(files: list[WarmupFile], action: CacheAction, jobs: int, report: WarmupReport) -> None:
    with rate_progress(action, sum(file.size // file.part.count for file in files)) as advance:
        warming.run(files, action, jobs, report, advance)


def _recheck(files: list[WarmupFile], jobs: int, report: WarmupReport, *, group: bool) -> None:
    """Recheck how much is cached, because later files may have evicted earlier ones.

    A cache group is always rechecked, because the evictions of its other members are unknown. Without a group, the mount is
    notified if all files are cached.
    """
    if group or report.has_evicted:
        recheck = WarmupReport()
        _run(
            [file for file in files if file.path not in report.failed],
            CacheAction.GROUP_CHECK if group else CacheAction.CHECK,
            jobs,
            recheck,
        )
        report.cached = min(report.cached, report.stored - (recheck.stored - recheck.cached))
    if not group and report.cached == report.stored:
        with err.status("finishing"):
            warming.finish(files, report)


def _show(files: int, report: WarmupReport, seconds: float, *, check: bool, evict: bool) -> None:
    share = f" ({100 * report.cached // report.stored}%)" if report.stored and not report.failed else ""
    fields = [("files", str(files)), ("cached", f"{size_text(report.cached)} of {size_text(report.stored)}{share}")]
    if report.pinned:
        fields.append(("pinned", size_text(report.pinned)))
    if evict:
        fields.append(("evicted", size_text(report.changed)))
    elif not check:
        fields.append(
            ("fetched", f"{size_text(report.changed)} in {seconds:.1f} s, {size_text(int(report.changed / seconds))}/s")
        )
    if report.to_copy:
        fields.append(("passthrough", f"{report.copies} of {counted(report.to_copy, 'large file', 'large files')} copied"))
    emit_fields(fields)
    if report.copies < report.to_copy:
        say(_NO_COPY)
    if files and not report.stored and not report.failed:
        say("these files need no cache: they are in the metadata, or in a file:// store")
    if evict and report.cached:
        say("some blocks stay, because pinned files share them")
    if not (check or evict) and report.cached < report.stored:
        fail(_TOO_SMALL)


def _show_failures(report: WarmupReport) -> None:
    for path, reason in report.failures:
        if reason != report.stopped:
            fail(f"{path}: {reason}")
    if report.stopped:
        fail(f"stopped early: {report.stopped}")
    elif len(report.failed) > len(report.failures):
        fail(f"and {counted(len(report.failed) - len(report.failures), 'more file', 'more files')}")


def _describe(files: int, report: WarmupReport, seconds: float, *, evict: bool) -> dict[str, Any]:
    """Return the report as JSON (schema in docs/reference/json.md)."""
    return {
        "files": files,
        "bytes": report.stored,
        "cached_bytes": report.cached,
        "pinned_bytes": report.pinned,
        "fetched_bytes": 0 if evict else report.changed,
        "evicted_bytes": report.changed if evict else 0,
        "files_to_copy": report.to_copy,
        "files_with_copy": report.copies,
        "seconds": round(seconds, 3),
        "stopped": report.stopped or None,
        "failed": len(report.failed),
        "failures": [{"path": path, "why": reason} for path, reason in report.failures],
    }
