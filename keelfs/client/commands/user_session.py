"""A session that a mount has opened for a command of one of its users. The command may be any program, so it is not trusted.

The servers confine the session to the user and to one directory, as they confine a tenant. This module adds the two rules that
they do not apply to tenants (invariant A7):
 - Only the requests that commands need are relayed, and always with the user's own IDs.
 - The number of an inode or a snapshot is accepted only if the user could know a path to it. This matters because a directory
   of mode 711 protects its files only by keeping their names secret.
"""

from __future__ import annotations

import asyncio
import errno
import json
import os
from collections.abc import Iterable
from dataclasses import replace
from typing import Any, Final

from keelfs.base.bounded import Recent
from keelfs.base.errors import ClientError, FsError, ignoring
from keelfs.base.exit_codes import ExitCode
from keelfs.client.attr import Attr
from keelfs.client.operations import FATTR_GID, FATTR_MODE, FATTR_MTIME, FATTR_UID
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.volume_url import SUBDIR_MAX
from keelfs.core.access import grant as grants
from keelfs.core.access.grant import Grant, Mode, Role
from keelfs.core.inode import protection
from keelfs.core.model import DEPTH_MAX
from keelfs.core.operations import CHANGES, REQUESTS
from keelfs.protos import command_pb2
from keelfs.protos import meta_pb2 as pb

#: The requests that are relayed, each with its permitted fields.
_FIELDS: Final = {
    "admin_call": "method request",
    "getattr": "ino",
    "lookup": "parent name",
    "readdir": "ino after limit attrs",
    "listxattr": "ino",
    "getxattr": "ino name",
    "list_removed": "after",
    "list_snapshots": "ino after displaced name recursive",
    "measure_snapshot": "ino number displaced recursive after",
    "get_schedule": "ino",
    "list_changed": "ino after until",
    "compare_entries": "parent parent2 names after",
    "clone_progress": "",
    "clone": "ino parent name",
    "mkdir": "parent name mode",
    "link": "ino parent name",
    "unlink": "parent name",
    "rmdir": "parent name",
    "rename": "parent name parent2 name2 flags",
    "setattr": "ino valid mode uid gid mtime_s mtime_ns",
    "setxattr": "ino name value",
    "removexattr": "ino name",
    "create_snapshot": "ino name path period",
    "delete_snapshot": "number",
}
#: The prefixes of the extended attributes that commands may use. All others need capabilities that root lacks in a container.
_XATTRS: Final = (b"user.", b"system.", protection.ATTRIBUTE)
_SETTABLE: Final = FATTR_MODE | FATTR_UID | FATTR_GID | FATTR_MTIME
_BITMAPS_MAX: Final = 16_384
_BITMAP_BITS: Final = 512


class _RecentNumbers:
    """A bounded set, as bitmaps. A tree's inode numbers are mostly close together, so millions of them fit."""

    def __init__(self) -> None:
        self._bitmaps: Recent[int, int] = Recent(_BITMAPS_MAX)

    def __contains__(self, number: int) -> bool:
        index, bit = divmod(number, _BITMAP_BITS)
        return bool((self._bitmaps.get(index) or 0) >> bit & 1)

    def update(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            index, bit = divmod(number, _BITMAP_BITS)
            self._bitmaps.put(index, (self._bitmaps.get(index) or 0) | 1 << bit)


class UserSession:
    """Relays one command's requests. Create it with `open`, and `close` it."""

    def __init__(self, meta: MetaClient, user: pb.Cred) -> None:
        self._meta = meta
        self._user = user
        self._known_inodes = _RecentNumbers()  # inodes to which the user knows a path
        self._snapshots = _RecentNumbers()  # snapshots that the user has listed
        self._last_change = pb.Request()

    @classmethod
    async def open(
        cls, mount: MetaClient, user: pb.Cred, top: int, mode: Mode, request: command_pb2.OpenSession
    ) -> UserSession:
        """Open a session below the directory `top`, which the kernel has let the user reach. Raises ClientError."""
        if mount.attachment.snapshot:
            raise ClientError(
                "this is a mount of a snapshot; name a path on a mount of the live files", exit_code=ExitCode.USAGE
            )
        if max(len(request.top), len(request.path)) > SUBDIR_MAX or b".." in request.path.split(b"/"):
            raise ClientError("the path is too long, or contains `..`; name another one", exit_code=ExitCode.USAGE)
        limit = Grant("user", Role.MOUNT, mount.url.volume, request.top, mode, snapshots=True)
        if user.uid and not mount.terms.squash:
            limit = replace(limit, users=(user.uid,), groups=(user.gid, *user.groups), squash=True)
        delegation = pb.Delegation(mounted=mount.url.subdir, limit_json=grants.encode(limit), top=top)
        return cls(await mount.connect_for_user(user.uid, request.path, delegation), user)

    async def close(self) -> None:
        await self._meta.close()

    @property
    def why_postponed(self) -> str:
        return self._meta.session.why_postponed

    def open_reply(self) -> command_pb2.CommandReply:
        """Build the reply to OpenSession. It has the user's IDs in the volume, which may differ from those in a container."""
        terms, user = self._meta.terms, self._user
        users, groups = (terms.users, terms.groups) if terms.squash else ((user.uid,), (user.gid, *user.groups))
        user_terms = {"users": users, "groups": groups, "squash": True}
        return command_pb2.CommandReply(root=self._meta.root, terms_json=json.dumps(user_terms))

    async def relay(self, untrusted: pb.Request, turns: asyncio.Lock) -> pb.Response:
        """Check and forward a request, and return the servers' answer. All sessions share the lock `turns`. Raises FsError."""
        kind, request = self._sanitize(untrusted)
        for use in REQUESTS[kind].uses:
            await self._require_known(getattr(getattr(request, kind), use.field))
        if kind == "delete_snapshot" and request.delete_snapshot.number not in self._snapshots:
            raise FsError(errno.ENOENT, "there is no such snapshot")
        if kind in CHANGES:
            self._last_change = request
        response = await (self._meta.change(request) if kind in CHANGES else self._meta.read(request))
        if kind == "listxattr":
            response.data = b"".join(name + b"\0" for name in response.data.split(b"\0") if name.startswith(_XATTRS))
        if response.entries or response.removed_entries or response.snapshots:
            # Let only one listing proceed per iteration of the event loop. Otherwise the requests of other programs could wait
            # behind the listings of many commands.
            async with turns:
                await asyncio.sleep(0)
        self._learn(response)
        return response

    def _sanitize(self, untrusted: pb.Request) -> tuple[str, pb.Request]:
        """Return the kind of a request, and a copy that has only the permitted fields. Raises FsError."""
        if (kind := untrusted.WhichOneof("op") or "") not in _FIELDS or untrusted.setattr.valid & ~_SETTABLE:
            raise FsError(errno.EPERM, "a mount does not do this for its users; ask an administrator")
        fields: dict[str, Any] = {name: getattr(getattr(untrusted, kind), name) for name in _FIELDS[kind].split()}
        if kind.endswith("xattr") and "name" in fields and not fields["name"].startswith(_XATTRS):
            raise FsError(errno.EPERM, "commands reach only the extended attributes `user.*` and the ACLs")
        if hasattr(getattr(untrusted, kind), "cred"):
            fields["cred"] = self._user
        if kind == "clone_progress":
            fields["seq"] = self._last_change.seq
        operation: dict[str, Any] = {kind: fields}
        return kind, pb.Request(**operation)

    def _learn(self, response: pb.Response) -> None:
        """Record the inodes and snapshots that an answer has revealed to the user.

        Most entries of a listing need no record, because `_require_known` accepts them through their parent directory.
        """
        inodes = [Attr(response.attr).ino] if response.attr else []
        # Hard-linked files have no single parent, so they need their own records.
        inodes += [entry.ino for entry in response.entries if entry.attr and not Attr(entry.attr).fields.parent]
        inodes += [snapshot.root for snapshot in response.snapshots]
        inodes += [Attr(entry.attr).fields.parent for entry in response.removed_entries]
        self._known_inodes.update(inodes)
        self._snapshots.update(snapshot.number for snapshot in response.snapshots)

    async def _require_known(self, target_ino: int) -> None:
        """Raise ENOENT unless the user could find the inode by listing directories, starting from a known one."""
        ino, visited = target_ino, list[int]()
        with ignoring(errno.ENOENT, errno.EACCES):
            while ino and len(visited) <= DEPTH_MAX:
                if ino == self._meta.root or ino in self._known_inodes:
                    self._known_inodes.update(visited)
                    return
                visited.append(ino)
                ino = Attr((await self._meta.read(pb.Request(getattr=pb.GetAttr(ino=ino)))).attr).fields.parent
                await self._meta.read(pb.Request(access=pb.Access(ino=ino, mask=os.R_OK | os.X_OK, cred=self._user)))
        raise FsError(errno.ENOENT, f"inode {target_ino} is gone, or in a directory that you may not list")
