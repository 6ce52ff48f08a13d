"""Resolves the target of a command: a volume given by URL, or the volume behind a path on a KeelFS mount.

The kernel shows a mount's source in /proc/self/mountinfo. KeelFS mounts have their URL as source, so a path leads to its volume
without any registry.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import NamedTuple

from fuseclient.errors import ClientError
from fuseclient.kernel.mount import mount_lines
from fuseclient.volume_url import SCHEME, Address, VolumeUrl, parse_address
from keelfs.exit_codes import ExitCode
from keelfs.mounting.mounted import MountRecord
from keelfs.settings import TOKEN_VARIABLE, Settings, settings

FS_TYPE = "fuse.keelfs"
_USER = re.compile(r"\buser_id=(\d+)")
_OCTAL = re.compile(r"\\([0-7]{3})")


def admin_address(server: Address) -> str:
    """Where the Admin service of a server is unless said otherwise: the next port."""
    return str(Address(server.host, server.port + 1))


class Mount(NamedTuple):
    mountpoint: Path
    source: str
    root: Path = Path("/")  # what is seen there of the mounted directory: a bind mount may show a part of it
    user: int = 0  # who has mounted it
    read_only: bool = False

    def in_volume(self, path: Path) -> bytes:
        """An absolute path on this mount as a path below the volume's root."""
        below = os.fsencode(self.root.relative_to("/") / path.relative_to(self.mountpoint))
        return b"/".join(part for part in (VolumeUrl.parse(self.source).subdir, b"" if below == b"." else below) if part)


def _unescape(text: str) -> str:
    """mountinfo writes blanks and backslashes as octal (proc_pid_mountinfo(5))."""
    return _OCTAL.sub(lambda match: chr(int(match[1], 8)), text)


def keelfs_mounts() -> list[Mount]:
    """Every KeelFS mount that this process sees, later ones last."""
    found = []
    for line in mount_lines():
        before, _, after = line.partition(" - ")
        kind, source = after.split(" ")[:2]
        if kind == FS_TYPE:
            root, mountpoint, options = before.split(" ")[3:6]
            user = _USER.search(after.rpartition(" ")[2])
            place = Path(_unescape(mountpoint)), _unescape(source), Path(_unescape(root))
            found.append(Mount(*place, int(user[1]) if user else 0, options.startswith("ro")))
    return found


def mount_of(path: Path) -> Mount | None:
    """The KeelFS mount that holds `path`, which need not exist itself."""
    absolute = Path(os.path.abspath(path))
    holding = [m for m in keelfs_mounts() if absolute == m.mountpoint or m.mountpoint in absolute.parents]
    return max(holding, key=lambda m: len(m.mountpoint.parts), default=None)


def is_path(target: str) -> bool:
    """Whether a target that is not a URL names a file rather than a host. lstat fails on a revoked or dead mount."""
    if "/" in target or target in (os.curdir, os.pardir) or os.path.lexists(target):
        return True
    return any(one.mountpoint.name == target and one.mountpoint == Path(target).absolute() for one in keelfs_mounts())


def settings_for(target: str) -> Settings:
    """The site's settings. If they name no credentials, and the target is on a mount of this user, with those of the mount."""
    site = settings()
    if target.startswith(SCHEME) or not is_path(target):
        return site
    mount = mount_of(Path(target)) or mount_of(Path(os.path.realpath(target)))
    if mount is None or ((own := site.tls_files(VolumeUrl.parse(mount.source).addresses)) is not None and own.cert):
        return site
    try:
        files = MountRecord(mount.mountpoint).credentials()
    except ClientError:  # this user has no runtime directory, and so no mounts
        return site
    has_token = site.token_file or TOKEN_VARIABLE in os.environ
    names = ("tls_ca",) if has_token else ("tls_ca", "tls_cert", "tls_key", "token_file")
    return site.model_copy(update={name: getattr(site, name) or files.get(name, "") for name in names})


def require_mount(path: str | Path, instead: str, target: object = "") -> Mount:
    """The KeelFS mount that holds `path`. Raises ClientError, which names `target` (or the path) and says what to give
    `instead`."""
    mount = mount_of(Path(path))
    if mount is None:
        raise ClientError(f"{target or path} is not on a KeelFS mount; {instead}", exit_code=ExitCode.USAGE)
    return mount


def volume_path(target: str) -> tuple[VolumeUrl, bytes]:
    """The volume, and a path below its root, that a URL or a path on a mount means; nothing need be there. Symbolic links are
    followed up to the last name."""
    if target.startswith(SCHEME):
        url = VolumeUrl.parse(target)
        return url, url.subdir
    above, name = os.path.split(os.path.abspath(target))
    path = Path(os.path.realpath(above), name)
    mount = require_mount(path, "name a keel:// URL or a path on one", target)
    return VolumeUrl.parse(mount.source), mount.in_volume(path)


class Place(NamedTuple):
    """An inode of a volume: by its path below the volume's root, or, when `ino` is not 0, by its number."""

    volume: str
    path: bytes
    ino: int


def place_of(target: str, below: str = "") -> Place:
    """What a keel:// URL with a volume, or a path on a mount, names, or the path `below` it. Raises ClientError."""
    if target.startswith(SCHEME):
        url = VolumeUrl.parse(target)
        return Place(url.volume, b"/".join(part for part in (url.subdir, os.fsencode(below.strip("/"))) if part), 0)
    path = os.path.join(target, below.strip("/")) if below else target
    mount = require_mount(path, "name one, or a keel:// URL")
    try:
        return Place(VolumeUrl.parse(mount.source).volume, b"", os.stat(path).st_ino)
    except OSError as error:
        raise ClientError(f"{path}: {error.strerror}") from error


def volume_of(target: str) -> VolumeUrl:
    """The volume that a keel:// URL names, or that a path on a mount is of. Raises ClientError."""
    if target.startswith(SCHEME):
        return VolumeUrl.parse(target)
    return VolumeUrl.parse(require_mount(target, "name a keel:// URL").source)


def server_admin_addresses(server: str, override: str) -> tuple[str, ...]:
    """The admin addresses for `server`: a keel:// URL with or without volume, a path on a mount, host:port[,host:port...], or
    '' for the configured server."""
    override = override or settings().admin
    if override:
        return tuple(str(parse_address(part)) for part in override.split(","))
    return tuple(admin_address(address) for address in _server_addresses(server))


def _server_addresses(server: str) -> tuple[Address, ...]:
    if server.startswith(SCHEME):
        return tuple(parse_address(part) for part in server[len(SCHEME) :].partition("/")[0].split(","))
    if is_path(server):
        return VolumeUrl.parse(require_mount(server, "name a keel:// URL or host:port").source).addresses
    return tuple(parse_address(part) for part in (server or settings().listen).split(","))
