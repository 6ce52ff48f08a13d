"""`keelfs client evict` and `keelfs client dismiss`."""

from __future__ import annotations

from typing import Annotated

import typer

from keelfs.base.console import say
from keelfs.base.printable import plain
from keelfs.cli.commands.shared_options import AdminOption
from keelfs.config.target import volume_path

_Target = Annotated[str, typer.Argument(metavar="PATH|URL", help="A mount of the volume, or keel://host[:port]/volume.")]
_Session = Annotated[int, typer.Argument(metavar="SESSION", min=1, max=2**64 - 1, help="A number from `keelfs status`.")]


def evict(target: _Target, session: _Session, admin_at: AdminOption = "") -> None:
    """Expire a mount's session now, so that other clients stop waiting for its locks and leases."""
    from keelfs.rpc.admin_client import cluster_client  # slow to import

    url, _ = volume_path(target)
    with cluster_client(str(url), admin_at, target) as client:
        name = client.evict_session(url.volume, session)
    say(f"evicted session {session} of {plain(name)}")


def dismiss(target: _Target, session: _Session, admin_at: AdminOption = "") -> None:
    """End the report of a mount's lost changes, once you have checked the directories that `keelfs status` names."""
    from keelfs.rpc.admin_client import cluster_client  # slow to import

    url, _ = volume_path(target)
    with cluster_client(str(url), admin_at, target) as client:
        name = client.dismiss_lost_changes(url.volume, session)
    say(f"dismissed the lost changes of session {session} of {plain(name)}")
