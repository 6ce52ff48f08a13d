"""Probes of a running mount: whether it answers, what it reports, and the credentials that it uses."""

from __future__ import annotations

import os
from dataclasses import fields
from functools import partial
from pathlib import Path
from typing import Final

from keelfs import __version__
from keelfs.admin.doctor import facts
from keelfs.admin.doctor.probe import Probe, Probes
from keelfs.admin.doctor.probes import credentials, machine
from keelfs.admin.mounting.live_statistics import report_of
from keelfs.base.errors import ClientError
from keelfs.base.mount_table import mounted_at
from keelfs.base.process_ids import proc_path
from keelfs.config.mounted import MountRecord
from keelfs.config.target import MountTableEntry, keelfs_mounts
from keelfs.protos.report_pb2 import MountReport

_REPORTED_FIELDS: Final = tuple(field.name for field in fields(facts.MountState) if field.name != "own_version")


def served_at(mount: MountTableEntry) -> Path:
    """Return the mountpoint that the mount's process serves. For a bind mount, this is the original mountpoint."""
    if MountRecord(mount.mountpoint).pid() is not None:
        return mount.mountpoint
    same_device = (other.mountpoint for other in keelfs_mounts() if _device(other.mountpoint) == _device(mount.mountpoint))
    return next((path for path in same_device if MountRecord(path).pid() is not None), mount.mountpoint)


def _device(mountpoint: Path) -> str:
    entry = mounted_at(str(mountpoint))
    return entry.device if entry is not None else "0:0"


def observe(probes: Probes, mount: MountTableEntry) -> Probe[MountReport]:
    """Start the probes of a mount, and return the probe that fetches its report."""
    path, served_path = mount.mountpoint, served_at(mount)
    record = MountRecord(served_path)
    pid = record.pid()
    report = probes.start(partial(_report, served_path, probes.limit_s))
    statfs = probes.start(partial(_statfs, path))
    probes.observe(facts.Liveness, path, partial(_liveness, mount, pid, statfs, report), steps=2)
    probes.observe(facts.MountState, path, partial(_state, report), steps=2)
    if pid is None:
        return report
    probes.observe(facts.Descriptors, path, partial(machine.descriptors, pid, is_server=False))
    for cache, free_share in record.cache_dirs().items():
        probes.observe(facts.SpaceFacts, cache, partial(_cache_space, cache, free_share))
    files = {name: Path(file) for name, file in record.credentials().items()}
    if "tls_cert" in files:
        credentials.observe_files(probes, files["tls_ca"], files["tls_cert"], files["tls_key"])
    elif "token_file" in files:
        credentials.observe_token_file(probes, files["token_file"])
    elif files:
        probes.note(facts.TokenFacts, path, facts.Unknown("the mount has its token in memory, not in a file"))
    return report


def _statfs(path: Path) -> int | facts.Unknown:
    """Call statfs(2), which the kernel never answers from a cache, and return the errno or 0."""
    try:
        reached_mount = os.statvfs(path).f_bsize > 0
    except OSError as error:
        return error.errno or 0
    return 0 if reached_mount else facts.Unknown("only the user who mounted it can access it; run this as that user")


def _liveness(
    mount: MountTableEntry, pid: int | None, statfs: Probe[int], report: Probe[MountReport]
) -> facts.Liveness | facts.Unknown:
    statfs_errno = statfs.result()
    if isinstance(statfs_errno, facts.Unknown) and not statfs_errno.failed:
        return statfs_errno
    return facts.Liveness(
        str(mount.mountpoint),
        mount.source,
        None if isinstance(statfs_errno, facts.Unknown) else statfs_errno,
        int(_device(mount.mountpoint).partition(":")[2]),
        pid,
        is_stopped=pid is not None and _is_stopped(pid),
        reports=not isinstance(report.result(), facts.Unknown),
    )


def _is_stopped(pid: int) -> bool:
    try:
        return proc_path(pid, "stat").read_bytes().rpartition(b")")[2].split()[0] in (b"T", b"t")
    except OSError:
        return False


def _report(mountpoint: Path, limit_s: float) -> MountReport | facts.Unknown:
    try:
        return report_of(mountpoint, limit_s)
    except ClientError as error:
        return facts.Unknown(str(error))


def _state(report: Probe[MountReport]) -> facts.MountState | facts.Unknown:
    reply = report.result()
    if isinstance(reply, facts.Unknown):
        return facts.Unknown(f"cannot get the mount's report: {reply.reason}")
    return facts.MountState(own_version=__version__, **{name: getattr(reply, name) for name in _REPORTED_FIELDS})


def _cache_space(cache: Path, free_share: float) -> facts.SpaceFacts | facts.Unknown:
    return machine.space("cache", cache, free_share) if cache.is_dir() else facts.Unknown("the mount has no block cache")
