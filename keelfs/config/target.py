"""Resolves the target of a command: a volume given by URL, or the volume behind a path on a KeelFS mount.

The kernel shows a mount's source in /proc/self/mountinfo. KeelFS mounts have their URL as source, so a path leads to its volume
without any registry.

No symbolic link that is stored in a volume is followed: a tenant could lead an administrator's command to another tenant's
files. The servers follow none either. So a link that is swapped in after a check here makes the command fail.
Only a plain user without credentials follows links to directories, like any other program: the mount gives them no more rights.
"""

from __future__ import annotations

import contextlib
import errno
import os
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
from keelfs.client.volume_url import SCHEME, Address, VolumeUrl, parse_address
from keelfs.config.mounted import MountRecord
from keelfs.config.settings import Settings, config_file, settings
from keelfs.core.inode import junctions

IS_LINK = "is a symbolic link, and commands follow none in a volume; if you trust it, name its target, which `realpath` prints"
_LINKS_MAX = 40


def admin_address(server: Address) -> str:
    """Where the Admin service of a server is unless said otherwise: the next port."""
    return str(Address(server.host, server.port + 1))


class MountTableEntry(NamedTuple):
    mountpoint: Path
    source: str
    root: Path = Path("/")  # what is seen there of the mounted directory: a bind mount may show a part of it
    user: int = 0  # who has mounted it
    read_only: bool = False
    junction: Path = Path("/")  # for an attached volume: where its root is, from the root of the FUSE mount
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
        """An attached volume, as if it were mounted at its junction."""
        url = replace(VolumeUrl.parse(self.source), volume=volume, subdir=b"")
        place = self.place / junction.relative_to(self.mountpoint)
        return self._replace(mountpoint=junction, source=str(url), root=Path("/"), junction=place)

    def narrowed(self, path: Path) -> MountTableEntry:
        """The first directory on the way to a located path that has no mount below it, or else the last, as if it were a bind
        mount. A mount refuses commands at a directory of which other mounts hide a part."""
        at, others = self.mountpoint, [one.path for one in mounts()]
        for name in path.relative_to(at).parts:
            inside = os.path.join(at, "")
            if not any(one.startswith(inside) for one in others) or os.path.islink(at / name) or not os.path.isdir(at / name):
                break
            at /= name
        return self._replace(mountpoint=at, root=self.root / at.relative_to(self.mountpoint))

    def in_volume(self, path: Path) -> bytes:
        """An absolute path on this mount as a path below the volume's root."""
        below = os.fsencode(self.root.relative_to("/") / path.relative_to(self.mountpoint))
        return b"/".join(part for part in (VolumeUrl.parse(self.source).subdir, b"" if below == b"." else below) if part)


def keelfs_mounts(near: Path | None = None) -> list[MountTableEntry]:
    """Every KeelFS mount that this process sees, later ones last.

    A mount that another program has made, as Apptainer does, has the bare type `fuse` and no URL in the kernel's table. It is
    found only if it holds the absolute path `near`, because it must be asked for its URL, and any FUSE mount may hang."""
    found = []
    for one in mounts(type_prefix="fuse"):
        url = one.source if one.fstype == FS_TYPE else None
        lacks_url = one.fstype == "fuse" or (url is not None and not url.startswith(SCHEME))  # a sidecar's has none either
        if lacks_url and near is not None and near.is_relative_to(one.path):
            with contextlib.suppress(OSError):
                url = os.fsdecode(os.getxattr(one.path, attributes.URL))
        if url is not None:
            user = next((int(option.partition("=")[2]) for option in one.options if option.startswith("user_id=")), 0)
            found.append(MountTableEntry(Path(one.path), url, Path(one.root), user, one.read_only, device=one.device))
    return found


def mount_of(path: Path) -> MountTableEntry | None:
    """The KeelFS mount that holds `path`, which need not exist itself. Its source names the nodes that the mount knows now."""
    absolute = Path(os.path.abspath(path))
    table = keelfs_mounts(absolute)
    holding = [m for m in table if absolute == m.mountpoint or m.mountpoint in absolute.parents]
    mount = max(reversed(holding), key=lambda m: len(m.mountpoint.parts), default=None)
    return mount and mount._replace(source=_current_source(mount, table))


def _current_source(mount: MountTableEntry, table: list[MountTableEntry]) -> str:
    """The mount's URL with the addresses from its note. This does not ask the mount, which may hang."""
    with contextlib.suppress(ClientError):  # the source is no URL, the note is damaged, or this user has no runtime directory
        url = VolumeUrl.parse(mount.source)
        for entry in table:  # only the original of a bind mount has a record
            if entry.device == mount.device and (servers := MountRecord(entry.mountpoint).servers(url)):
                current = replace(url, addresses=tuple(map(parse_address, servers)))
                return mount.source if current == url else str(current)
    return mount.source


def is_path(target: str) -> bool:
    """Whether a target that is not a URL names a file rather than a host. lstat fails on a revoked or dead mount."""
    if "/" in target or target in (os.curdir, os.pardir) or os.path.lexists(target):
        return True
    return any(one.mountpoint.name == target and one.mountpoint == Path(target).absolute() for one in keelfs_mounts())


def names_volume(target: str) -> bool:
    """Whether a target names a volume or a place in one, and not only a server."""
    return bool(target.removeprefix(SCHEME).partition("/")[2]) if target.startswith(SCHEME) else is_path(target)


def settings_for(target: str) -> Settings:
    """The site's settings. If they name no credentials, and the target is on a mount of this user, with those of the mount.
    Raises ClientError if a plain user has no credentials, and the mount is another user's."""
    if target.startswith(SCHEME) or not is_path(target) or (mount := mount_of(located(target))) is None:
        return settings()
    if os.geteuid() not in (0, mount.user) and not has_credentials(mount, takes_token=True):
        why = "the mount does not run this command for its users, and you have no certificate of your own"
        raise ClientError(f"{why}; ask an administrator, or give --tls-cert and --tls-key", exit_code=ExitCode.DENIED)
    return _settings_at(mount)


def _settings_at(mount: MountTableEntry) -> Settings:
    site = settings()
    if (own := site.tls_files(VolumeUrl.parse(mount.source).addresses)) is not None and own.cert:
        return site
    try:
        files = MountRecord(mount.mountpoint).credentials()
    except ClientError:  # this user has no runtime directory, and so no mounts
        return site
    names = ("tls_ca",) if site.has_token() else ("tls_ca", "tls_cert", "tls_key", "token_file")
    paths: dict[str, Any] = {name: getattr(site, name) or files.get(name, "") for name in names}
    return replace(site, **paths)


def has_credentials(mount: MountTableEntry, *, takes_token: bool) -> bool:
    """Whether this process can ask a mount's servers by itself. In a user namespace it cannot: its IDs mean nothing to them.
    `takes_token`: a token is enough for this command, because it needs only a session, and not the admin port."""
    if not has_host_ids() or _is_forbidden(config_file() or ""):
        return False
    site = _settings_at(mount)
    if takes_token and site.has_token():
        return not _is_forbidden(site.token_file)
    if (files := site.tls_files(VolumeUrl.parse(mount.source).addresses)) is not None:
        return files.key is not None and not _is_forbidden(files.key)
    with contextlib.suppress(ClientError):  # a user without a runtime directory has no mounts
        return MountRecord(mount.mountpoint).pid() is not None  # its own mount needs none, so the servers run without TLS
    return False


def _is_forbidden(path: str | Path) -> bool:
    """Whether this user may not read a file, such as the machine's key that /etc/keelfs/keelfs.toml names."""
    try:
        os.close(os.open(path, os.O_RDONLY | os.O_NONBLOCK))
    except OSError as error:  # whoever uses the file reports other errors
        return isinstance(error, PermissionError)
    return False


def require_mount(path: str | Path, instead: str, target: object = "") -> MountTableEntry:
    """The KeelFS mount that holds `path`. Raises ClientError, which names `target` (or the path) and says what to give
    `instead`."""
    mount = mount_of(Path(path))
    if mount is None:
        raise ClientError(f"{target or path} is not on a KeelFS mount; {instead}", exit_code=ExitCode.USAGE)
    return mount


def located(text: str, *, enters_volumes: bool = True) -> Path:
    """The absolute path, without the symbolic links that this process may follow. Raises ClientError for `..` after another
    link: the path then leads elsewhere than it seems. For root, for a mount's owner, and without `enters_volumes`, only that
    check accesses the mount."""
    if not text:  # an unset variable in a script must not mean the current directory
        raise ClientError("the path is empty; name a keel:// URL or a path on a mount", exit_code=ExitCode.USAGE)
    path, names, links = Path("/"), list(reversed(Path(text).absolute().parts)), 0
    table = {one.mountpoint: one for one in keelfs_mounts(Path(os.path.abspath(text)))}
    while names:
        if (name := names.pop()) == os.pardir and path not in table and os.path.islink(path):
            raise ClientError(f"{path} {IS_LINK}", errno=errno.ELOOP)
        path = path.parent if name == os.pardir else path / name
        mount = next((table[one] for one in (path, *path.parents) if one in table), None)
        if links < _LINKS_MAX and path not in table and (enters_volumes or mount is None) and _is_link_to_follow(path, mount):
            path, names, links = path.parent, [*names, *reversed(path.readlink().parts)], links + 1
            table |= {one.mountpoint: one for one in keelfs_mounts(Path(os.path.normpath(Path(path, *reversed(names)))))}
    return path


def _is_link_to_follow(path: Path, mount: MountTableEntry | None) -> bool:
    if mount is None:
        return os.path.islink(path)
    if os.geteuid() in (0, mount.user) or not (os.path.islink(path) and os.path.isdir(path)):
        return False
    # In a user namespace, `has_credentials` is always false, but commands such as `quota set` still use a certificate.
    return has_host_ids() and not any(has_credentials(mount, takes_token=one) for one in (False, True))


def located_name(text: str) -> Path:
    """Like `located`, but the last name stays, even if it is a symbolic link."""
    path = Path(text)
    return located(text) if path.name in ("", os.pardir) else located(str(path.parent)) / path.name


def lstat_on(mount: MountTableEntry, path: Path) -> os.stat_result:
    """Call lstat on a located path. Raises OSError, and ClientError for a symbolic link on the way."""
    with _opened_on(mount, path) as fd:
        return os.fstat(fd)


@contextlib.contextmanager
def _opened_on(mount: MountTableEntry, path: Path) -> Iterator[int]:
    """Open a located path with O_PATH, without following symbolic links."""
    at, fd = mount.mountpoint, os.open(mount.mountpoint, os.O_PATH)
    try:
        for name in path.relative_to(at).parts:
            refuse_link(at, os.fstat(fd))
            at, above, fd = at / name, fd, os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=fd)
            os.close(above)
        yield fd
    finally:
        os.close(fd)


def entered(mount: MountTableEntry, path: Path) -> MountTableEntry:
    """The attached volume that a located path is in, as if it were mounted at its junction; otherwise `mount`. The path need
    not exist. Raises ClientError."""
    is_bound = mount.root != Path("/")
    if path == mount.mountpoint and not is_bound:
        return mount
    at = mount.mountpoint
    with contextlib.suppress(OSError), contextlib.ExitStack() as opened:  # the caller meets the error, and reports it
        opened.callback(os.close, fd := os.open(at, os.O_PATH))
        if not is_bound and not _attribute(fd, junctions.ANY):
            return mount
        for name in ("", *path.relative_to(at).parts):
            if name:
                at, fd = at / name, os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_DIRECTORY, dir_fd=fd)
                opened.callback(os.close, fd)
            if (name or is_bound) and (volume := _attribute(fd, junctions.TARGET).decode()):
                mount = mount.attached(volume, at)
            elif not name and is_bound and _attribute(fd, junctions.ROOT):
                raise ClientError(f"{at} is a bind mount of a directory below a junction; name a keel:// URL instead")
    return mount


def _attribute(fd: int, name: bytes) -> bytes:
    """The value of an extended attribute; empty if it is missing."""
    with ignoring(errno.ENODATA, errno.EOPNOTSUPP, of=OSError):
        return os.getxattr(f"/proc/self/fd/{fd}", name)
    return b""


def refuse_link(path: Path, found: os.stat_result) -> None:
    if stat.S_ISLNK(found.st_mode):
        raise ClientError(f"{path} {IS_LINK}", errno=errno.ELOOP)


def link_advice(target: str) -> str:
    """Explain why a command has found nothing at its target, if that is a symbolic link in a volume; otherwise ''."""
    return "" if target.startswith(SCHEME) or not os.path.islink(path := located(target)) else f"{path} {IS_LINK}"


def inode_at(text: str, instead: str, *, may_be_link: bool = False) -> tuple[VolumeUrl, int]:
    """The URL of the mount, or of the attached volume, that a path is on, and the path's inode.
    `instead`: see `require_mount`. Raises ClientError."""
    try:
        path = located(text)
        mount = require_mount(path, instead, text)
        with _opened_on(mount, path) as fd:
            found, ino = os.fstat(fd), int(os.getxattr(f"/proc/self/fd/{fd}", junctions.INODE))
        inner = entered(mount, path)
    except OSError as error:
        raise ClientError(f"{text}: {error.strerror}", errno=error.errno or 0) from error
    if not may_be_link:
        refuse_link(path, found)
    return VolumeUrl.parse(inner.source), ino


def volume_path(target: str) -> tuple[VolumeUrl, bytes]:
    """The volume, and a path below its root, that a URL or a path on a mount means; nothing need be there. The last name may
    be a symbolic link in the volume, and means the link. Raises ClientError."""
    if target.startswith(SCHEME):
        url = VolumeUrl.parse(target)
        return url, url.subdir
    path = located(target)
    mount = require_mount(path, "name a keel:// URL or a path on one", target)
    if path != mount.mountpoint:
        with contextlib.suppress(OSError):  # only for a better message than the server's
            refuse_link(path.parent, lstat_on(mount, path.parent))
    mount = entered(mount, path)
    return VolumeUrl.parse(mount.source), mount.in_volume(path)


class InodeLocation(NamedTuple):
    """An inode of a volume: by its path below the volume's root, or, when `ino` is not 0, by its number."""

    volume: str
    path: bytes
    ino: int


def place_of(target: str) -> InodeLocation:
    """What a keel:// URL with a volume, or a path on a mount, names. Raises ClientError."""
    if target.startswith(SCHEME):
        url = VolumeUrl.parse(target)
        return InodeLocation(url.volume, url.subdir, 0)
    url, ino = inode_at(target, "name one, or a keel:// URL")
    return InodeLocation(url.volume, b"", ino)


def volume_of(target: str) -> VolumeUrl:
    """The volume that a keel:// URL names, or that a path on a mount is of. Raises ClientError."""
    if target.startswith(SCHEME):
        return VolumeUrl.parse(target)
    path = located(target)
    return VolumeUrl.parse(entered(require_mount(path, "name a keel:// URL", target), path).source)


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
        return VolumeUrl.parse(require_mount(located(server), "name a keel:// URL or host:port", server).source).addresses
    return tuple(parse_address(part) for part in (server or settings().listen).split(","))


def model_folders(link: Path, target: Path) -> tuple[Path, ...]:
    """The folders `snapshots` and `blobs`, if a link leads from one to the other in a repository of the Hugging Face cache.

    A command for a tree follows such a link out of the tree if both folders have one owner. Any other link could be a
    tenant's way to the files of another. The repository's name counts too, because two tenants may have the same user ID."""
    blobs = target.parent
    if blobs.name != "blobs" or not blobs.parent.name.startswith(("models--", "datasets--", "spaces--")):
        return ()
    return (snapshots, blobs) if link.is_relative_to(snapshots := blobs.with_name("snapshots")) else ()
