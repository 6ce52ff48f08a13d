"""Functions of the module `os` as calls of the Meta service, so that a local directory can be the model for those calls."""

from __future__ import annotations

import errno
import os
import stat
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

from jepsen.grpc_client import GrpcClient
from keelfs.protos import meta_service_pb2 as api
from keelfs.protos import text_names
from tests.kit import acl_text

AnyPath = Path | bytes

_TYPES: Final = {
    api.FILE_TYPE_REGULAR: stat.S_IFREG,
    api.FILE_TYPE_DIRECTORY: stat.S_IFDIR,
    api.FILE_TYPE_SYMLINK: stat.S_IFLNK,
    api.FILE_TYPE_FIFO: stat.S_IFIFO,
    api.FILE_TYPE_SOCKET: stat.S_IFSOCK,
    api.FILE_TYPE_CHARACTER_DEVICE: stat.S_IFCHR,
}
_ACLS: Final = (acl_text.ACCESS, acl_text.DEFAULT)
#: ACL tags, by the entry's letter and whether it has an ID.
_TAGS: Final = {
    ("u", False): api.AclEntry.OWNER,
    ("u", True): api.AclEntry.USER,
    ("g", False): api.AclEntry.OWNING_GROUP,
    ("g", True): api.AclEntry.GROUP,
    ("m", False): api.AclEntry.MASK,
    ("o", False): api.AclEntry.OTHER,
}
_LETTERS: Final = {tag: letter for (letter, _), tag in _TAGS.items()}


class GrpcOs:
    """An `os` lookalike for paths below `top`, which stands for the directory `inode` or, by default, the volume's root.

    It never touches a mount, follows no symbolic links, and applies no umask to an explicit mode.
    """

    in_batches = False  # send each request in a batch, between one that fails and one that may succeed

    def __init__(self, client: GrpcClient, top: Path, caller: api.Caller | None = None, inode: int = 0) -> None:
        self._client, self._top, self._caller, self._inode = client, os.fsencode(top), caller, inode

    def _location(self, path: AnyPath, prefix: str = "") -> dict[str, Any]:
        return {f"{prefix}inode": self._inode, **text_names.fields(f"{prefix}path", os.fsencode(path).removeprefix(self._top))}

    def _call(self, method: str, path: AnyPath, **fields: Any) -> Any:
        fields |= {"caller": self._caller, **self._location(path)}
        if not self.in_batches:
            return self._client.call(method, **fields)
        _, outcome, _ = self._client.batch([("Lookup", {}), (method, fields), ("GetAttr", {"path": "/"})])
        if isinstance(outcome, OSError):
            raise outcome
        return outcome

    def lstat(self, path: AnyPath) -> SimpleNamespace:
        file = self._call("GetAttr", path).attributes
        return SimpleNamespace(
            st_mode=_TYPES[file.type] | int(file.mode, 8),
            st_nlink=file.link_count,
            st_uid=file.uid,
            st_gid=file.gid,
            st_size=file.size,
            st_rdev=file.device,
        )

    def listdir(self, path: AnyPath) -> list[bytes]:
        """List a directory in tiny pages."""
        names, token = [], ""
        while True:
            page = self._call("ReadDir", path, page_size=2, page_token=token)
            names += [text_names.read(entry, "name") for entry in page.entries]
            if not (token := page.next_page_token):
                return names

    def readlink(self, path: AnyPath) -> bytes:
        return text_names.read(self._call("ReadLink", path), "target")

    def mknod(self, path: AnyPath, mode: int) -> None:
        self._call("Create", path, mode=f"{mode:o}")

    def mkdir(self, path: AnyPath, mode: int | None = None) -> None:
        self._call("MkDir", path, mode="" if mode is None else f"{mode:o}")

    def symlink(self, target: str, path: AnyPath) -> None:
        self._call("Symlink", path, target=target)

    def link(self, old: AnyPath, new: AnyPath) -> None:
        self._call("Link", old, **self._location(new, "new_"))

    def rename(self, old: AnyPath, new: AnyPath, flags: int = 0) -> None:
        """Rename with the flags of renameat2(2)."""
        self._call("Rename", old, no_replace=bool(flags & 1), exchange=bool(flags & 2), **self._location(new, "new_"))

    def unlink(self, path: AnyPath) -> None:
        self._call("Unlink", path)

    def rmdir(self, path: AnyPath) -> None:
        self._call("RmDir", path)

    def chmod(self, path: AnyPath, mode: int) -> None:
        self._call("SetAttr", path, mode=f"{mode:o}")

    def lchown(self, path: AnyPath, uid: int, gid: int) -> None:
        self._call("SetAttr", path, uid=None if uid < 0 else uid, gid=None if gid < 0 else gid)

    def utime(self, path: AnyPath, time_ns: int) -> None:
        """Set both times to one value."""
        time = {"seconds": time_ns // 10**9, "nanos": time_ns % 10**9}
        self._call("SetAttr", path, access_time=time, modify_time=time)

    def listxattr(self, path: AnyPath) -> list[str]:
        return [entry.name for entry in self._call("ListXattr", path).names]

    def getxattr(self, path: AnyPath, name: str) -> bytes:
        """Read an attribute, or an ACL with GetAcl."""
        if name not in _ACLS:
            return self._call("GetXattr", path, name=name).value
        entries = self._call("GetAcl", path, default_acl=name == acl_text.DEFAULT).entries
        if len(entries) == (3 if name == acl_text.ACCESS else 0):
            raise OSError(errno.ENODATA, "the file has no such ACL")
        texts = [f"{_LETTERS[entry.tag]}:{entry.id if entry.HasField('id') else ''}:{entry.permissions}" for entry in entries]
        return acl_text.to_bytes(",".join(texts))

    def setxattr(self, path: AnyPath, name: str, value: bytes, flags: int = 0) -> None:
        conditions = {"create_only": flags == os.XATTR_CREATE, "replace_only": flags == os.XATTR_REPLACE}
        self._call("SetXattr", path, name=name, value=value, **conditions)

    def removexattr(self, path: AnyPath, name: str) -> None:
        self._call("RemoveXattr", path, name=name)

    def setfacl(self, path: AnyPath, name: str, text: str) -> None:
        """Set the ACL of the attribute `name`, in the notation of tests/kit/acl_text.py."""
        entries = [
            api.AclEntry(tag=_TAGS[letter, bool(qualifier)], id=int(qualifier) if qualifier else None, permissions=permissions)
            for letter, qualifier, permissions in (entry.split(":") for entry in text.split(","))
        ]
        self._call("SetAcl", path, default_acl=name == acl_text.DEFAULT, entries=entries)
