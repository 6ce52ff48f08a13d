"""`keelfs doctor`: checks a machine, a mount, a cluster and a store, and suggests fixes."""

from __future__ import annotations

import itertools
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from rich.text import Text

from keelfs.admin.doctor.bundle import CONTENTS_NOTICE
from keelfs.admin.doctor.checks import CHECKS
from keelfs.admin.doctor.examination import examine
from keelfs.admin.doctor.probe import run_in_child
from keelfs.admin.doctor.verdict import CANNOT_MOUNT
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
    # No argument has the type Path, because typer would stat(2) it, which blocks on a hung mount.
    target: Annotated[
        str, typer.Argument(help="A mountpoint, keel:// URL, host:port, or server directory. Default: this machine.")
    ] = "",
    bundle: Annotated[str, typer.Option(metavar="FILE", help="Also write a support bundle, a tar.gz without secrets.")] = "",
    timeout: Annotated[str, typer.Option(help="How long to wait for one answer.")] = "5s",
    admin_at: AdminOption = "",
    as_json: JsonOption = False,
) -> None:
    """Check a machine, a mount, a cluster and its store, and suggest fixes. Exit code 0: no problem, 3: a problem, 11: the
    cluster has no leader or no majority."""
    if (limit_s := parse_duration(timeout)) <= 0:
        raise typer.BadParameter("--timeout must be more than 0")
    document = run_in_child(partial(examine, target, admin_at, limit_s, Path(bundle) if bundle else None))
    if as_json:
        emit_json(document)
    else:
        _show(document)
    if bundle:
        say(f"wrote {bundle}. {CONTENTS_NOTICE}")
    raise typer.Exit(document["exit_code"])


def _show(document: dict[str, Any]) -> None:
    findings, counts = document["findings"], document["counts"]
    for area, group in itertools.groupby(findings, lambda finding: finding["area"]):
        show(area)
        for finding in group:
            text = plain(f"{finding['subject']}: {finding['text']}" if finding["subject"] else finding["text"])
            status = (f"{finding['status']:7}", _STYLES[finding["status"]])
            out.print(Text.assemble("  ", status, f"  {finding['check']:{_NAME_WIDTH}}  {text}"))
            if finding["advice"]:
                show(f"{_INDENT}-> {finding['advice']}")
    names = ", ".join(dict.fromkeys(finding["check"] for finding in findings if finding["status"] == "problem"))
    otherwise = CANNOT_MOUNT if any(finding["text"].startswith(CANNOT_MOUNT) for finding in findings) else "no problems"
    problems = f"{counted(counts['problem'], 'problem', 'problems')} ({names})" if names else otherwise
    show(f"{problems}, {counted(counts['warning'], 'warning', 'warnings')}, {counts['ok']} ok, {counts['skipped']} skipped")
