"""Stops what `keelfs up` or `keelfs server` runs in a directory.

Processes are found by the files that they have locked, so a reused process ID does no harm. The mount and the servers of an
`up` that was killed are stopped as well.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from pathlib import Path

from keelfs.admin.mounting.unmounting import require_clean_end, unmount_and_store
from keelfs.admin.node import group_directory, local_plan
from keelfs.admin.node.local_plan import META
from keelfs.admin.node.processes import confirmed_holder, holder, require_own_lock, stop_holders
from keelfs.base import mount_table
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.process_ids import id_in_proc
from keelfs.client.volume_url import VolumeUrl, shared_addresses
from keelfs.config.mounted import MountRecord
from keelfs.config.target import MountTableEntry, keelfs_mounts


def stop(directory: Path) -> list[str]:
    """Stop everything that runs in `directory`, wait for it, and return descriptions of what was stopped.

    Raises ClientError on failure, or if the directory does not belong to `keelfs up` or a server.
    """
    with contextlib.ExitStack() as open_records:
        return _stop(directory, open_records)


def _stop(directory: Path, open_records: contextlib.ExitStack) -> list[str]:
    plan = local_plan.load(directory)
    data_dirs = [plan.data(node) for node in plan.nodes] if plan is not None else [directory, directory / META]
    locks = {path: group_directory.lock(path) for path in data_dirs}
    if plan is None and not any(lock.exists() for lock in locks.values()):
        raise ClientError(f"{directory} is not a directory of 'keelfs up' or 'keelfs server'", exit_code=ExitCode.USAGE)
    for lock in (directory / "up.lock", *locks.values()):
        require_own_lock(lock)
        confirmed_holder(lock)  # unmount nothing if the servers cannot be stopped from here
    stopped = []
    supervisor = holder(directory / "up.lock")
    supervised = _children(id_in_proc(supervisor)) if supervisor is not None else ()
    is_serving = any(holder(lock) is not None for lock in locks.values())  # if not, another cluster may have the ports
    is_copy = not is_serving and local_plan.is_copy(directory)  # then the mounts with its URL belong to the original
    url = None if plan is None or is_copy else VolumeUrl.parse(plan.url)
    mountpoints = [
        mount.mountpoint for mount in keelfs_mounts() if url is not None and _is_mount_of(mount, url, any_volume=is_serving)
    ]
    mounts = {mountpoint: open_records.enter_context(MountRecord(mountpoint).process()) for mountpoint in mountpoints}
    for mountpoint, process in mounts.items():
        if process is not None:  # `up` would detach the inner mounts together with its own
            _require_nothing_inside(mountpoint, mountpoints)
    # Unmount before stopping the servers, or programs that use a mount would hang.
    for mountpoint, process in mounts.items():
        if process is None or id_in_proc(process.pid) not in supervised:
            unmount_and_store(mountpoint)
        stopped.append(f"the mount on {mountpoint}")
    if supervisor is not None:
        stop_holders([directory / "up.lock"])
        stopped.append("keelfs up and what it has started")
    servers = [path for path, lock in locks.items() if holder(lock) is not None]
    stop_holders(map(group_directory.lock, servers))
    orphans = [path for data in data_dirs for path in local_plan.group_servers(data)]  # left behind by a killed server
    stop_holders(map(group_directory.lock, orphans))
    if supervisor is None:  # otherwise they are reported as part of `keelfs up`, even if they briefly outlived it
        stopped += [f"the server in {path}" for path in (*servers, *orphans)]
    for mountpoint, process in mounts.items():
        if process is not None:
            require_clean_end(process, mountpoint)
    return stopped


def _require_nothing_inside(mountpoint: Path, unmounting: Sequence[Path]) -> None:
    """Raise ClientError if a mount that is not in `unmounting` lies below `mountpoint`. A tmpfs would lose its files."""
    for mount in mount_table.mounts():
        inner = Path(mount.path)
        if inner.is_relative_to(mountpoint) and inner not in unmounting:
            raise ClientError(f"nothing was stopped, because {inner} is mounted inside {mountpoint}; unmount it first")


def _children(process: int) -> Sequence[int]:
    with contextlib.suppress(OSError):
        return [int(pid) for pid in Path(f"/proc/{process}/task/{process}/children").read_text().split()]
    return ()


def _is_mount_of(mount: MountTableEntry, volume: VolumeUrl, *, any_volume: bool) -> bool:
    """Return whether this is a mount of `volume`, or with `any_volume` of any volume on the same servers."""
    try:
        url = VolumeUrl.parse(mount.source)
    except ClientError:
        return False
    is_candidate = any_volume or url.volume == volume.volume
    return is_candidate and len(shared_addresses(url.addresses, volume.addresses)) == len(url.addresses)
