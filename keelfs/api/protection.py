"""Sets the permissions of the files and directories that the gateways, fsspec and imports copy or replace.

The rules are in core/inode/protection.py. These programs cannot warn a user, so they log any protection that they cannot
preserve. All functions raise FsError.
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
    """The protection of a copy's source: its own permissions, and those of the ancestors that restrict access to it."""

    own: Permissions
    barriers: list[Permissions]
    inherits: bool  # the copy inherits permissions from its new parent directory, instead of taking `own`
    settings: Sequence[Loss]  # settings of the source that a copy always loses, such as a quota

    def limits(self, with_own: bool) -> list[Permissions]:
        return [*self.barriers, self.own] if with_own else self.barriers


class Protector:
    """Reads and sets permissions as the user of one call."""

    def __init__(self, paths: PathResolver) -> None:
        self._files, self._caller = paths.files, paths.caller

    async def permissions(self, attr: Attr) -> Permissions:
        # A listing gives the attributes of the junction's empty directory, so fetch those of the attached volume's root.
        if attr.inode_flags & JUNCTION:
            attr = await result_of(self._files.attributes.getattr(attr.ino, None))
        names = () if lacks_xattrs(attr) else acl.NAMES if is_directory(attr) else (acl.ACCESS,)
        return Permissions(attr.fields.uid, attr.fields.gid, mode_of(attr), *[await self._value(attr, name) for name in names])

    async def own_protection(self, directory: Attr) -> list[Loss]:
        """Return the protection that a directory would lose if it were removed and created again."""
        return protection.named_in(await self._value(directory, protection.ATTRIBUTE))

    async def deliberate_protection(self, parent: Attr, directory: Attr) -> list[Loss]:
        """Like `own_protection`, but return an empty list if the directory's permissions look like the defaults.

        The defaults are what a plain mkdir by the directory's owner would give, with a umask of 022 or a more permissive one.
        """
        losses = await self.own_protection(directory)
        if not losses or set(losses) & set(protection.SETTINGS):
            return losses
        permissions, parent_permissions = await self.permissions(directory), await self.permissions(parent)
        defaults = parent_permissions.inherited(
            permissions.uid, permissions.gid, stat.S_IFDIR | 0o777, protection.UMASK & ~permissions.mode
        )
        return [] if permissions == defaults else losses

    async def _value(self, attr: Attr, name: bytes) -> bytes:
        with ignoring(errno.ENODATA, errno.EOPNOTSUPP):
            return await result_of(self._files.attributes.getxattr(attr.ino, name, self._caller))
        return b""

    async def origin(self, way: Sequence[Attr], target: Sequence[Attr], writer: Protector) -> Origin:
        """Describe the protection of a source that `writer` copies into a target directory.

        `way` and `target` hold the attributes along the two paths, from the root down (see `PathResolver.way`).
        """
        common = {attr.ino for attr in way[:-1]} & {attr.ino for attr in target} if writer._files is self._files else set()
        source_ancestors = {await self.permissions(attr) for attr in way[:-1] if attr.ino not in common}
        target_ancestors = {await writer.permissions(attr) for attr in target if attr.ino not in common}
        own, parent = await self.permissions(way[-1]), await self.permissions(way[-2:][0])
        # If the source is readable by all and involves no ACLs, its copy inherits the group and the default ACL of the target
        # directory (such as a team's), as it would with cp.
        inheritable = _inheritable(await writer.permissions(target[-1]))
        is_ordinary = not (own.access or own.default or parent.default) and own.mode & 0o044 == 0o044
        inherits = is_ordinary and inheritable not in ((None, b""), _inheritable(parent))
        # The copy also inherits if the writer's grant does not allow it to change attributes.
        inherits |= not writer._files.client_at(target[-1].ino).meta.terms.read_write
        losses = await self.own_protection(way[-1]) if is_directory(way[-1]) else []
        settings = [loss for loss in losses if loss in protection.SETTINGS]
        return Origin(
            own,
            protection.lost_barriers(sorted(source_ancestors), sorted(target_ancestors), writer._caller.uid),
            inherits,
            settings,
        )

    async def copy_directory(self, origin: Origin, parent: Attr, name: bytes, umask: int) -> Attr:
        """Create an empty copy of a directory. Its owner always gets full access, in order to fill it."""
        parent_permissions, caller = await self.permissions(parent), self._caller
        initial = parent_permissions.inherited(caller.uid, caller.gid, stat.S_IFDIR | 0o777, umask)
        target = self._settable(initial if origin.inherits else origin.own, initial, parent)
        target = target.copied_by(caller.uid, origin.limits(origin.inherits))
        target = target.with_entries(acl.with_mode(target.entries(), target.mode | stat.S_IRWXU))
        mkdir_suffices = parent_permissions.inherited(caller.uid, caller.gid, target.mode, 0) == target
        directory = await shielded(
            self._files.names.mkdir(parent.ino, name, target.mode & 0o1777 if mkdir_suffices else 0o700, 0, caller)
        )
        await self._change(directory, await self.permissions(directory), target)
        report(Losses().add([*origin.own.lost_in(target, Loss.PERMISSIONS), *origin.settings], name))
        return directory

    async def protect_file(self, ino: int, parent: Attr, name: bytes, old: Attr | None, origins: Sequence[Origin] = ()) -> None:
        """Set the permissions of an unnamed file that will replace `old`, and whose data comes from `origins`."""
        replaced = await self.permissions(old) if old is not None and stat.S_ISREG(mode_of(old)) else None
        if replaced is None and not origins:
            return
        attr = await result_of(self._files.attributes.getattr(ino, None))
        initial = await self.permissions(attr)
        template = replaced or (initial if origins[0].inherits else origins[0].own)
        limits = [limit for origin in origins for limit in origin.limits(template is not origin.own)]
        if replaced and mode_of(parent) & stat.S_ISVTX and replaced.uid not in (self._caller.uid, parent.fields.uid):
            target = initial.behind([replaced, *limits])  # in a directory like /tmp, anybody may have planted the old file
        else:
            target = self._settable(template._replace(mode=template.mode & ~0o7000), initial, attr)
            target = target.copied_by(initial.uid, [*dict.fromkeys(limits)])
        await self._change(attr, initial, target)
        report(Losses().add(template.lost_in(target), name))

    def _settable(self, template: Permissions, initial: Permissions, attr: Attr) -> Permissions:
        """Return the permissions closest to `template` that the caller may set on a new inode."""
        caller = self._caller
        if not self._files.client_at(attr.ino).files.acl:
            template = template.without_acls()
        if caller.uid == 0:
            return template
        if template[1:] == initial[1:]:
            return initial
        # A chmod by a user outside the group clears the setgid bit. So such a user can keep an inherited group only if that bit
        # is not needed.
        may_keep = template.gid in (caller.gid, *caller.groups) or (
            template.gid == initial.gid and not template.mode & stat.S_ISGID
        )
        return template.owned_by(initial.uid, template.gid if may_keep else caller.gid)

    async def _change(self, attr: Attr, current: Permissions, target: Permissions) -> None:
        """Change the permissions of an inode that other users cannot access yet.

        The owner and group are set first, so that the new ACL and mode never apply to the previous owner and group.
        """
        attributes, caller = self._files.attributes, self._caller
        if current[:2] != target[:2]:
            owners = NO_CHANGES._replace(valid=FATTR_UID | FATTR_GID, uid=target.uid, gid=target.gid)
            await shielded(attributes.setattr(attr.ino, owners, None, caller))
        for name, before, value in (
            (acl.DEFAULT, current.default, target.default),
            (acl.ACCESS, current.access, target.access),
        ):
            if value != before:
                await shielded(attributes.setxattr(attr.ino, name, value or acl.encode(()), 0, caller))
        if current.mode != target.mode:
            mode = NO_CHANGES._replace(valid=FATTR_MODE, mode=target.mode & 0o7777)
            await shielded(attributes.setattr(attr.ino, mode, None, caller))


def _inheritable(directory: Permissions) -> tuple[int | None, bytes]:
    return directory.gid if directory.mode & stat.S_ISGID else None, directory.default
