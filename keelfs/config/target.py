"""Resolves the target of a command: a volume's URL, or a path on a KeelFS mount.

A KeelFS mount has its URL as its source in /proc/self/mountinfo, so a path resolves to its volume without a registry.

Symbolic links stored in a volume are not followed, because a tenant could redirect an administrator's command to another
tenant's files. The servers do not follow them either, so a link that is swapped in after a check here makes the command fail.

The exception is a plain user without credentials. That user's commands follow links to directories, as any other program does,
because they run through the mount and get no additional rights.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import stat
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from keelfs.base.errors import ClientError, ignoring
from keelfs.base.exit_codes import ExitCode
from keelfs.base.mount_table import FS_TYPE, mounts
from keelfs.base.user_namespace import has_host_ids
from keelfs.client.commands import attributes
from keelfs.client.volume_url import SCHEME, Address, VolumeUrl, escaped_path, parse_address
from keelfs.config.mounted import MountRecord
from keelfs.config.settings import Settings, config_file, settings
from keelfs.core.inode import junctions

IS_LINK = "is a symbolic link, and commands follow none in a volume; if you trust it, name its target, which `realpath` prints"
_LINKS_MAX = 40


def admin_address(server: Address) -> str:
    """Return a server's default admin address, which has the next higher port."""
    return str(Address(server.host, server.port + 1))


class MountTableEntry(NamedTuple):
    mountpoint: Path
    source: str
    # The directory of the file system that appears at the mountpoint; a bind mount may show a subtree.
    root: Path = Path("/")
    user: int = 0  # the uid of the mount's owner
    read_only: bool = False
    junction: Path = Path("/")  # an attached volume's root, relative to the root of the FUSE mount
    device: str = ""

    @property
    def place(self) -> Path:
        """The mountpoint as a path from the root of the FUSE mount."""
        return self.junction / self.root.relative_to("/")

    @property
    def top(self) -> bytes:
        """The mountpoint as a path below the volume's root."""
        return self.in_volume(self.mountpoint)

    def attached(self, volume: str, junction: Path) -> MountTableEntry:
        """Return an entry for an attached volume, as if it were mounted at its junction."""
        url = replace(VolumeUrl.parse(self.source), volume=volume, subdir=b"")
        place = self.place / junction.relative_to(self.mountpoint)
        return self._replace(mountpoint=junction, source=str(url), root=Path("/"), junction=place)

    def narrowed(self, path: Path) -> MountTableEntry:
        """Return an entry that describes a subdirectory of this mount as if it were a bind mount.

        A mount refuses commands on a directory that other mounts partly hide. So this picks the first directory along `path`
        that has no other mount below it, or else the deepest directory. `path` must come from `located`.
        """
        current = self.mountpoint
        mountpoints = [mount.path for mount in mounts()]
        for name in path.relative_to(current).parts:
            prefix = os.path.join(current, "")
            if (
                not any(mountpoint.startswith(prefix) for mountpoint in mountpoints)
                or os.path.islink(current / name)
                or not os.path.isdir(current / name)
            ):
                break
            current /= name
        return self._replace(mountpoint=current, root=self.root / current.relative_to(self.mountpoint))

    def in_volume(self, path: Path) -> bytes:
        """Convert an absolute path on this mount to a path relative to the volume's root."""
        relative = os.fsencode(self.root.relative_to("/") / path.relative_to(self.mountpoint))
        return b"/".join(part for part in (VolumeUrl.parse(self.source).subdir, b"" if relative == b"." else relative) if part)


def keelfs_mounts(near: Path | None = None) -> list[MountTableEntry]:
    """Return all KeelFS mounts visible to this process, in mount order.

    A mount that another program such as Apptainer has created has the bare type `fuse`, and no URL in the kernel's table.
    Finding the URL takes a request to the mount, and any FUSE mount may hang. So such a mount is included only if it contains
    the absolute path `near`.
    """
    entries = []
    for mount in mounts(type_prefix="fuse"):
        url = mount.source if mount.fstype == FS_TYPE else None
        # A sidecar's mount has the KeelFS type, but its source is not a URL either.
        lacks_url = mount.fstype == "fuse" or (url is not None and not url.startswith(SCHEME))
        if lacks_url and near is not None and near.is_relative_to(mount.path):
            with contextlib.suppress(OSError):
                url = os.fsdecode(os.getxattr(mount.path, attributes.URL))
        if url is not None:
            user = next((int(option.partition("=")[2]) for option in mount.options if option.startswith("user_id=")), 0)
            entries.append(MountTableEntry(Path(mount.path), url, Path(mount.root), user, mount.read_only, device=mount.device))
    return entries


def mount_of(path: Path) -> MountTableEntry | None:
    """Return the KeelFS mount that contains `path`, which need not exist. Its `source` has the cluster's current addresses."""
    absolute = Path(os.path.abspath(path))
    table = keelfs_mounts(absolute)
    containing = [entry for entry in table if absolute == entry.mountpoint or entry.mountpoint in absolute.parents]
    mount = max(reversed(containing), key=lambda entry: len(entry.mountpoint.parts), default=None)
    return mount and mount._replace(source=_current_source(mount, table))


def _current_source(mount: MountTableEntry, table: list[MountTableEntry]) -> str:
    """Return the mount's URL with the server addresses that the mount last saved to disk.

    The mount itself is not queried, because it may hang.
    """
    with contextlib.suppress(ClientError):  # an invalid URL, a damaged address file, or no runtime directory
        url = VolumeUrl.parse(mount.source)
        for entry in table:  # A bind mount has no record of its own, so try all mounts of the same device.
            if entry.device == mount.device and (servers := MountRecord(entry.mountpoint).servers(url)):
                current = replace(url, addresses=tuple(map(parse_address, servers)))
                return mount.source if current == url else str(current)
    return mount.source


def is_path(target: str) -> bool:
    """Return whether a target that is not a URL is a path rather than a host."""
    if "/" in target or target in (os.curdir, os.pardir) or os.path.lexists(target):
        return True
    # lstat fails on a revoked or dead mount, so check the mount table too.
    return any(mount.mountpoint.name == target and mount.mountpoint == Path(target).absolute() for mount in keelfs_mounts())


def names_volume(target: str) -> bool:
    """Return whether a target names a volume or a path in one, rather than only a server."""
    return bool(target.removeprefix(SCHEME).partition("/")[2]) if target.startswith(SCHEME) else is_path(target)


def path_if_on_mount(target: str) -> str:
    """In a working directory on a mount, read a name without a port as a path: it may be a removed file, not a host."""
    if not target or is_path(target) or re.search(r":[0-9]+(,|$)", target) or mount_of(Path(target)) is None:
        return target
    return os.path.join(os.curdir, target)


def below(target: str, relative: str | bytes) -> str:
    """Append a relative path to a URL or a path, so that the result is a target too."""
    return os.path.join(target, escaped_path(os.fsencode(relative)) if target.startswith(SCHEME) else os.fsdecode(relative))


def settings_for(target: str) -> Settings:
    """Return the settings for a target.

    If the settings have no credentials, and the target is on one of this user's mounts, add the credentials of that mount.
    Raises ClientError if a plain user has no credentials and the mount belongs to another user.
    """
    if target.startswith(SCHEME) or not is_path(target) or (mount := mount_of(located(target))) is None:
        return settings()
    if os.geteuid() not in (0, mount.user) and not has_credentials(mount, takes_token=True):
        reason = "the mount does not run this command for its users, and you have no certificate of your own"
        raise ClientError(f"{reason}; ask an administrator, or give --tls-cert and --tls-key", exit_code=ExitCode.DENIED)
    return settings_at(mount)


def settings_at(mount: MountTableEntry) -> Settings:
    """Return the settings, with the credentials of the mount if they have none and this user has mounted it."""
    site = settings()
    if (tls_files := site.tls_files(VolumeUrl.parse(mount.source).addresses)) is not None and tls_files.cert:
        return site
    try:
        files = MountRecord(mount.mountpoint).credentials()
    except ClientError:  # this user has no runtime directory, and so no mounts
        return site
    names = ("tls_ca",) if site.has_token() else ("tls_ca", "tls_cert", "tls_key", "token_file")
    paths: dict[str, Any] = {name: getattr(site, name) or files[name] for name in names if name in files}
    return replace(site, **paths)


def has_credentials(mount: MountTableEntry, *, takes_token: bool) -> bool:
    """Return whether this process can authenticate to a mount's servers directly.

    The result is always False in a user namespace, because the servers cannot interpret its IDs. Set `takes_token` if a token
    suffices, because the command needs only a session and not the admin port.
    """
    if not has_host_ids() or _is_forbidden(config_file() or ""):
        return False
    site = settings_at(mount)
    if takes_token and site.has_token():
        return not _is_forbidden(site.token_file or "")
    if (files := site.tls_files(VolumeUrl.parse(mount.source).addresses)) is not None:
        return files.key is not None and not _is_forbidden(files.key)
    with contextlib.suppress(ClientError):  # a user without a runtime directory has no mounts
        # If this user's own mount runs without credentials, the servers do not use TLS, and the command needs none either.
        return MountRecord(mount.mountpoint).pid() is not None
    return False


def _is_forbidden(path: str | Path) -> bool:
    """Whether this user is not allowed to read a file, such as the machine's key that /etc/keelfs/keelfs.toml names."""
    try:
        os.close(os.open(path, os.O_RDONLY | os.O_NONBLOCK))
    except OSError as error:  # other errors are reported when the file is used
        return isinstance(error, PermissionError)
    return False


def require_mount(path: str | Path, instead: str, target: object = "") -> MountTableEntry:
    """Return the KeelFS mount that contains `path`.

    If there is none, raise a ClientError that names `target` (by default the path), with `instead` as advice.
    """
    mount = mount_of(Path(path))
    if mount is None:
        raise ClientError(f"{target or path} is not on a KeelFS mount; {instead}", exit_code=ExitCode.USAGE)
    return mount


def located(text: str, *, enters_volumes: bool = True) -> Path:
    """Return the absolute path, resolving only the symbolic links that this process may follow.

    Raises ClientError if `..` comes after an unresolved link, because the path would not mean what it appears to. Apart from
    that check, the mount is not accessed if the caller is root or the mount's owner, or if `enters_volumes` is False.
    """
    if not text:  # an unset variable in a script must not mean the current directory
        raise ClientError("the path is empty; name a keel:// URL or a path on a mount", exit_code=ExitCode.USAGE)
    path = Path("/")
    names = list(reversed(Path(text).absolute().parts))
    links = 0
    table = {entry.mountpoint: entry for entry in keelfs_mounts(Path(os.path.abspath(text)))}
    while names:
        if (name := names.pop()) == os.pardir and path not in table and os.path.islink(path):
            raise ClientError(f"{path} {IS_LINK}", errno=errno.ELOOP)
        path = path.parent if name == os.pardir else path / name
        mount = next((table[ancestor] for ancestor in (path, *path.parents) if ancestor in table), None)
        if links < _LINKS_MAX and path not in table and (enters_volumes or mount is None) and _is_link_to_follow(path, mount):
            names += reversed(path.readlink().parts)
            path = path.parent
            links += 1
            destination = Path(os.path.normpath(Path(path, *reversed(names))))
            table |= {entry.mountpoint: entry for entry in keelfs_mounts(destination)}
    return path


def _is_link_to_follow(path: Path, mount: MountTableEntry | None) -> bool:
    if mount is None:
        return os.path.islink(path)
    if os.geteuid() in (0, mount.user) or not (os.path.islink(path) and os.path.isdir(path)):
        return False
    # Follow no links in a user namespace. `has_credentials` is always False there, but commands such as `quota set` still use a
    # certificate.
    return has_host_ids() and not any(has_credentials(mount, takes_token=takes_token) for takes_token in (False, True))


def located_name(text: str) -> Path:
    """Like `located`, but never resolve a symbolic link in the last component."""
    path = Path(text)
    return located(text) if path.name in ("", os.pardir) else located(str(path.parent)) / path.name


def lstat_on(mount: MountTableEntry, path: Path) -> os.stat_result:
    """Call lstat on a path from `located`. Raises OSError, or ClientError if an ancestor is a symbolic link."""
    with _opened_on(mount, path) as fd:
        return os.fstat(fd)


@contextlib.contextmanager
def _opened_on(mount: MountTableEntry, path: Path) -> Iterator[int]:
    """Open a path from `located` with O_PATH, without following symbolic links."""
    current = mount.mountpoint
    fd = os.open(current, os.O_PATH)
    try:
        for name in path.relative_to(current).parts:
            refuse_link(current, os.fstat(fd))
            current /= name
            parent_fd = fd
            fd = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=parent_fd)
            os.close(parent_fd)
        yield fd
    finally:
        os.close(fd)


def cross_junctions(mount: MountTableEntry, path: Path) -> MountTableEntry:
    """Return an entry for the attached volume that contains `path`, or `mount` if the path crosses no junction.

    The path must come from `located`, and need not exist. Raises ClientError.
    """
    is_bind_mount = mount.root != Path("/")
    if path == mount.mountpoint and not is_bind_mount:
        return mount
    current = mount.mountpoint
    # The caller will hit the same OSError, and report it.
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
        stack.callback(os.close, fd := os.open(current, os.O_PATH))
        if not is_bind_mount and not _attribute(fd, junctions.ANY):
            return mount
        for name in ("", *path.relative_to(current).parts):
            if name:
                current, fd = current / name, os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_DIRECTORY, dir_fd=fd)
                stack.callback(os.close, fd)
            if (name or is_bind_mount) and (volume := _attribute(fd, junctions.TARGET).decode()):
                mount = mount.attached(volume, current)
            elif not name and is_bind_mount and _attribute(fd, junctions.ROOT):
                raise ClientError(f"{current} is a bind mount of a directory below a junction; name a keel:// URL instead")
    return mount


def _attribute(fd: int, name: bytes) -> bytes:
    """The value of an extended attribute; empty if it is missing."""
    with ignoring(errno.ENODATA, errno.EOPNOTSUPP, of=OSError):
        return os.getxattr(f"/proc/self/fd/{fd}", name)
    return b""


def refuse_link(path: Path, status: os.stat_result) -> None:
    if stat.S_ISLNK(status.st_mode):
        raise ClientError(f"{path} {IS_LINK}", errno=errno.ELOOP)


def link_advice(target: str) -> str:
    """Return an explanation if the target is a symbolic link in a volume, which commands do not follow. Otherwise return ""."""
    return "" if target.startswith(SCHEME) or not os.path.islink(path := located(target)) else f"{path} {IS_LINK}"


def inode_at(text: str, instead: str, *, may_be_link: bool = False) -> tuple[VolumeUrl, int]:
    """Return the URL of the mount or attached volume that contains a path, and the path's inode number.

    Raises ClientError, with `instead` as advice if the path is not on a KeelFS mount.
    """
    try:
        path = located(text)
        mount = require_mount(path, instead, text)
        with _opened_on(mount, path) as fd:
            status = os.fstat(fd)
            ino = int(os.getxattr(f"/proc/self/fd/{fd}", junctions.INODE))
        inner = cross_junctions(mount, path)
    except OSError as error:
        raise ClientError(f"{text}: {error.strerror}", errno=error.errno or 0) from error
    if not may_be_link:
        refuse_link(path, status)
    return VolumeUrl.parse(inner.source), ino


def volume_path(target: str) -> tuple[VolumeUrl, bytes]:
    """Resolve a URL or a path on a mount to its volume's URL, and a path relative to the volume's root.

    The path need not exist. A symbolic link in its last component is not followed. Raises ClientError.
    """
    if target.startswith(SCHEME):
        url = VolumeUrl.parse(target)
        return url, url.subdir
    path = located(target)
    mount = require_mount(path, "name a keel:// URL or a path on one", target)
    if path != mount.mountpoint:
        with contextlib.suppress(OSError):  # only for a better message than the server's
            refuse_link(path.parent, lstat_on(mount, path.parent))
    mount = at_current_path(cross_junctions(mount, path))
    return VolumeUrl.parse(mount.source), mount.in_volume(path)


def at_current_path(mount: MountTableEntry) -> MountTableEntry:
    """Return an entry that says where the mounted directory is now. Another one may have its former path. Raises ClientError.

    A command without credentials needs no such entry, because the mount that runs it refuses a path that is out of date.
    """
    names = mount.top.split(b"/")
    if not mount.top or names[0] == b".trash" or b".snapshots" in names or not has_credentials(mount, takes_token=True):
        return mount
    try:
        top = os.getxattr(mount.mountpoint, attributes.PATH)
    except OSError as error:
        if error.errno != errno.ESTALE:  # such as a dead mount, which shows no directory and stands for its URL
            return mount
        reason = f"the directory that is mounted on {mount.mountpoint} has been removed, or moved out of reach"
        raise ClientError(f"{reason}; mount it again, or name a keel:// URL", errno=errno.ESTALE) from error
    if top == mount.top:
        return mount
    return mount._replace(source=str(replace(VolumeUrl.parse(mount.source), subdir=top)), root=Path("/"))


class InodeLocation(NamedTuple):
    """An inode of a volume: by its path below the volume's root, or, when `ino` is not 0, by its number."""

    volume: str
    path: bytes
    ino: int


def place_of(target: str) -> InodeLocation:
    """Resolve a keel:// URL with a volume, or a path on a mount, to an inode's location. Raises ClientError."""
    if target.startswith(SCHEME):
        url = VolumeUrl.parse(target)
        return InodeLocation(url.volume, url.subdir, 0)
    url, ino = inode_at(target, "name one, or a keel:// URL")
    return InodeLocation(url.volume, b"", ino)


def volume_of(target: str) -> VolumeUrl:
    """Return the URL of the volume that a keel:// URL or a path on a mount refers to. Raises ClientError."""
    if target.startswith(SCHEME):
        return VolumeUrl.parse(target)
    path = located(target)
    return VolumeUrl.parse(cross_junctions(require_mount(path, "name a keel:// URL", target), path).source)


def server_admin_addresses(server: str, override: str) -> tuple[str, ...]:
    """Return the admin addresses of `server`, unless `override` or the setting `admin` gives others.

    `server` is a keel:// URL with or without a volume, a path on a mount, host:port[,host:port...], or "" for the configured
    server.
    """
    override = override or settings().admin
    if override:
        return tuple(str(parse_address(part)) for part in override.split(","))
    return tuple(admin_address(address) for address in server_addresses(server))


def server_addresses(server: str) -> tuple[Address, ...]:
    """Return the client addresses of `server`, which is as in `server_admin_addresses`."""
    if server.startswith(SCHEME):
        return tuple(parse_address(part) for part in server[len(SCHEME) :].partition("/")[0].split(","))
    if is_path(server):
        return VolumeUrl.parse(require_mount(located(server), "name a keel:// URL or host:port", server).source).addresses
    return tuple(parse_address(part) for part in (server or settings().listen).split(","))


def model_folders(link: Path, target: Path) -> tuple[Path, ...]:
    """Return the `snapshots` and `blobs` directories of a Hugging Face repository, if `link` points from one into the other.

    Return () for any other link. A command on a tree follows a link from `snapshots` to `blobs` even out of the tree, provided
    that both directories have the same owner. Following other links could give a tenant access to another tenant's files. The
    repository's name is checked too, because two tenants may have the same user ID.
    """
    blobs = target.parent
    if blobs.name != "blobs" or not blobs.parent.name.startswith(("models--", "datasets--", "spaces--")):
        return ()
    return (snapshots, blobs) if link.is_relative_to(snapshots := blobs.with_name("snapshots")) else ()
