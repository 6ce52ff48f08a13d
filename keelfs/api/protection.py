"""Gives permissions to the files and directories that the gateways, fsspec and imports copy or replace.

core/inode/protection.py has the rules. These programs have no way to warn a user, so they log what they cannot keep.
A *way* is the attributes of each name of a path, from the root down. Errors are FsError.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Sequence
from typing import NamedTuple

from keelfs.api.entries import NO_CHANGES
from keelfs.api.paths import PathResolver, is_directory
from keelfs.base.eager import shielded
from keelfs.base.errors import ignoring
from keelfs.base.log import get_logger
from keelfs.base.tasks import result_of
from keelfs.client.attr import Attr, lacks_xattrs, mode_of
from keelfs.client.operations import FATTR_GID, FATTR_MODE, FATTR_UID
from keelfs.core.inode import acl, protection
from keelfs.core.inode.inode_flags import JUNCTION
from keelfs.core.inode.protection import Loss, Losses, Permissions

_log = get_logger(__name__)


def report(losses: Losses) -> None:
    for line in losses.lines():
        _log.warning(line)


class Origin(NamedTuple):
    """What protects the source of a copy."""

    own: Permissions
    barriers: list[Permissions]
    inherits: bool  # the copy starts with the permissions that its directory gives it, instead of `own`
    settings: Sequence[Loss]  # which no copy has

    def limits(self, with_own: bool) -> list[Permissions]:
        return [*self.barriers, self.own] if with_own else self.barriers


class Protector:
    """Reads and sets permissions as the user of one call."""

    def __init__(self, paths: PathResolver) -> None:
        self._files, self._caller = paths.files, paths.caller

    async def permissions(self, attr: Attr) -> Permissions:
        if attr.inode_flags & JUNCTION:  # a listing shows the directory that the volume hides
            attr = await result_of(self._files.attributes.getattr(attr.ino, None))
        names = () if lacks_xattrs(attr) else acl.NAMES if is_directory(attr) else (acl.ACCESS,)
        return Permissions(attr.fields.uid, attr.fields.gid, mode_of(attr), *[await self._value(attr, name) for name in names])

    async def own_protection(self, directory: Attr) -> list[Loss]:
        """What a directory would lose if it was removed and created again."""
        return protection.named_in(await self._value(directory, protection.ATTRIBUTE))

    async def deliberate_protection(self, parent: Attr, directory: Attr) -> list[Loss]:
        """Like `own_protection`, but nothing for what a plain mkdir creates, by any user whose umask keeps nobody out."""
        losses = await self.own_protection(directory)
        if not losses or set(losses) & set(protection.SETTINGS):
            return losses
        own, above = await self.permissions(directory), await self.permissions(parent)
        return [] if own == above.inherited(own.uid, own.gid, stat.S_IFDIR | 0o777, protection.UMASK & ~own.mode) else losses

    async def _value(self, attr: Attr, name: bytes) -> bytes:
        with ignoring(errno.ENODATA, errno.EOPNOTSUPP):
            return await result_of(self._files.attributes.getxattr(attr.ino, name, self._caller))
        return b""

    async def origin(self, way: Sequence[Attr], target: Sequence[Attr], writer: Protector) -> Origin:
        """Describe the end of `way`, which `writer` copies into the directory at the end of `target`."""
        common = {attr.ino for attr in way[:-1]} & {attr.ino for attr in target} if writer._files is self._files else set()
        left = {await self.permissions(attr) for attr in way[:-1] if attr.ino not in common}
        entered = {await writer.permissions(attr) for attr in target if attr.ino not in common}
        own, parent = await self.permissions(way[-1]), await self.permissions(way[-2:][0])
        # An ordinary source takes on the group and the ACL of a team's directory, as it would with cp.
        passed_on = _passed_on(await writer.permissions(target[-1]))
        is_ordinary = not (own.access or own.default or parent.default) and own.mode & 0o044 == 0o044
        inherits = is_ordinary and passed_on not in ((None, b""), _passed_on(parent))
        inherits |= not writer._files.client_at(target[-1].ino).meta.terms.read_write  # it cannot change attributes
        losses = await self.own_protection(way[-1]) if is_directory(way[-1]) else []
        settings = [loss for loss in losses if loss in protection.SETTINGS]
        return Origin(own, protection.barriers_left(sorted(left), sorted(entered), writer._caller.uid), inherits, settings)

    async def copy_directory(self, origin: Origin, parent: Attr, name: bytes, umask: int) -> Attr:
        """Create an empty copy of a directory. Its owner can always fill it."""
        above, caller = await self.permissions(parent), self._caller
        fresh = above.inherited(caller.uid, caller.gid, stat.S_IFDIR | 0o777, umask)
        wanted = self._settable(fresh if origin.inherits else origin.own, fresh, parent)
        wanted = wanted.copied_by(caller.uid, origin.limits(origin.inherits))
        wanted = wanted.with_entries(acl.with_mode(wanted.entries(), wanted.mode | stat.S_IRWXU))
        is_enough = above.inherited(caller.uid, caller.gid, wanted.mode, 0) == wanted
        made = await shielded(
            self._files.names.mkdir(parent.ino, name, wanted.mode & 0o1777 if is_enough else 0o700, 0, caller)
        )
        await self._change(made, await self.permissions(made), wanted)
        report(Losses().add([*origin.own.lost_in(wanted, Loss.PERMISSIONS), *origin.settings], name))
        return made

    async def protect_file(self, ino: int, parent: Attr, name: bytes, old: Attr | None, origins: Sequence[Origin] = ()) -> None:
        """Set the permissions of a file that has no name yet. It will replace `old`, and has the data of `origins`."""
        replaced = await self.permissions(old) if old is not None and stat.S_ISREG(mode_of(old)) else None
        if replaced is None and not origins:
            return
        attr = await result_of(self._files.attributes.getattr(ino, None))
        fresh = await self.permissions(attr)
        model = replaced or (fresh if origins[0].inherits else origins[0].own)
        limits = [limit for origin in origins for limit in origin.limits(model is not origin.own)]
        if replaced and mode_of(parent) & stat.S_ISVTX and replaced.uid not in (self._caller.uid, parent.fields.uid):
            wanted = fresh.behind([replaced, *limits])  # in a directory like /tmp, anybody may have planted the old file
        else:
            wanted = self._settable(model._replace(mode=model.mode & ~0o7000), fresh, attr)
            wanted = wanted.copied_by(fresh.uid, [*dict.fromkeys(limits)])
        await self._change(attr, fresh, wanted)
        report(Losses().add(model.lost_in(wanted), name))

    def _settable(self, model: Permissions, fresh: Permissions, place: Attr) -> Permissions:
        """As much of `model` as the caller may give to a new inode."""
        caller = self._caller
        if not self._files.client_at(place.ino).files.acl:
            model = model.without_acls()
        if caller.uid == 0:
            return model
        if model[1:] == fresh[1:]:
            return fresh
        # A chmod by somebody outside the group clears the setgid bit.
        may_keep = model.gid in (caller.gid, *caller.groups) or (model.gid == fresh.gid and not model.mode & stat.S_ISGID)
        return model.owned_by(fresh.uid, model.gid if may_keep else caller.gid)

    async def _change(self, attr: Attr, now: Permissions, wanted: Permissions) -> None:
        """Change the permissions of a private inode. The owners come first, because an ACL or a mode opens it."""
        attributes, caller = self._files.attributes, self._caller
        if now[:2] != wanted[:2]:
            owners = NO_CHANGES._replace(valid=FATTR_UID | FATTR_GID, uid=wanted.uid, gid=wanted.gid)
            await shielded(attributes.setattr(attr.ino, owners, None, caller))
        for name, before, value in ((acl.DEFAULT, now.default, wanted.default), (acl.ACCESS, now.access, wanted.access)):
            if value != before:
                await shielded(attributes.setxattr(attr.ino, name, value or acl.encode(()), 0, caller))
        if now.mode != wanted.mode:
            mode = NO_CHANGES._replace(valid=FATTR_MODE, mode=wanted.mode & 0o7777)
            await shielded(attributes.setattr(attr.ino, mode, None, caller))


def _passed_on(directory: Permissions) -> tuple[int | None, bytes]:
    return directory.gid if directory.mode & stat.S_ISGID else None, directory.default
