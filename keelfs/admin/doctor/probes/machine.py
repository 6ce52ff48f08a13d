"""Probes of this machine, and of the data directories on it."""

from __future__ import annotations

import contextlib
import ctypes
import math
import os
import platform
import re
import resource
import shutil
import stat
import statistics
import sys
import sysconfig
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Final

from google.protobuf.internal import api_implementation

from keelfs.admin.doctor import facts
from keelfs.admin.doctor.probe import Probes
from keelfs.admin.doctor.probes import credentials, mount_settings
from keelfs.admin.doctor.scope import LOCK, DataDirectory, DoctorScope
from keelfs.admin.node import node_settings, processes
from keelfs.admin.node.node_directory import UNFINISHED_NAME
from keelfs.base import pods
from keelfs.base.errors import ClientError
from keelfs.base.process_ids import proc_path
from keelfs.fuseclient.kernel import codec
from keelfs.fuseclient.kernel import mount as kernel_mount
from keelfs.fuseclient.kernel.protocol import Opcode
from keelfs.metaserver import copy_guard
from keelfs.raft.offline import diverged

_TIME_ERROR: Final = 5  # adjtimex(2)
_TIMEX_BYTES: Final = 512  # more than struct timex has on any machine
_REQUEST_BYTES: Final = 1 << 16  # the kernel refuses reads with a buffer below 8 KiB
_TRIAL_S: Final = 20.0  # minimum timeout: an interrupted trial mount would leave a dead mount behind
_FSYNCS: Final = 5
_BLOCKERS: Final = {
    diverged.FILE_NAME: "its state differs from that of the other nodes",
    UNFINISHED_NAME: "a restore was interrupted",
}


def observe(probes: Probes, scope: DoctorScope) -> None:
    probes.note(facts.Kernel, "", facts.Kernel(platform.release()))
    if not pods.in_server_pod():  # nobody mounts there, and nobody could
        trial = partial(fuse_offer, needed=scope.wants_mount)
        probes.observe(facts.Fuse, "", trial, math.ceil(_TRIAL_S / probes.limit_s))
        probes.observe(facts.UserMounts, "", _user_mounts)
        if scope.wants_mount:
            probes.observe(facts.MountSettings, "", mount_settings.check)
    probes.observe(facts.Python, "", _python)
    probes.observe(facts.MemoryFacts, "", _memory)
    probes.observe(facts.ClockSync, "", _clock_sync)
    if not scope.is_running_here:
        probes.note(facts.Descriptors, "", facts.Descriptors(0, True, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    for directory in scope.directories:
        data = directory.path
        probes.observe(facts.ServerFacts, data, partial(_server, directory))
        probes.observe(facts.Descriptors, data, partial(_server_descriptors, data))
        probes.observe(facts.SpaceFacts, data, partial(space, "data", data))
        probes.observe(facts.FsyncFacts, data, partial(_fsync, data), steps=2)
    for probe in [probes.start(partial(node_settings.read, directory.path)) for directory in scope.directories]:
        if isinstance(node := probe.result(), node_settings.NodeSettings) and node.tls_ca:
            credentials.observe_files(probes, Path(node.tls_ca), Path(node.tls_cert), Path(node.tls_key))


def fuse_offer(*, needed: bool) -> facts.Fuse:
    """Mount an empty directory, and read the features that the kernel offers in FUSE_INIT.

    The kernel's version number would not reveal backported features.
    """
    options = kernel_mount.MountOptions(fsname="doctor", subtype="keelfs-doctor", allow_other=False)
    path = tempfile.mkdtemp(prefix="keelfs-doctor-")
    try:
        mounted = kernel_mount.mount(path, options)
        try:
            request = os.read(mounted.fd, _REQUEST_BYTES)
        finally:
            mounted.close()  # close first, so that no request can block waiting for a reply
            mounted.unmount()
    except ClientError as error:
        return facts.Fuse(error=str(error), needed=needed)
    finally:
        os.rmdir(path)
    init = codec.decoders(0)[Opcode.INIT](memoryview(request), len(request))
    assert isinstance(init, codec.Init)
    return facts.Fuse(init.minor, init.flags)


def _user_mounts() -> facts.UserMounts:
    program = shutil.which("fusermount3") or ""
    allowed = False
    with contextlib.suppress(OSError):
        allowed = "user_allow_other" in map(str.strip, Path("/etc/fuse.conf").read_text(errors="replace").splitlines())
    return facts.UserMounts(os.geteuid() == 0, program, bool(program and os.stat(program).st_mode & stat.S_ISUID), allowed)


def _python() -> facts.Python:
    # Distributions optimize their interpreter, and not all of them record it.
    is_optimised = sys.base_prefix == "/usr" or "--enable-optimizations" in (sysconfig.get_config_var("CONFIG_ARGS") or "")
    implementations = {"protobuf": api_implementation.Type()}
    return facts.Python(
        platform.python_version(), is_optimised, tuple(name for name in implementations if implementations[name] == "python")
    )


def _memory() -> facts.MemoryFacts:
    kib = dict(re.findall(r"(\w+):\s+(\d+) kB", Path("/proc/meminfo").read_text()))
    sizes = [int(kib[name]) << 10 for name in ("MemAvailable", "MemTotal")]
    with contextlib.suppress(OSError, ValueError):  # apply a container's limit; "max" means unlimited
        limit = int(Path("/sys/fs/cgroup/memory.max").read_text())
        sizes = [min(size, limit) for size in sizes]
    return facts.MemoryFacts(*sizes)


def _clock_sync() -> facts.ClockSync | facts.Unknown:
    state = ctypes.CDLL(None).adjtimex(ctypes.create_string_buffer(_TIMEX_BYTES))  # with `modes` 0 it only reads
    return facts.ClockSync(state != _TIME_ERROR) if state >= 0 else facts.Unknown("this process may not call adjtimex(2)")


def _server(directory: DataDirectory) -> facts.ServerFacts:
    blocker = next((reason for name, reason in _BLOCKERS.items() if (directory.path / name).exists()), "")
    with contextlib.suppress(OSError):  # only its owner can read the file
        if not blocker and copy_guard.is_copy(directory.path):
            blocker = f"{directory.path} is a copy of a data directory"
    node = None
    try:
        node = node_settings.read(directory.path)
    except ClientError as error:
        blocker = str(error)
    return facts.ServerFacts(processes.holder(directory.path / LOCK), directory.start, blocker, node.name if node else "")


def _server_descriptors(data: Path) -> facts.Descriptors | facts.Unknown:
    pid = processes.holder(data / LOCK)
    return facts.Unknown("no server is running") if pid is None else descriptors(pid, is_server=True)


def descriptors(pid: int, *, is_server: bool) -> facts.Descriptors | facts.Unknown:
    try:
        limit = proc_path(pid, "limits").read_text().partition("Max open files")[2].split()[0]
        return facts.Descriptors(pid, is_server, int(limit), len(os.listdir(proc_path(pid, "fd"))))
    except FileNotFoundError, ProcessLookupError, IndexError:
        return facts.Unknown("its process has exited, or runs in another PID namespace")
    except PermissionError:
        return facts.Unknown(f"only root may inspect process {pid}: it belongs to another user, or holds a volume key")


def space(use: str, path: Path, free_share: float = 0.0) -> facts.SpaceFacts:
    usage = os.statvfs(path)
    return facts.SpaceFacts(use, usage.f_bavail * usage.f_frsize, usage.f_blocks * usage.f_frsize, free_share)


def _fsync(directory: Path) -> facts.FsyncFacts:
    """Time fdatasync after overwriting one block of a temporary file, just as the log overwrites preallocated space."""
    durations_s, block = [], os.urandom(4096)
    with tempfile.TemporaryFile(dir=directory) as file:
        for _ in range(_FSYNCS):
            began_s = time.monotonic()
            os.pwrite(file.fileno(), block, 0)
            os.fdatasync(file.fileno())
            durations_s.append(time.monotonic() - began_s)
    return facts.FsyncFacts(statistics.median(durations_s))
