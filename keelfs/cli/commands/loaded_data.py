"""What `keelfs volume load` and `keelfs backup restore` do last: check that the store has the new volume's data."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

import typer

from keelfs.admin_client import admin, asked
from keelfs.base.console import command, fail, say
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.terminal import byte_progress
from keelfs.client.volume_url import VolumeUrl

if TYPE_CHECKING:
    from keelfs.admin.fsck.findings import Findings


def warn_of_old_access() -> None:
    """Say that a copy of an older state lacks the later restrictions."""
    say(
        "warning: the volume has its old permissions, ACLs and key, so access that was withdrawn since is back. Repeat such "
        "changes before others mount it; `keelfs grant list` shows who can"
    )


def tell_detached(volumes: list[str]) -> None:
    """Say which junctions a copy lacks."""
    if volumes:
        say(f"its junctions are empty directories, so that it cannot change these volumes: {', '.join(volumes)}")
        say(f"attach one again with: {command('volume', 'attach', 'VOLUME', 'PATH')}")


def require_data(url: str, admin_at: str) -> None:
    """Check the volume as `keelfs fsck` does. Exits with PARTIAL if data is missing, or could not be checked."""
    from keelfs.admin.fsck.findings import Findings
    from keelfs.admin.fsck.run import FsckOptions, run
    from keelfs.admin.fsck.source import LiveCluster

    try:
        with asked(url, admin_at) as client:
            name = VolumeUrl.parse(url).volume
            found = run(LiveCluster(client.of_volume(name), partial(admin, target=url)), FsckOptions(name), byte_progress, say)
    except ClientError as error:
        found = Findings(trouble=[str(error)])
    report(found, url)


def report(found: Findings, url: str) -> None:
    """Name the files that lack data, on stderr. Exits with PARTIAL unless the check was complete and found nothing."""
    if paths := sorted({path for one in found.found for path in one.paths}):
        more = ", and perhaps others" if found.counts.total() > len(found.found) else ""
        fail(f"the store lacks data of these files{more}; reading that data gives EIO:")
        for path in paths:
            say(f"    {path}")
    for text in found.trouble:
        fail(f"the file data was not checked to its end: {text}")
    if found.exit_code:
        fail(f"the volume exists, but may be incomplete; see the details with: {command('fsck', url)}")
        raise typer.Exit(ExitCode.PARTIAL)
