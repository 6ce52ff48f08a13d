"""What is remembered about a mount while it lives: its process, so that `umount` can wait for the last upload, and
the names of its credential files, for commands that get a path on the mount.

One small JSON file per mountpoint in the runtime directory, beside the log and the socket of the mount. It is a hint, checked
against the kernel's mount table and the process list before it is believed.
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
    """A short name. Two jobs of one user may mount on the same path, each in its own namespace."""
    namespace = b"" if outer_user() is None else os.readlink(b"/proc/self/ns/user")
    return hashlib.blake2b(namespace + os.fsencode(mountpoint), digest_size=8).hexdigest()


def _name(mountpoint: Path) -> str:
    return f"{mountpoint.name[:60] or 'root'}-{_digest(mountpoint)}"


def log_path(mountpoint: Path) -> Path:
    """The log of a mount that runs in the background."""
    return runtime_dir() / f"{_name(mountpoint)}.log"


def socket_path(mountpoint: Path) -> Path:
    """The socket on which the mount reports unsaved data. The name is short, because a socket's path may have only 107
    bytes."""
    return runtime_dir() / f"{_digest(mountpoint)}.sock"


def node_note(mountpoint: Path, url: VolumeUrl) -> NodeNote:
    """The mount's note of its cluster's nodes. Unlike the other files, it must outlive a reboot."""
    from keelfs.client.session.node_note import NodeNote  # slow to import

    state = Path(os.environ.get("XDG_STATE_HOME") or user_home() / ".local/state")
    return NodeNote(state / "keelfs/nodes" / f"{_name(mountpoint)}.json", url)


def state_path(mountpoint: Path) -> Path:
    """The default state directory of a mount with a holder."""
    return runtime_dir() / f"{_digest(mountpoint)}.state"


def statistics_socket_path(mountpoint: Path, directory: Path | None = None) -> Path:
    """The socket on which the mount shows its statistics. `directory`: another runtime directory than ours."""
    return (directory or runtime_dir()) / f"{_digest(mountpoint)}.stat"


def _started(pid: int) -> int:
    """A process's start in clock ticks since boot, since PIDs are reused. Raises ProcessLookupError if it is ending or gone."""
    process = Path("/proc", str(pid))
    if not (process / "cmdline").read_bytes():  # it has given up its memory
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
        with contextlib.suppress(OSError):  # a hint only
            pid = os.getpid()
            record = {"pid": pid, "started": _started(pid), "url": url, "mountpoint": str(self._mountpoint)}
            record["pid_namespace"] = os.readlink("/proc/self/ns/pid")
            if cache is not None:
                record |= {"cache_dirs": [*map(os.path.abspath, cache.directories)], "cache_free": cache.free_share}
            if access.note is not None:  # a command may have another home directory
                record["note"] = str(access.note.path)
            if state_dir is not None:
                record["state_dir"] = os.path.abspath(state_dir)
            self._path.write_text(json.dumps(record | {"credentials": credentials, "writes": writes}))

    def writes(self) -> bool:
        """Whether the mount's process was started for writing."""
        return bool(self._read().get("writes"))

    def cache_dirs(self) -> dict[Path, float]:
        """The directories of the mount's block cache, which need not exist, each with the share of its disk that stays free."""
        found = self._read()
        return {Path(name): found["cache_free"] for name in found.get("cache_dirs", ())}

    def state_dir(self) -> Path | None:
        """The state directory of a mount that has a holder."""
        return Path(name) if (name := self._read().get("state_dir")) else None

    def servers(self, url: VolumeUrl) -> tuple[str, ...]:
        """The addresses at which the mount of this URL has last seen its cluster. Empty if they are unknown."""
        if not (path := self._read().get("note")):
            return ()
        from keelfs.client.session.node_note import NodeNote  # slow to import

        return NodeNote(Path(path), url).read().for_commands

    def credentials(self) -> dict[str, str]:
        """The files with which the running mount connects, by the names of their settings."""
        return dict(self._read().get("credentials", {})) if self.pid() is not None else {}

    def pid(self) -> int | None:
        """The process that serves the mountpoint, if the record is valid."""
        try:
            found = self._read()
            pid = int(found["pid"])
            return pid if _started(pid) == found["started"] else None
        except (OSError, ValueError, KeyError, TypeError):
            return None

    def is_abandoned(self) -> bool:
        """Whether the process that served the mountpoint is dead or dying. Only its own PID namespace can tell."""
        return self._read().get("pid_namespace") == os.readlink("/proc/self/ns/pid") and self.pid() is None

    def is_left_by(self, pid: int) -> bool:
        """Whether this process has ended without removing its record: it was killed, or could not store everything."""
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
