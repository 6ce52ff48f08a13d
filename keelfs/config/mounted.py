"""The record of a running mount: a small JSON file in the runtime directory, beside the mount's log and socket.

The record names the mount's process, so that `umount` can wait for the last upload. It also names the mount's credential files,
so that a command that is given a path on the mount can use them. The record is only a hint, and is verified against the
kernel's mount table and the process list.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

from keelfs.base.user_namespace import outer_user
from keelfs.config.runtime_dir import runtime_dir
from keelfs.config.user_home import user_home

if TYPE_CHECKING:
    from keelfs.client.blocks.cache_settings import CacheSettings
    from keelfs.client.session.node_note import NodeNote
    from keelfs.client.session.tls import ConnectionSecurity
    from keelfs.client.volume_url import VolumeUrl


def _digest(mountpoint: Path) -> str:
    """Return a short hash that identifies a mountpoint.

    In a rootless namespace the hash includes the namespace, because jobs in different namespaces may mount on the same path.
    """
    namespace = b"" if outer_user() is None else os.readlink(b"/proc/self/ns/user")
    return hashlib.blake2b(namespace + os.fsencode(mountpoint), digest_size=8).hexdigest()


def _name(mountpoint: Path) -> str:
    return f"{mountpoint.name[:60] or 'root'}-{_digest(mountpoint)}"


def log_path(mountpoint: Path) -> Path:
    """The log of a mount that runs in the background."""
    return runtime_dir() / f"{_name(mountpoint)}.log"


def socket_path(mountpoint: Path) -> Path:
    """Return the socket on which the mount reports unsaved data. Its name is short: socket paths are limited to 107 bytes."""
    return runtime_dir() / f"{_digest(mountpoint)}.sock"


def node_note(mountpoint: Path, url: VolumeUrl) -> NodeNote:
    """Return the file in which a mount saves its cluster's addresses. Unlike the other files, it must survive a reboot."""
    from keelfs.client.session.node_note import NodeNote  # slow to import

    state = Path(os.environ.get("XDG_STATE_HOME") or user_home() / ".local/state")
    return NodeNote(state / "keelfs/nodes" / f"{_name(mountpoint)}.json", url)


def state_path(mountpoint: Path) -> Path:
    """The default state directory of a mount with a holder."""
    return runtime_dir() / f"{_digest(mountpoint)}.state"


def statistics_socket_path(mountpoint: Path, directory: Path | None = None) -> Path:
    """Return the socket on which the mount serves its statistics. `directory` overrides the runtime directory."""
    return (directory or runtime_dir()) / f"{_digest(mountpoint)}.stat"


def _start_ticks(pid: int) -> int:
    """Return a process's start time in clock ticks since boot, by which callers detect a reused PID.

    Raises OSError if the process is exiting or has exited.
    """
    process = Path("/proc", str(pid))
    if not (process / "cmdline").read_bytes():  # an exiting process has released its memory
        raise ProcessLookupError(pid)
    return int((process / "stat").read_text().rpartition(")")[2].split()[19])  # proc_pid_stat(5): starttime


class MountRecord:
    """The record of one mountpoint."""

    def __init__(self, mountpoint: Path) -> None:
        self._path = runtime_dir() / f"{_name(mountpoint)}.json"
        self._mountpoint = mountpoint

    def write(
        self,
        url: str,
        access: ConnectionSecurity,
        cache: CacheSettings | None = None,
        state_dir: Path | None = None,
        *,
        writes: bool = False,
    ) -> None:
        """Record that this process serves the mountpoint."""
        files = {f"tls_{name}": path for name, path in asdict(access.tls.files).items()} if access.tls is not None else {}
        files["token_file"] = access.token.path if access.token is not None else None
        credentials = {name: str(path) for name, path in files.items() if path is not None}
        with contextlib.suppress(OSError):  # the record is only a hint
            pid = os.getpid()
            record = {"pid": pid, "started": _start_ticks(pid), "url": url, "mountpoint": str(self._mountpoint)}
            record["pid_namespace"] = os.readlink("/proc/self/ns/pid")
            if cache is not None:
                record |= {"cache_dirs": [*map(os.path.abspath, cache.directories)], "cache_free": cache.free_share}
            # Record where the mount saves its cluster's addresses, because a command with another home directory could not find
            # that file.
            if access.note is not None:
                record["note"] = str(access.note.path)
            if state_dir is not None:
                record["state_dir"] = os.path.abspath(state_dir)
            self._path.write_text(json.dumps(record | {"credentials": credentials, "writes": writes}))

    def writes(self) -> bool:
        """Whether the mount was started read-write."""
        return bool(self._read().get("writes"))

    def cache_dirs(self) -> dict[Path, float]:
        """Map the mount's cache directories, which need not exist, to the fraction of their disk that must stay free."""
        record = self._read()
        return {Path(name): record["cache_free"] for name in record.get("cache_dirs", ())}

    def state_dir(self) -> Path | None:
        """The state directory of a mount that has a holder."""
        return Path(name) if (name := self._read().get("state_dir")) else None

    def servers(self, url: VolumeUrl) -> tuple[str, ...]:
        """Return the cluster's addresses as the mount of this URL last saw them, or () if they are unknown."""
        if not (path := self._read().get("note")):
            return ()
        from keelfs.client.session.node_note import NodeNote  # slow to import

        return NodeNote(Path(path), url).read().for_commands

    def credentials(self) -> dict[str, str]:
        """Return the running mount's credential files, by setting name."""
        return dict(self._read().get("credentials", {})) if self.pid() is not None else {}

    def pid(self) -> int | None:
        """The process that serves the mountpoint, if the record is valid."""
        try:
            record = self._read()
            pid = int(record["pid"])
            return pid if _start_ticks(pid) == record["started"] else None
        except (OSError, ValueError, KeyError, TypeError):
            return None

    def is_abandoned(self) -> bool:
        """Return whether the mount's process is dead or exiting.

        In another PID namespace this cannot be checked, and the result is False.
        """
        return self._read().get("pid_namespace") == os.readlink("/proc/self/ns/pid") and self.pid() is None

    def is_left_by(self, pid: int) -> bool:
        """Return whether the process `pid` has exited without removing its record.

        That happens if it was killed, or failed to store its data.
        """
        return self._read().get("pid") == pid and self.pid() is None

    def remove(self) -> None:
        """Remove the record, because this process no longer serves the mountpoint."""
        if self.pid() == os.getpid():
            with contextlib.suppress(OSError):
                self._path.unlink()

    def _read(self) -> dict[str, Any]:
        """The record, which is empty if its file is missing or incomplete."""
        try:
            return dict(json.loads(self._path.read_text()))
        except (OSError, ValueError, TypeError):
            return {}
