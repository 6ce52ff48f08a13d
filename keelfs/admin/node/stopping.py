"""Stops what `keelfs up`, `keelfs cluster up` or `keelfs server` runs in a directory.

Processes are found by the files that they have locked, so a reused process number does no harm. The mount and the server of an
`up` that was killed are stopped as well.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from keelfs.admin.mounting.unmounting import require_clean_end, unmount_and_store
from keelfs.admin.node import cluster_up, local_plan
from keelfs.admin.node.embedded import META, VOLUME
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.client.volume_url import VolumeUrl
from keelfs.config.mounted import MountRecord
from keelfs.config.target import Mount, keelfs_mounts


def stop(directory: Path) -> list[str]:
    """Stop everything and wait. Returns descriptions of what was stopped. Raises ClientError, also for other directories."""
    if local_plan.load(directory) is not None:
        return cluster_up.down(directory)
    servers = {place: place / "state" / "keelfs.lock" for place in (directory, directory / META)}
    if not any(lock.exists() for lock in servers.values()):
        raise ClientError(
            f"{directory} is not a directory of 'keelfs up', 'keelfs cluster up' or 'keelfs server'", exit_code=ExitCode.USAGE
        )
    ended = []
    supervisor = local_plan.holder(directory / "up.lock")
    own = _children(supervisor) if supervisor is not None else ()
    mounts = {mountpoint: MountRecord(mountpoint).pid() for mountpoint in _left_mounts(directory)}
    for mountpoint, pid in mounts.items():  # first: if one is in use, its programs would hang without the server
        if pid not in own:
            unmount_and_store(mountpoint)
            ended.append(f"the mount on {mountpoint}")
    if supervisor is not None:
        cluster_up.end([supervisor])
        ended.append("the mount and its server")
    for place, lock in servers.items():
        server = local_plan.holder(lock)
        if server is not None:
            cluster_up.end([server])
            ended.append(f"the server in {place}")
    for mountpoint, pid in mounts.items():
        if pid is not None:
            require_clean_end(pid, mountpoint)
    return ended


def _children(process: int) -> Sequence[int]:
    with contextlib.suppress(OSError):
        return [int(pid) for pid in Path(f"/proc/{process}/task/{process}/children").read_text().split()]
    return ()


def _left_mounts(directory: Path) -> list[Path]:
    """Mounts of the volume that `keelfs up` keeps in the directory."""
    with contextlib.suppress(OSError):
        url = VolumeUrl.parse(f"keel://{(directory / 'address').read_text().strip()}/{VOLUME}")
        return [mount.mountpoint for mount in keelfs_mounts() if _is_of(mount, url)]
    return []


def _is_of(mount: Mount, volume: VolumeUrl) -> bool:
    """Whether the mount belongs to this volume. Its source is what the user typed, and need not be a URL."""
    try:
        return replace(VolumeUrl.parse(mount.source), subdir=b"") == volume
    except ClientError:
        return False
