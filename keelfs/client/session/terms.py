"""The terms of a mount's grant, which the server sends at each attach.

The server enforces the terms (metaserver/access/guard.py). A mount follows them too, for two reasons. First, programs get their
errors early, without causing a refusal at the server. Second, under a lease, the mount must give each change the same result
that the server will give it later.
"""

from __future__ import annotations

import errno
import json
import os
from dataclasses import dataclass, field
from typing import Final

from keelfs.base.errors import ClientError, Refusal
from keelfs.base.user_namespace import own_groups, own_user
from keelfs.client.operations import (
    FATTR_CTIME,
    FATTR_KILL_SUIDGID,
    FATTR_MTIME,
    FATTR_MTIME_NOW,
    FATTR_SIZE,
)
from keelfs.protos import meta_pb2 as pb

_TRUNCATIONS: Final = (FATTR_SIZE, FATTR_SIZE | FATTR_MTIME | FATTR_MTIME_NOW)


def own_cred() -> pb.Cred:
    """Return the credentials of this process's user, for the service's permission checks."""
    uid, gid = own_user()
    return pb.Cred(uid=uid, gid=gid, groups=own_groups())


@dataclass(frozen=True, slots=True)
class Terms:
    """What a grant allows. The defaults allow everything."""

    read_only: bool = False
    append_only: bool = False
    users: tuple[int, ...] = ()  # empty means any user
    groups: tuple[int, ...] = ()
    squash: bool = False  # every caller acts as the single user in `users`
    confined: bool = False  # the grant is limited to a directory
    expires_s: int = 0  # since the epoch; 0: never
    scope: str = field(default="", compare=False)  # who may do what, as text; empty if the grant allows everything
    path: bytes = field(default=b"", compare=False)  # the grant's directory, relative to the volume's root

    @classmethod
    def parse(cls, grant_json: str) -> Terms:
        """Parse a grant's terms from JSON. Raises ClientError."""
        try:
            grant = json.loads(grant_json or "{}")
            users, groups = (tuple(map(int, grant.get(name, ()))) for name in ("users", "groups"))
            mode = grant.get("mode")
            squash = bool(grant.get("squash") and users and groups)
            expires_s = int(grant.get("expires_s", 0))
            path = grant.get("path", "").encode("utf-8", "surrogateescape")
        except (ValueError, TypeError, OverflowError, AttributeError) as error:
            raise ClientError("the server has sent a grant that this client cannot read; use the same release") from error
        limits = [grant.get(name) for name in ("path", "mode", "users", "groups")]
        scope = json.dumps([grant.get("name"), *limits]) if any(limits) else ""
        return cls(mode == "read-only", mode == "append-only", users, groups, squash, "path" in grant, expires_s, scope, path)

    @property
    def read_write(self) -> bool:
        return not (self.read_only or self.append_only)

    @property
    def restricts(self) -> bool:
        """Whether the server may refuse a change that the kernel allows."""
        return not self.read_write or bool(self.users)

    def wrong_mode(self) -> Refusal:
        """Return the error for a change that the grant's mode does not allow."""
        if self.read_only:
            return Refusal(errno.EROFS, "the grant is read-only")
        return Refusal(errno.EPERM, "the grant is append-only")

    def allows_open(self, flags: int, size: int) -> bool:
        """Whether a file of this size may be opened with these flags."""
        if self.read_write or flags & (os.O_ACCMODE | os.O_TRUNC) == os.O_RDONLY:
            return True
        return self.append_only and (not size or flags & (os.O_APPEND | os.O_TRUNC) == os.O_APPEND)

    def map_user(self, request: pb.Request, *, change: bool) -> None:
        """Apply `squash`: replace the request's caller with the grant's user and groups, as the server does for changes."""
        kind = request.WhichOneof("op") or ""
        message, uid = getattr(request, kind), self.users[0]
        if uid and hasattr(message, "kill_priv"):
            message.kill_priv = True
        cred = getattr(message, "cred", None)
        if cred is None or (not change and (cred.skip_checks or not message.HasField("cred"))):
            return  # a read that the kernel has checked, or that the client makes for itself
        cred.uid, cred.gid, cred.groups[:] = uid, self.groups[0], self.groups
        if kind == "setattr" and uid:
            message.valid &= ~FATTR_CTIME
        if kind == "setattr" and message.valid & ~FATTR_KILL_SUIDGID in _TRUNCATIONS and cred.skip_checks:
            message.valid |= FATTR_KILL_SUIDGID if uid else 0
        else:
            cred.skip_checks = False
