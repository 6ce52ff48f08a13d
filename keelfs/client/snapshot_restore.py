"""Restores files and trees from a snapshot by cloning them. The command and the Python API run this over a session without
caches.

An in-place restore compares the snapshot with the live tree, and keeps every directory that exists in both. The walk uses inode
numbers, so no symbolic link can redirect it. It stores no progress: after a crash, the next run compares the trees again.

Before its first destructive change, the restore creates the *undo snapshot*. It removes or replaces a file only if the undo
snapshot contains it.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import secrets
import stat
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from keelfs.base.errors import FsError, ignoring
from keelfs.client.attr import Attr, inode_flags_of, lacks_xattrs, mode_of, parse, times_of
from keelfs.client.operations import FATTR_GID, FATTR_MODE, FATTR_MTIME, FATTR_UID
from keelfs.client.snapshot_diff import equal_names
from keelfs.client.snapshot_links import LinkedFiles, LiveName
from keelfs.client.snapshots import Snapshots
from keelfs.core.inode import acl, protection, xattrs
from keelfs.core.inode.inode_flags import JUNCTION, TRASH
from keelfs.core.inode.protection import SETTINGS, Loss, Losses, Permissions
from keelfs.core.snapshots import catalog, namespace
from keelfs.core.snapshots.schedule import UNDO
from keelfs.protocol.listing_cursor import ListingCursor
from keelfs.protos import meta_pb2 as pb
from keelfs.protos import wide_times

if TYPE_CHECKING:
    from keelfs.client.session.meta_api import CommandSession

_Names = tuple[bytes, ...]

#: The prefix of the temporary name that a clone has until it replaces a file.
STAGED: Final = b".keelfs-restore-"
_PAGE_ENTRIES: Final = 1024
_CHANGED: Final = "it changed during the restore; stop the program that writes it, and restore again"


class RestoredFiles(NamedTuple):
    """The result of a restore.

    - `restored`: the number of files and whole trees that were restored.
    - `removed`: the number of files and directories that were removed.
    - `undo`: the name of the snapshot that contains the replaced and removed files, or empty if there are none.
    - `warnings`: where the result differs from the snapshot, and where more users have access than before.
    """

    restored: int
    removed: int
    undo: str
    warnings: tuple[str, ...] = ()


class FileRestoreOptions(NamedTuple):
    """What to restore, and where.

    `path` and `to` are relative to the session's root, whose path in the volume is `top`. `files` are relative to `path`. If
    `files` is empty, everything is restored.
    """

    top: bytes
    path: bytes
    name: bytes
    files: Sequence[bytes]
    to: bytes | None


async def restore(meta: CommandSession, cred: pb.Cred, options: FileRestoreOptions) -> RestoredFiles:
    """Restore files from a snapshot. Raises FsError, whose detail names the file and the undo snapshot."""
    if (terms := meta.terms).squash:
        cred = pb.Cred(uid=terms.users[0], gid=terms.groups[0], groups=terms.groups)
    tree, path = _Tree(meta, cred, Losses()), _names(options.path)
    files = _outermost([_names(file) for file in options.files])
    if options.to is not None and len(files) > 1:
        raise FsError(errno.EINVAL, "only one file or directory can be restored to another place")
    live = await tree.directory(path)
    snapshots = Snapshots(meta, cred, b"/" + b"/".join(_names(options.top) + path), live)
    snapshot = await snapshots.find(options.name)
    root = await tree.getattr(snapshot.root)
    chains = [await tree.resolve_chain(root, names) for names in files]  # a wrong name must fail before anything changes
    if options.to is not None:
        to = _names(options.to)
        if not to or await tree.lookup(parent := await tree.parent_of(to), to[-1]) is not None:
            raise FsError(errno.EEXIST, "the destination already exists; choose a path that does not exist yet")
        await tree.clone(chains[0][-1], parent, to[-1], to[-1])
        return RestoredFiles(1, 0, "", tuple(tree.losses.lines()))
    walk = _Walk(tree, snapshots)
    for names, chain in zip(files, chains, strict=True):
        if not live:
            await walk.run(partial(walk.descend, await tree.parent_of(path), (path[-1], *names), chain))
        elif names:
            await walk.run(partial(walk.descend, live, names, chain[1:], root))
        else:
            await walk.run(partial(walk.merge, root, live, b""))
    await walk.join_links()
    return RestoredFiles(walk.restored, walk.removed, walk.undo, tuple(tree.losses.lines()))


def _names(path: bytes) -> _Names:
    names = tuple(name for name in path.split(b"/") if name not in (b"", b"."))
    if b".." in names:
        raise FsError(errno.EINVAL, f"{os.fsdecode(path)} contains `..`; name the path without it")
    return names


def _outermost(files: list[_Names]) -> list[_Names]:
    """Return the paths that are not inside another of the paths. Without any path, return the root."""
    outermost: list[_Names] = []
    for names in sorted(files):
        if not outermost or names[: len(outermost[-1])] != outermost[-1]:
            outermost.append(names)
    return outermost or [()]


def _is_directory(attr: Attr) -> bool:
    return stat.S_ISDIR(mode_of(attr))


def _is_linked(attr: Attr) -> bool:
    return attr.fields.nlink > 1 and not _is_directory(attr)


def _is_copy(live: Attr, old: Attr) -> bool:
    """Whether no program has written or replaced a file of a tree that has just been cloned."""
    if _is_directory(live) or _is_directory(old):
        return _is_directory(live) == _is_directory(old)
    return (live.fields.size, times_of(live)[1]) == (old.fields.size, times_of(old)[1])


def _live_ino(attr: Attr) -> int:
    return namespace.split(attr.ino)[1]


def _not_a_directory(name: bytes) -> FsError:
    advice = "name the directory, the snapshot, and then the files. A restore follows no symbolic links"
    return FsError(errno.ENOTDIR, f"{os.fsdecode(name)} is not a directory; {advice}")


class _Tree(NamedTuple):
    """Sends requests about live inodes and snapshot inodes, with one user's credentials."""

    meta: CommandSession
    cred: pb.Cred
    losses: Losses

    async def getattr(self, ino: int) -> Attr:
        return parse((await self.meta.read(pb.Request(getattr=pb.GetAttr(ino=ino)))).attr)

    async def lookup(self, parent: int, name: bytes) -> Attr | None:
        with ignoring(errno.ENOENT):
            return parse((await self.meta.read(pb.Request(lookup=pb.Lookup(parent=parent, name=name, cred=self.cred)))).attr)
        return None

    async def directory(self, names: _Names) -> int:
        """Return the inode number of the directory at a path from the session's root, or 0 if it does not exist."""
        ino = self.meta.root
        for name in names:
            if (attr := await self.lookup(ino, name)) is None:
                return 0
            if not _is_directory(attr):
                raise _not_a_directory(name)
            ino = attr.ino
        return ino

    async def parent_of(self, names: _Names) -> int:
        if not (ino := await self.directory(names[:-1])):
            raise FsError(errno.ENOENT, f"the directory above {os.fsdecode(names[-1])} does not exist; create it first")
        return ino

    async def resolve_chain(self, root: Attr, names: _Names) -> list[Attr]:
        """Resolve a path in a snapshot. Return the attributes of `root`, followed by those of each component."""
        chain = [root]
        for name in names:
            if not _is_directory(chain[-1]) or (attr := await self.lookup(chain[-1].ino, name)) is None:
                path = os.fsdecode(b"/".join(names))
                raise FsError(errno.ENOENT, f"the snapshot has no {path}; name files relative to its directory")
            chain.append(attr)
        return chain

    async def entries(self, ino: int) -> dict[bytes, Attr]:
        entries, cursor = dict[bytes, Attr](), ListingCursor()
        while not cursor.is_done:
            request = pb.ReadDir(ino=ino, after=cursor.after, limit=_PAGE_ENTRIES, attrs=True, cred=self.cred)
            for entry in cursor.take(await self.meta.read(pb.Request(readdir=request))):
                if (attr := parse(entry.attr) if entry.attr else await self.lookup(ino, entry.name)) is not None:
                    entries[entry.name] = attr
        return entries

    async def xattrs(self, attr: Attr) -> dict[bytes, bytes]:
        """The inode's extended attributes that the user may set, except the ACLs."""
        if lacks_xattrs(attr):
            return {}
        names = (await self.meta.read(pb.Request(listxattr=pb.ListXattr(ino=attr.ino)))).data.split(b"\0")
        return {
            name: (await self.meta.read(pb.Request(getxattr=pb.GetXattr(ino=attr.ino, name=name, cred=self.cred)))).data
            for name in names
            if name and name not in acl.NAMES and (self.cred.uid == 0 or name.startswith(xattrs.USER))
        }

    async def permissions(self, attr: Attr) -> Permissions:
        acls = [] if lacks_xattrs(attr) else [await self._value(attr, name) for name in acl.NAMES]
        return Permissions(attr.fields.uid, attr.fields.gid, mode_of(attr), *acls)

    async def own_protection(self, directory: Attr) -> list[Loss]:
        """Return the protective settings, such as a quota, that removing and recreating the directory would lose."""
        return protection.named_in(await self._value(directory, protection.ATTRIBUTE))

    async def _value(self, attr: Attr, name: bytes) -> bytes:
        # EACCES cannot hide an ACL, because every user may read ACLs.
        with ignoring(errno.ENODATA, errno.EOPNOTSUPP, errno.EACCES):
            return (await self.meta.read(pb.Request(getxattr=pb.GetXattr(ino=attr.ino, name=name, cred=self.cred)))).data
        return b""

    def note(self, losses: Iterable[Loss], path: bytes) -> None:
        self.losses.add(losses, path.lstrip(b"/"))

    async def clone(self, old: Attr, parent: int, name: bytes, path: bytes) -> Attr:
        response = await self.meta.change(pb.Request(clone=pb.Clone(ino=old.ino, parent=parent, name=name, cred=self.cred)))
        self.losses.add_encoded(response.losses, path.lstrip(b"/"))
        return parse(response.attr)

    async def unlink(self, parent: int, name: bytes) -> None:
        await self.meta.change(pb.Request(unlink=pb.Unlink(parent=parent, name=name, cred=self.cred)))


_Step = Callable[[], Awaitable[None]]


class _Walk:
    """One in-place restore.

    Pending steps are kept on an explicit stack, because a tree may be deeper than Python's recursion limit. The `path`
    arguments are used only in messages.
    """

    def __init__(self, tree: _Tree, snapshots: Snapshots) -> None:
        self._tree, self._snapshots = tree, snapshots
        self._change, self._cred = tree.meta.change, tree.cred
        self._steps: list[_Step] = []
        self._linked = LinkedFiles()
        # The *barriers* of each directory in the snapshot: the permissions of ancestors that restricted access to the directory
        # in the snapshot, but no longer do in the live tree.
        self._barriers: dict[int, list[Permissions]] = {}
        self._undo_slot = 0
        self.undo = ""
        self.restored = self.removed = 0

    async def run(self, first: _Step) -> None:
        self._steps.append(first)
        while self._steps:
            await self._steps.pop()()

    @contextlib.contextmanager
    def _error_context(self, path: bytes) -> Iterator[None]:
        try:
            yield
        except FsError as error:
            detail = f"{os.fsdecode(path).lstrip('/') or '.'}: {error.detail or os.strerror(error.errno)}"
            if self.undo:
                detail += f". The restore is incomplete; the snapshot {self.undo} has what it replaced"
            raise FsError(error.errno, detail) from error

    async def descend(self, parent: int, names: _Names, chain: list[Attr], old_parent: Attr | None = None) -> None:
        """Restore the last component of a path, after creating its missing ancestors."""
        path, tree = b"/".join(names), self._tree
        with self._error_context(path):
            ancestors = [] if old_parent is None else [(old_parent, await tree.getattr(parent))]
            for depth, (name, old) in enumerate(zip(names[:-1], chain, strict=False), 1):
                if (live := await self._tree.lookup(parent, name)) is None:
                    await self._find_barriers(old, ancestors)
                    ancestors.clear()  # the new directory protects everything below it
                    mkdir = pb.MkDir(parent=parent, name=name, mode=stat.S_IRWXU, cred=self._cred)
                    live = parse((await self._change(pb.Request(mkdir=mkdir))).attr)
                    # Set the permissions before cloning into this directory. The servers restrict a clone's permissions
                    # according to those that its ancestors have at the time of the clone.
                    confined = await self._confined(old)
                    current = await tree.permissions(live)
                    target = self._settable(confined, current)
                    writable = target.with_entries(acl.with_mode(target.entries(), target.mode | stat.S_IRWXU))
                    await self._set_permissions(live.ino, current, writable)
                    self._steps.append(partial(self._restore_attributes, old, live.ino, b"/".join(names[:depth]), is_new=True))
                elif not _is_directory(live):
                    raise _not_a_directory(name)
                else:
                    ancestors.append((old, live))
                parent = live.ino
            if _is_directory(chain[-1]):
                await self._find_barriers(chain[-1], ancestors)
            name, holder = names[-1], chain[-2] if len(chain) > 1 else old_parent
            live = await tree.lookup(parent, name)
            if live is None or holder is None or not await self._equal(holder, parent, {name: chain[-1]}, {name: live}):
                self._plan(chain[-1], live, parent, name, path)

    async def _equal(self, holder: Attr, parent: int, old: dict[bytes, Attr], live: dict[bytes, Attr]) -> set[bytes]:
        """Return the files that need no restore although they are copies, such as those of an earlier restore.

        Hard links are left out, because equal files may be linked to different names.
        """
        files = {name: attr.fields for name, attr in old.items() if not (_is_directory(attr) or _is_linked(attr))}
        copies = {name: attr.fields for name, attr in live.items() if name in files and attr.ino != _live_ino(old[name])}
        with ignoring(errno.EACCES):  # a comparison needs the right to list both directories
            return await equal_names(self._snapshots, (holder.ino, parent), files, copies)
        return set()

    async def _find_barriers(self, directory: Attr, ancestors: list[tuple[Attr, Attr]]) -> None:
        """Record the directory's barriers: the ancestors' permissions that protected it in the snapshot, but no longer do.

        `ancestors` has a pair of attributes for each ancestor: those in the snapshot, and the live ones.
        """
        pairs = [(await self._tree.permissions(old), await self._tree.permissions(live)) for old, live in ancestors]
        changed = [(before, after) for before, after in pairs if before != after]
        old_permissions = [before for before, _ in changed]
        live_permissions = [after for _, after in changed]
        self._barriers[directory.ino] = protection.lost_barriers(old_permissions, live_permissions, self._cred.uid)

    async def merge(self, old: Attr, ino: int, path: bytes) -> None:
        """Plan the steps that make the live directory `ino` equal to the snapshot's directory `old`."""
        with self._error_context(path):
            old_entries, live_entries = await self._tree.entries(old.ino), await self._tree.entries(ino)
            for name in await self._equal(old, ino, old_entries, live_entries):
                del old_entries[name], live_entries[name]
            await self._restrict_access(old, ino, path)
        self._steps.append(partial(self._restore_attributes, old, ino, path, is_new=False))
        for name, attr in reversed(old_entries.items()):
            self._plan(attr, live_entries.pop(name, None), ino, name, path + b"/" + name)
        for name, attr in live_entries.items():  # the removals run first, which frees quota
            if not (_is_directory(attr) and inode_flags_of(attr) & TRASH):  # snapshots exclude the trash, so keep it
                self._plan(None, attr, ino, name, path + b"/" + name)

    async def _restrict_access(self, old: Attr, ino: int, path: bytes) -> None:
        """Make a directory private while its files are restored, if more users can access it now than in the snapshot."""
        original, current = await self._confined(old), await self._tree.permissions(await self._tree.getattr(ino))
        if self._cred.uid not in (0, current.uid):
            return
        self._note_reopened(original, current, path)
        if current.admitted_beyond(original, os.R_OK | os.X_OK) or (self._cred.uid == 0 and current.uid != original.uid):
            await self._ensure_undo_snapshot()
            await self._make_private(ino, current, self._settable(original, current))

    async def _confined(self, old: Attr) -> Permissions:
        """Return the permissions that a directory had in the snapshot.

        They are narrowed if an ancestor outside the restored tree has since become more permissive.
        """
        return (await self._tree.permissions(old)).copied_by(self._cred.uid, self._barriers.get(old.ino, ()))

    def _note_reopened(self, original: Permissions, current: Permissions, path: bytes) -> None:
        if original.mode & ~current.mode & 0o077 or original.admitted_beyond(current, os.R_OK | os.X_OK):
            self._tree.note([Loss.REOPENED], path)

    def _settable(self, original: Permissions, current: Permissions) -> Permissions:
        """Return as much of a directory's original permissions as the user is allowed to set."""
        if self._cred.uid == 0:
            return original
        groups = self._cred.gid, *self._cred.groups
        target = original.owned_by(current.uid, original.gid if original.gid in groups else current.gid)
        keeps_setgid = target == current or target.gid in groups  # a chmod by a user outside the group clears setgid
        return target if keeps_setgid else target._replace(mode=target.mode & ~stat.S_ISGID)

    async def _make_private(self, ino: int, current: Permissions, owners: Permissions) -> None:
        valid, mode = FATTR_MODE | FATTR_UID | FATTR_GID, current.mode & 0o7000 | stat.S_IRWXU
        change = pb.SetAttr(ino=ino, valid=valid, mode=mode, uid=owners.uid, gid=owners.gid, cred=self._cred)
        await self._change(pb.Request(setattr=change))

    async def _set_permissions(self, ino: int, current: Permissions, target: Permissions) -> None:
        # The change takes several requests. Make the directory private first, because a mixture of old and new permissions
        # could admit more users than either.
        if target._replace(mode=current.mode) != current:
            await self._make_private(ino, current, target)
        for name, before, value in (
            (acl.DEFAULT, current.default, target.default),
            (acl.ACCESS, current.access, target.access),
        ):
            if value != before:
                change = pb.SetXattr(ino=ino, name=name, value=value or acl.encode(()), cred=self._cred)
                await self._change(pb.Request(setxattr=change))
        if target != current:
            mode = pb.SetAttr(ino=ino, valid=FATTR_MODE, mode=target.mode & 0o7777, cred=self._cred)
            await self._change(pb.Request(setattr=mode))

    def _plan(self, old: Attr | None, live: Attr | None, parent: int, name: bytes, path: bytes) -> None:
        """Push the steps for one name, in reverse order of execution. Junctions are left unchanged."""
        if live is not None and inode_flags_of(live) & JUNCTION:
            return
        if old is not None and live is not None and _is_directory(old) == _is_directory(live):
            if _is_directory(old):
                self._steps.append(partial(self.merge, old, live.ino, path))
            elif (_live_ino(old), old.version) != (live.ino, live.version):
                self._steps.append(partial(self._replace, old, live, parent, name, path))
            elif _is_linked(old):
                self._linked.add(old, LiveName(parent, name, live, path))
            return
        if old is not None:
            self._steps.append(partial(self._add, old, parent, name, path))
        if live is not None:
            self._steps.append(partial(self._remove, live, parent, name, path))
            if _is_directory(live):
                self._steps.append(partial(self._empty, live.ino, path))

    async def _add(self, old: Attr, parent: int, name: bytes, path: bytes) -> None:
        with self._error_context(path):
            copy = await self._tree.clone(old, parent, name, path)
            await self._note_links(old, LiveName(parent, name, copy, path))
        self.restored += 1

    async def _note_links(self, old: Attr, copy: LiveName) -> None:
        """Record the hard-linked files of a copy, which may be a whole tree."""
        if _is_linked(old):
            self._linked.add(old, copy)
        elif _is_directory(old) and not inode_flags_of(old) & JUNCTION:
            for name, child in (await self._tree.entries(old.ino)).items():
                if _is_directory(child) or _is_linked(child):
                    self._steps.append(partial(self._note_child, child, copy.file.ino, name, copy.path + b"/" + name))

    async def _note_child(self, old: Attr, parent: int, name: bytes, path: bytes) -> None:
        with self._error_context(path):
            if (live := await self._tree.lookup(parent, name)) is not None and _is_copy(live, old):
                await self._note_links(old, LiveName(parent, name, live, path))

    async def join_links(self) -> None:
        """Make the names of each file in the snapshot one file again, or note that they are not."""
        for name, keeper in self._linked.split():
            with self._error_context(name.path):
                # A copy may have been narrowed for a more open directory, which a link would undo.
                if await self._tree.permissions(name.file) == await self._tree.permissions(keeper):
                    with ignoring(errno.EPERM, errno.EACCES):
                        await self._relink(name, keeper.ino)
                        continue
                self._tree.note([Loss.LINKS], name.path)
        for path in self._linked.parted():
            self._tree.note([Loss.LINKS], path)

    async def _relink(self, name: LiveName, ino: int) -> None:
        parent, staged = name.parent, STAGED + b"%x" % ino
        mtime_ns, live = times_of(await self._tree.getattr(parent))[1], await self._tree.lookup(parent, name.name)
        if live is None or (live.ino, live.fields.data_version) != (name.file.ino, name.file.fields.data_version):
            raise FsError(errno.EBUSY, _CHANGED)
        await self._change(pb.Request(link=pb.Link(ino=ino, parent=parent, name=staged, cred=self._cred)))
        await self._rename_staged(parent, staged, name.name, is_copy=True)
        with ignoring(errno.EPERM):
            await self._set_mtime(parent, mtime_ns)

    async def _rename_staged(self, parent: int, staged: bytes, name: bytes, *, is_copy: bool = False) -> None:
        """Replace a file, which must be in the undo snapshot unless it `is_copy` that this restore has made."""
        try:
            if not is_copy:
                await self._require_saved(parent, name)
            rename = pb.Rename(parent=parent, name=staged, parent2=parent, name2=name, cred=self._cred)
            await self._change(pb.Request(rename=rename))
        except FsError:
            with contextlib.suppress(FsError):
                await self._tree.unlink(parent, staged)
            raise

    async def _set_mtime(self, ino: int, mtime_ns: int) -> None:
        change = pb.SetAttr(ino=ino, valid=FATTR_MTIME, cred=self._cred)
        change.mtime_s, change.mtime_ns = wide_times.split(mtime_ns)
        await self._change(pb.Request(setattr=change))

    async def _replace(self, old: Attr, live: Attr, parent: int, name: bytes, path: bytes) -> None:
        """Replace a file atomically by its old version, so that programs always find one version or the other."""
        if (first := self._linked.first_of(old)) is not None and first.ino == live.ino:  # only its links have changed
            self._linked.add(old, LiveName(parent, name, live, path))
            return
        # The temporary name is deterministic, so the next restore finds and removes a clone that a crash has left behind.
        staged = STAGED + b"%x" % _live_ino(old)
        with self._error_context(path):
            await self._ensure_undo_snapshot()
            if await self._tree.lookup(parent, staged) is not None:
                await self._require_saved(parent, staged)
                await self._tree.unlink(parent, staged)
            with ignoring(errno.ENOENT):  # another program may have removed the live file
                self._note_reopened(await self._tree.permissions(old), await self._tree.permissions(live), path)
            copy = await self._tree.clone(old, parent, staged, path)
            await self._rename_staged(parent, staged, name)
            await self._note_links(old, LiveName(parent, name, copy, path))
        self.restored += 1

    async def _empty(self, ino: int, path: bytes) -> None:
        with self._error_context(path):
            for name, attr in (await self._tree.entries(ino)).items():
                self._plan(None, attr, ino, name, path + b"/" + name)

    async def _remove(self, live: Attr, parent: int, name: bytes, path: bytes) -> None:
        with self._error_context(path):
            await self._require_saved(parent, name)
            if _is_directory(live):
                self._tree.note([loss for loss in await self._tree.own_protection(live) if loss in SETTINGS], path)
                await self._change(pb.Request(rmdir=pb.RmDir(parent=parent, name=name, cred=self._cred)))
            else:
                await self._tree.unlink(parent, name)
        self.removed += 1

    async def _restore_attributes(self, old: Attr, ino: int, path: bytes, *, is_new: bool) -> None:
        """Restore a directory's attributes, as far as the user is allowed to. Its current quota and policy are kept."""
        with self._error_context(path):
            tree, cred = self._tree, self._cred
            live = await tree.getattr(ino)
            if _live_ino(old) != ino and (settings := await tree.own_protection(old)):
                live_settings = await tree.own_protection(live)
                tree.note([loss for loss in settings if loss not in live_settings], path)
            original, current = await tree.permissions(old), await tree.permissions(live)
            if cred.uid not in (0, current.uid):
                tree.note(original.lost_in(current, Loss.PERMISSIONS), path)
                return
            target = self._settable(await self._confined(old), current)
            mtime_ns = times_of(old)[1]
            tree.note(original.lost_in(target), path)
            old_xattrs, live_xattrs = await tree.xattrs(old), await tree.xattrs(live)
            if (old_xattrs, target) != (live_xattrs, current) and not is_new:
                await self._ensure_undo_snapshot()
            for name in live_xattrs.keys() - old_xattrs.keys():
                await self._change(pb.Request(removexattr=pb.RemoveXattr(ino=ino, name=name, cred=cred)))
            for name, value in old_xattrs.items() - live_xattrs.items():
                await self._change(pb.Request(setxattr=pb.SetXattr(ino=ino, name=name, value=value, cred=cred)))
            await self._set_permissions(ino, current, target)
            if mtime_ns != times_of(live)[1]:
                await self._set_mtime(ino, mtime_ns)

    async def _ensure_undo_snapshot(self) -> None:
        if self.undo:
            return
        name = f"{UNDO}-{time.strftime('%Y%m%d-%H%M%S', time.gmtime())}-{secrets.token_hex(2)}"
        try:
            self._undo_slot = catalog.slot_of(await self._snapshots.create(name.encode(), UNDO))
        except FsError as error:
            reason = error.detail or os.strerror(error.errno)
            raise FsError(
                error.errno, f"cannot keep its present state in a snapshot: {reason}. Restore under a new name (--to)"
            ) from error
        self.undo = name

    async def _require_saved(self, parent: int, name: bytes) -> None:
        """Raise EBUSY unless the undo snapshot contains the current data of this file."""
        await self._ensure_undo_snapshot()
        parents = namespace.number_in(self._undo_slot, parent), parent
        saved, live = await asyncio.gather(*[self._tree.lookup(ino, name) for ino in parents])
        if live is None:
            return
        if saved is None or (_live_ino(saved), saved.fields.data_version) != (live.ino, live.fields.data_version):
            raise FsError(errno.EBUSY, _CHANGED)
