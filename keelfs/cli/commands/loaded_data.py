"""The last steps of `keelfs volume load` and `keelfs backup restore`: warnings, and a check of the new volume's data."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

import typer

from keelfs.base.console import command, fail, say
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.terminal import byte_progress
from keelfs.client.volume_url import VolumeUrl
from keelfs.rpc.admin_client import admin, cluster_client

if TYPE_CHECKING:
    from keelfs.admin.fsck.findings import Findings


def warn_of_old_access() -> None:
    """Warn that a copy of an older state lacks the access restrictions that were added later."""
    say(
        "warning: the volume has its old permissions, ACLs and key, so access that was withdrawn since is back. Repeat such "
        "changes before others mount it; `keelfs grant list` shows who can"
    )


def report_detached(volumes: list[str]) -> None:
    """Print the volumes that were attached in the original, but are not attached in the copy."""
    if volumes:
        say(f"its junctions are empty directories, so that it cannot change these volumes: {', '.join(volumes)}")
        say(f"attach one again with: {command('volume', 'attach', 'VOLUME', 'PATH')}")


def require_data(url: str, admin_at: str) -> None:
    """Check the volume as `keelfs fsck` does. Exits with PARTIAL if data is missing, or could not be checked."""
    from keelfs.admin.fsck.findings import Findings
    from keelfs.admin.fsck.run import FsckOptions, run
    from keelfs.admin.fsck.source import LiveCluster

    try:
        with cluster_client(url, admin_at) as client:
            name = VolumeUrl.parse(url).volume
            findings = run(
                LiveCluster(client.of_volume(name), partial(admin, target=url)), FsckOptions(name), byte_progress, say
            )
    except ClientError as error:
        findings = Findings(trouble=[str(error)])
    report(findings, url)


def report(findings: Findings, url: str) -> None:
    """Print the files that lack data to stderr. Exits with PARTIAL unless the check was complete and found nothing."""
    if paths := sorted({path for finding in findings.details for path in finding.paths}):
        more = ", and perhaps others" if findings.counts.total() > len(findings.details) else ""
        fail(f"the store lacks data of these files{more}; reading that data gives EIO:")
        for path in paths:
            say(f"    {path}")
    for text in findings.trouble:
        fail(f"the file data could not be checked completely: {text}")
    if findings.exit_code:
        fail(f"the volume exists, but may be incomplete; see the details with: {command('fsck', url)}")
        raise typer.Exit(ExitCode.PARTIAL)
