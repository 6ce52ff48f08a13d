"""`keelfs doctor`: checks a machine, a mount, a cluster and a store, and says what to change."""

from __future__ import annotations

import itertools
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from rich.text import Text

from keelfs.admin.doctor.bundle import CONTAINS
from keelfs.admin.doctor.checks import CHECKS
from keelfs.admin.doctor.examination import examine
from keelfs.admin.doctor.probe import in_child
from keelfs.base.console import emit_json, say, show
from keelfs.base.printable import plain
from keelfs.base.quantity import parse_duration
from keelfs.base.terminal import out
from keelfs.base.wording import counted
from keelfs.cli.commands.shared_options import AdminOption, JsonOption

_STYLES: Final = {"ok": "green", "warning": "yellow", "problem": "bold red", "skipped": "dim"}
_NAME_WIDTH: Final = max(len(check.name) for check in CHECKS)
_INDENT: Final = " " * len(f"  warning  {'':{_NAME_WIDTH}}  ")


def doctor(
    # No argument is a Path: typer would stat(2) it, and hang on a mount that hangs.
    target: Annotated[
        str, typer.Argument(help="A mountpoint, keel:// URL, host:port, or server directory. Default: this machine.")
    ] = "",
    bundle: Annotated[str, typer.Option(metavar="FILE", help="Also write a support bundle, a tar.gz without secrets.")] = "",
    timeout: Annotated[str, typer.Option(help="How long to wait for one answer.")] = "5s",
    admin_at: AdminOption = "",
    as_json: JsonOption = False,
) -> None:
    """Check a machine, a mount, a cluster and its store, and say what to change. Exit code 0: no problem, 3: a problem, 11: the
    cluster has no leader or no majority."""
    if (limit_s := parse_duration(timeout)) <= 0:
        raise typer.BadParameter("--timeout must be more than 0")
    document = in_child(partial(examine, target, admin_at, limit_s, Path(bundle) if bundle else None))
    if as_json:
        emit_json(document)
    else:
        _show(document)
    if bundle:
        say(f"wrote {bundle}. {CONTAINS}")
    raise typer.Exit(document["exit_code"])


def _show(document: dict[str, Any]) -> None:
    findings, counts = document["findings"], document["counts"]
    for area, group in itertools.groupby(findings, lambda one: one["area"]):
        show(area)
        for one in group:
            text = plain(f"{one['subject']}: {one['text']}" if one["subject"] else one["text"])
            status = (f"{one['status']:7}", _STYLES[one["status"]])
            out.print(Text.assemble("  ", status, f"  {one['check']:{_NAME_WIDTH}}  {text}"))
            if one["advice"]:
                show(f"{_INDENT}-> {one['advice']}")
    names = ", ".join(dict.fromkeys(one["check"] for one in findings if one["status"] == "problem"))
    problems = f"{counted(counts['problem'], 'problem', 'problems')} ({names})" if names else "no problems"
    show(f"{problems}, {counted(counts['warning'], 'warning', 'warnings')}, {counts['ok']} ok, {counts['skipped']} skipped")
