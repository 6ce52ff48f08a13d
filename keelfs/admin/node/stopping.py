"""Stops what `keelfs up` or `keelfs server` runs in a directory.

Processes are found by the files that they have locked, so a reused process number does no harm. The mount and the servers of an
`up` that was killed are stopped as well.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from pathlib import Path

from keelfs.admin.mounting.unmounting import require_clean_end, unmount_and_store
from keelfs.admin.node import group_directory, local_plan
from keelfs.admin.node.local_plan import META
from keelfs.admin.node.processes import end, holder, require_own_lock
from keelfs.base import mount_table
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.client.volume_url import VolumeUrl
from keelfs.config.mounted import MountRecord
from keelfs.config.target import MountTableEntry, keelfs_mounts


def stop(directory: Path) -> list[str]:
    """Stop everything and wait. Returns descriptions of what was stopped. Raises ClientError, also for other directories."""
    plan = local_plan.load(directory)
    places = [plan.data(node) for node in plan.nodes] if plan is not None else [directory, directory / META]
    locks = {place: group_directory.lock(place) for place in places}
    if plan is None and not any(lock.exists() for lock in locks.values()):
        raise ClientError(f"{directory} is not a directory of 'keelfs up' or 'keelfs server'", exit_code=ExitCode.USAGE)
    for lock in (directory / "up.lock", *locks.values()):
        require_own_lock(lock)
    ended = []
    supervisor = holder(directory / "up.lock")
    own = _children(supervisor) if supervisor is not None else ()
    serves = any(holder(lock) is not None for lock in locks.values())  # if not, another cluster may have the ports
    is_copy = not serves and local_plan.is_copy(directory)  # then the mounts with its URL belong to the original
    url = None if plan is None or is_copy else VolumeUrl.parse(plan.url)
    mountpoints = [mount.mountpoint for mount in keelfs_mounts() if url is not None and _is_of(mount, url, or_other=serves)]
    mounts = {mountpoint: MountRecord(mountpoint).pid() for mountpoint in mountpoints}
    for mountpoint, pid in mounts.items():
        if pid is not None:  # `up` would detach its mount together with them
            _require_nothing_inside(mountpoint, mountpoints)
    for mountpoint, pid in mounts.items():  # first: if one is in use, its programs would hang without the server
        if pid not in own:
            unmount_and_store(mountpoint)
        ended.append(f"the mount on {mountpoint}")
    if supervisor is not None:
        end([directory / "up.lock"])
        ended.append("keelfs up and what it has started")
    servers = [place for place, lock in locks.items() if holder(lock) is not None]
    end(map(group_directory.lock, servers))
    left = [place for data in places for place in local_plan.group_servers(data)]  # by a killed server
    end(map(group_directory.lock, left))
    if supervisor is None:  # otherwise they are among what it has started, even if one has outlasted it by a moment
        ended += [f"the server in {place}" for place in (*servers, *left)]
    for mountpoint, pid in mounts.items():
        if pid is not None:
            require_clean_end(pid, mountpoint)
    return ended


def _require_nothing_inside(mountpoint: Path, ending: Sequence[Path]) -> None:
    """Raise ClientError if a file system that is not `ending` is mounted inside this one. A tmpfs would lose its files."""
    for mount in mount_table.mounts():
        inner = Path(mount.path)
        if inner.is_relative_to(mountpoint) and inner not in ending:
            raise ClientError(f"nothing was stopped, because {inner} is mounted inside {mountpoint}; unmount it first")


def _children(process: int) -> Sequence[int]:
    with contextlib.suppress(OSError):
        return [int(pid) for pid in Path(f"/proc/{process}/task/{process}/children").read_text().split()]
    return ()


def _is_of(mount: MountTableEntry, volume: VolumeUrl, *, or_other: bool) -> bool:
    """Whether the mount belongs to this volume, `or_other` one of its servers. Its source need not be a URL."""
    try:
        url = VolumeUrl.parse(mount.source)
    except ClientError:
        return False
    return (or_other or url.volume == volume.volume) and set(url.addresses) <= set(volume.addresses)
