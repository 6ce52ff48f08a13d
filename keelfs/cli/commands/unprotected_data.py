"""The warning that the commands for backups and mirrors give about data that was imported in place."""

from __future__ import annotations

import contextlib

from keelfs.base.console import say
from keelfs.base.errors import ClientError
from keelfs.rpc.admin_client import AdminClient


def warn_of_sources(client: AdminClient, only: str = "") -> None:
    """Warn if any volume of the cluster has sources, or if the volume `only` has."""
    from keelfs.admin.node.protection import sources_warning
    from keelfs.core.data import sources

    with contextlib.suppress(ClientError):  # the command must also work if a Raft group does not answer
        volumes = [client.volume(only)] if only else client.volumes()
        if names := [volume.name for volume in volumes if sources.has_any(volume.settings_json)]:
            say(sources_warning(names))
