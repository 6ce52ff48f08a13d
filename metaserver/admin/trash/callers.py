"""Turns the caller of a call about the trash into the user whose rights apply."""

from __future__ import annotations

import errno
from collections.abc import Sequence

from keelfs.core import reads
from keelfs.core.access.grant import Mode
from keelfs.core.errors import FsError
from keelfs.core.model import Inode, Volume
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.access.guard import apply_grant
from keelfs.metaserver.access.trash_rights import TrashRights
from keelfs.metaserver.admin.call import Call
from keelfs.protocol import wire
from keelfs.protos import admin_pb2, meta_pb2


def rights_of(txn: ReadTxn, volume: Volume, call: Call, user: admin_pb2.TrashUser, paths: Sequence[bytes]) -> TrashRights:
    """Return the caller's rights, after checking that its grant covers the paths. Raises Denied and FsError."""
    if any(len(path) > wire.PATH_BYTES_MAX for path in paths):
        raise FsError(errno.ENAMETOOLONG, f"a path is longer than {wire.PATH_BYTES_MAX} bytes")
    if call.tenant is None:
        return TrashRights(txn, reads.getattr(txn, volume.root))
    assert len(call.grants) == 1, "tenants make these calls only through a session"
    scope, *_ = [call.tenant.scope_of(volume.name, path) for path in paths]
    claimed = meta_pb2.Cred(uid=user.uid, gid=user.gid, groups=user.groups)
    apply_grant(scope.grant, claimed)
    return TrashRights(txn, reads.getattr(txn, scope.subtree.top), scope.grant, wire.decode_cred(claimed))


def restorer(txn: ReadTxn, volume: Volume, call: Call, request: admin_pb2.RestoreRemovedRequest) -> TrashRights:
    """Like `rights_of`, for a restore."""
    if not request.paths:
        raise FsError(errno.EINVAL, "name a path to restore")
    rights = rights_of(txn, volume, call, request.user, request.paths)
    if call.tenant is not None and (mode := call.grants[0].mode) is not Mode.READ_WRITE:
        raise FsError(
            errno.EROFS if mode is Mode.READ_ONLY else errno.EPERM, f"a restore needs write access, and this is {mode}"
        )
    return rights


def destination(txn: ReadTxn, volume: Volume, call: Call, request: admin_pb2.RestoreRemovedRequest) -> Inode | None:
    """Return the directory that the request names as `to`, if any. Raises Denied and FsError."""
    if not request.HasField("to"):
        return None
    if len(request.to) > wire.PATH_BYTES_MAX:
        raise FsError(errno.ENAMETOOLONG, f"the destination is longer than {wire.PATH_BYTES_MAX} bytes")
    if call.tenant is None:
        return reads.at_path(txn, volume.root, request.to.strip(b"/"))
    return call.tenant.find(volume.name, request.to)[0]
