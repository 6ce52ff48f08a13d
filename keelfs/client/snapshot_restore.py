"""Restores files and trees from a snapshot with clones, over a session without caches. For the command and the Python API.

In place, a walk compares the snapshot with the live tree, and keeps every directory that both have. It goes by inode number,
so no symbolic link can redirect it. It keeps no state of its own: after a crash, the next run continues from what it finds.

Before the first change that loses something, it creates the *undo snapshot*. It removes or replaces only what that one has.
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
from keelfs.client.snapshots import Snapshots
from keelfs.core.inode import acl, protection, xattrs
from keelfs.core.inode.inode_flags import JUNCTION, TRASH
from keelfs.core.inode.protection import SETTINGS, Loss, Losses, Permissions
from keelfs.core.snapshots import catalog, namespace
from keelfs.core.snapshots.schedule import UNDO
from keelfs.protos import meta_pb2 as pb
from keelfs.protos import wide_times

if TYPE_CHECKING:
    from keelfs.client.session.meta_api import CommandSession

_Names = tuple[bytes, ...]

#: The start of a clone's name until it replaces a file.
STAGED: Final = b".keelfs-restore-"
_PAGE: Final = 1024


class RestoredFiles(NamedTuple):
    """A restore's result. `restored`: the files and whole trees that were put back. `removed`: the files and directories that
    had to go. `undo`: the name of the snapshot that has what was replaced or removed, or empty if nothing was.
    `warnings`: what is not as the snapshot has it, and where access has widened."""

    restored: int
    removed: int
    undo: str
    warnings: tuple[str, ...] = ()


class FileRestoreOptions(NamedTuple):
    """What to restore. `path` and `to` start at the session's root, the volume's `top`. `files` start at `path`; none = all."""

    top: bytes
    path: bytes
    name: bytes
    files: Sequence[bytes]
    to: bytes | None


async def restore(meta: CommandSession, cred: pb.Cred, wanted: FileRestoreOptions) -> RestoredFiles:
    """Restore files from a snapshot. Raises FsError, whose detail names the file and the undo snapshot."""
    if (terms := meta.terms).squash:
        cred = pb.Cred(uid=terms.users[0], gid=terms.groups[0], groups=terms.groups)
    tree, path = _Tree(meta, cred, Losses()), _names(wanted.path)
    files = _outermost([_names(one) for one in wanted.files])
    if wanted.to is not None and len(files) > 1:
        raise FsError(errno.EINVAL, "only one file or directory can be restored to another place")
    live = await tree.directory(path)
    at = Snapshots(meta, cred, b"/" + b"/".join(_names(wanted.top) + path), live)
    snapshot = await at.find(wanted.name)
    root = await tree.getattr(snapshot.root)
    ways = [await tree.way(root, names) for names in files]  # a wrong name must fail before anything changes
    if wanted.to is not None:
        to = _names(wanted.to)
        if not to or await tree.lookup(parent := await tree.parent_of(to), to[-1]) is not None:
            raise FsError(errno.EEXIST, "the new place exists; name one that does not")
        await tree.clone(ways[0][-1], parent, to[-1], to[-1])
        return RestoredFiles(1, 0, "", tuple(tree.losses.lines()))
    walk = _Walk(tree, at)
    for names, way in zip(files, ways, strict=True):
        if not live:
            await walk.run(partial(walk.descend, await tree.parent_of(path), (path[-1], *names), way))
        elif names:
            await walk.run(partial(walk.descend, live, names, way[1:], root))
        else:
            await walk.run(partial(walk.merge, root, live, b""))
    return RestoredFiles(walk.restored, walk.removed, walk.undo, tuple(tree.losses.lines()))


def _names(path: bytes) -> _Names:
    names = tuple(name for name in path.split(b"/") if name not in (b"", b"."))
    if b".." in names:
        raise FsError(errno.EINVAL, f"{os.fsdecode(path)} contains `..`; name the path without it")
    return names


def _outermost(files: list[_Names]) -> list[_Names]:
    """The paths that are not inside another one."""
    kept: list[_Names] = []
    for names in sorted(files):
        if not kept or names[: len(kept[-1])] != kept[-1]:
            kept.append(names)
    return kept or [()]


def _is_directory(attr: Attr) -> bool:
    return stat.S_ISDIR(mode_of(attr))


def _original(attr: Attr) -> int:
    return namespace.split(attr.ino)[1]


def _not_a_directory(name: bytes) -> FsError:
    advice = "name the directory, the snapshot, and then the files. A restore follows no symbolic links"
    return FsError(errno.ENOTDIR, f"{os.fsdecode(name)} is not a directory; {advice}")


class _Tree(NamedTuple):
    """Requests as one user, about live inodes and those of snapshots."""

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
        """The directory at a path from the session's root, or 0."""
        ino = self.meta.root
        for name in names:
            if (found := await self.lookup(ino, name)) is None:
                return 0
            if not _is_directory(found):
                raise _not_a_directory(name)
            ino = found.ino
        return ino

    async def parent_of(self, names: _Names) -> int:
        if not (ino := await self.directory(names[:-1])):
            raise FsError(errno.ENOENT, f"the directory above {os.fsdecode(names[-1])} does not exist; create it first")
        return ino

    async def way(self, root: Attr, names: _Names) -> list[Attr]:
        """The root of a snapshot, and what each name of a path in it leads to."""
        way = [root]
        for name in names:
            if not _is_directory(way[-1]) or (found := await self.lookup(way[-1].ino, name)) is None:
                shown = os.fsdecode(b"/".join(names))
                raise FsError(errno.ENOENT, f"the snapshot has no {shown}; name files relative to its directory")
            way.append(found)
        return way

    async def entries(self, ino: int) -> dict[bytes, Attr]:
        found, after, page = dict[bytes, Attr](), 0, pb.Response()
        while not page.eof:
            asked = pb.ReadDir(ino=ino, after=after, limit=_PAGE, attrs=True, cred=self.cred)
            page = await self.meta.read(pb.Request(readdir=asked))
            for entry in page.entries:
                after = entry.cookie
                if (attr := parse(entry.attr) if entry.attr else await self.lookup(ino, entry.name)) is not None:
                    found[entry.name] = attr
        return found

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
        lists = [] if lacks_xattrs(attr) else [await self._value(attr, name) for name in acl.NAMES]
        return Permissions(attr.fields.uid, attr.fields.gid, mode_of(attr), *lists)

    async def own_protection(self, directory: Attr) -> list[Loss]:
        return protection.named_in(await self._value(directory, protection.ATTRIBUTE))

    async def _value(self, attr: Attr, name: bytes) -> bytes:
        with ignoring(errno.ENODATA, errno.EOPNOTSUPP, errno.EACCES):  # an ACL can always be read
            return (await self.meta.read(pb.Request(getxattr=pb.GetXattr(ino=attr.ino, name=name, cred=self.cred)))).data
        return b""

    def note(self, losses: Iterable[Loss], path: bytes) -> None:
        self.losses.add(losses, path.lstrip(b"/"))

    async def clone(self, old: Attr, parent: int, name: bytes, path: bytes) -> int:
        made = await self.meta.change(pb.Request(clone=pb.Clone(ino=old.ino, parent=parent, name=name, cred=self.cred)))
        self.losses.add_encoded(made.losses, path.lstrip(b"/"))
        return parse(made.attr).ino

    async def unlink(self, parent: int, name: bytes) -> None:
        await self.meta.change(pb.Request(unlink=pb.Unlink(parent=parent, name=name, cred=self.cred)))


_Step = Callable[[], Awaitable[None]]


class _Walk:
    """One restore in place. Steps wait on a stack, because a tree may be deeper than Python's. `path` arguments are for
    messages."""

    def __init__(self, tree: _Tree, at: Snapshots) -> None:
        self._tree, self._at = tree, at
        self._change, self._cred = tree.meta.change, tree.cred
        self._steps: list[_Step] = []
        self._links: dict[int, int] = {}  # files of the snapshot with several names -> their clones
        self._barriers: dict[int, list[Permissions]] = {}  # directories of the snapshot -> what no longer protects them
        self._undo_slot = 0
        self.undo = ""
        self.restored = self.removed = 0

    async def run(self, first: _Step) -> None:
        self._steps.append(first)
        while self._steps:
            await self._steps.pop()()

    @contextlib.contextmanager
    def _about(self, path: bytes) -> Iterator[None]:
        try:
            yield
        except FsError as error:
            why = f"{os.fsdecode(path).lstrip('/') or '.'}: {error.detail or os.strerror(error.errno)}"
            if self.undo:
                why += f". The restore is incomplete; the snapshot {self.undo} has what it replaced"
            raise FsError(error.errno, why) from error

    async def descend(self, parent: int, names: _Names, way: list[Attr], old_parent: Attr | None = None) -> None:
        """Restore the last name of a path, and create the directories before it that are missing."""
        path, tree = b"/".join(names), self._tree
        with self._about(path):
            above = [] if old_parent is None else [(old_parent, await tree.getattr(parent))]
            for depth, (name, old) in enumerate(zip(names[:-1], way, strict=False), 1):
                if (live := await self._tree.lookup(parent, name)) is None:
                    await self._find_barriers(old, above)
                    above.clear()  # the new directory protects everything below it
                    made = pb.MkDir(parent=parent, name=name, mode=stat.S_IRWXU, cred=self._cred)
                    live = parse((await self._change(pb.Request(mkdir=made))).attr)
                    # The servers protect a clone according to the permissions that its directories have at that moment.
                    wanted = self._settable(await self._confined(old), present := await tree.permissions(live))
                    writable = wanted.with_entries(acl.with_mode(wanted.entries(), wanted.mode | stat.S_IRWXU))
                    await self._set_permissions(live.ino, present, writable)
                    self._steps.append(partial(self._attributes, old, live.ino, b"/".join(names[:depth]), is_new=True))
                elif not _is_directory(live):
                    raise _not_a_directory(name)
                else:
                    above.append((old, live))
                parent = live.ino
            if _is_directory(way[-1]):
                await self._find_barriers(way[-1], above)
            self._plan(way[-1], await self._tree.lookup(parent, names[-1]), parent, names[-1], path)

    async def _find_barriers(self, directory: Attr, above: list[tuple[Attr, Attr]]) -> None:
        """Record what no longer protects a directory of the snapshot. `above`: its ancestors, each then and now."""
        pairs = [(await self._tree.permissions(old), await self._tree.permissions(live)) for old, live in above]
        left, entered = ([pair[side] for pair in pairs if pair[0] != pair[1]] for side in (0, 1))
        self._barriers[directory.ino] = protection.barriers_left(left, entered, self._cred.uid)

    async def merge(self, old: Attr, ino: int, path: bytes) -> None:
        with self._about(path):
            then, now = await self._tree.entries(old.ino), await self._tree.entries(ino)
            await self._close(old, ino, path)
        self._steps.append(partial(self._attributes, old, ino, path, is_new=False))
        for name, attr in reversed(then.items()):
            self._plan(attr, now.pop(name, None), ino, name, path + b"/" + name)
        for name, attr in now.items():  # these run first, and so free quota
            if not (_is_directory(attr) and inode_flags_of(attr) & TRASH):  # no snapshot has it, so it stays
                self._plan(None, attr, ino, name, path + b"/" + name)

    async def _close(self, old: Attr, ino: int, path: bytes) -> None:
        """Make a directory private until its files are back, if it admits more users than it did then."""
        then, now = await self._confined(old), await self._tree.permissions(await self._tree.getattr(ino))
        if self._cred.uid not in (0, now.uid):
            return
        self._note_reopened(then, now, path)
        if now.admitted_beyond(then, os.R_OK | os.X_OK) or (self._cred.uid == 0 and now.uid != then.uid):
            await self._save()
            await self._make_private(ino, now, self._settable(then, now))

    async def _confined(self, old: Attr) -> Permissions:
        """A directory's old permissions, reduced if a directory above it has been opened since, and is not restored."""
        return (await self._tree.permissions(old)).copied_by(self._cred.uid, self._barriers.get(old.ino, ()))

    def _note_reopened(self, then: Permissions, now: Permissions, path: bytes) -> None:
        if then.mode & ~now.mode & 0o077 or then.admitted_beyond(now, os.R_OK | os.X_OK):
            self._tree.note([Loss.REOPENED], path)

    def _settable(self, then: Permissions, now: Permissions) -> Permissions:
        """As much of a directory's old permissions as the user may give it."""
        if self._cred.uid == 0:
            return then
        groups = self._cred.gid, *self._cred.groups
        wanted = then.owned_by(now.uid, then.gid if then.gid in groups else now.gid)
        keeps_setgid = wanted == now or wanted.gid in groups  # a chmod by somebody outside the group clears it
        return wanted if keeps_setgid else wanted._replace(mode=wanted.mode & ~stat.S_ISGID)

    async def _make_private(self, ino: int, now: Permissions, owners: Permissions) -> None:
        valid, mode = FATTR_MODE | FATTR_UID | FATTR_GID, now.mode & 0o7000 | stat.S_IRWXU
        change = pb.SetAttr(ino=ino, valid=valid, mode=mode, uid=owners.uid, gid=owners.gid, cred=self._cred)
        await self._change(pb.Request(setattr=change))

    async def _set_permissions(self, ino: int, now: Permissions, wanted: Permissions) -> None:
        if wanted._replace(mode=now.mode) != now:  # a mixture of old and new could admit more than either
            await self._make_private(ino, now, wanted)
        for name, before, value in ((acl.DEFAULT, now.default, wanted.default), (acl.ACCESS, now.access, wanted.access)):
            if value != before:
                change = pb.SetXattr(ino=ino, name=name, value=value or acl.encode(()), cred=self._cred)
                await self._change(pb.Request(setxattr=change))
        if wanted != now:
            mode = pb.SetAttr(ino=ino, valid=FATTR_MODE, mode=wanted.mode & 0o7777, cred=self._cred)
            await self._change(pb.Request(setattr=mode))

    def _plan(self, old: Attr | None, live: Attr | None, parent: int, name: bytes, path: bytes) -> None:
        """Push the steps for one name, the last one first. A junction stays as it is."""
        if live is not None and inode_flags_of(live) & JUNCTION:
            return
        if old is not None and live is not None and _is_directory(old) == _is_directory(live):
            if _is_directory(old):
                self._steps.append(partial(self.merge, old, live.ino, path))
            elif (_original(old), old.version) != (live.ino, live.version):
                self._steps.append(partial(self._replace, old, live, parent, name, path))
            return
        if old is not None:
            self._steps.append(partial(self._add, old, parent, name, path))
        if live is not None:
            self._steps.append(partial(self._remove, live, parent, name, path))
            if _is_directory(live):
                self._steps.append(partial(self._empty, live.ino, path))

    async def _add(self, old: Attr, parent: int, name: bytes, path: bytes) -> None:
        with self._about(path):
            await self._copy(old, parent, name, path)
        self.restored += 1

    async def _copy(self, old: Attr, parent: int, name: bytes, path: bytes) -> None:
        if ino := self._links.get(old.ino):
            await self._change(pb.Request(link=pb.Link(ino=ino, parent=parent, name=name, cred=self._cred)))
            return
        ino = await self._tree.clone(old, parent, name, path)
        if old.fields.nlink > 1 and not _is_directory(old):
            self._links[old.ino] = ino

    async def _replace(self, old: Attr, live: Attr, parent: int, name: bytes, path: bytes) -> None:
        """Replace a file atomically by its old version, so that programs always find one version or the other."""
        staged = STAGED + b"%x" % _original(old)  # the same in each run, which so removes what a crash has left
        with self._about(path):
            await self._save()
            if await self._tree.lookup(parent, staged) is not None:
                await self._require_saved(parent, staged)
                await self._tree.unlink(parent, staged)
            with ignoring(errno.ENOENT):  # another program has removed it
                self._note_reopened(await self._tree.permissions(old), await self._tree.permissions(live), path)
            await self._copy(old, parent, staged, path)
            try:
                await self._require_saved(parent, name)
                moving = pb.Rename(parent=parent, name=staged, parent2=parent, name2=name, cred=self._cred)
                await self._change(pb.Request(rename=moving))
            except FsError:
                with contextlib.suppress(FsError):
                    await self._tree.unlink(parent, staged)
                raise
        self.restored += 1

    async def _empty(self, ino: int, path: bytes) -> None:
        with self._about(path):
            for name, attr in (await self._tree.entries(ino)).items():
                self._plan(None, attr, ino, name, path + b"/" + name)

    async def _remove(self, live: Attr, parent: int, name: bytes, path: bytes) -> None:
        with self._about(path):
            await self._require_saved(parent, name)
            if _is_directory(live):
                self._tree.note([loss for loss in await self._tree.own_protection(live) if loss in SETTINGS], path)
                await self._change(pb.Request(rmdir=pb.RmDir(parent=parent, name=name, cred=self._cred)))
            else:
                await self._tree.unlink(parent, name)
        self.removed += 1

    async def _attributes(self, old: Attr, ino: int, path: bytes, *, is_new: bool) -> None:
        """Give a directory the attributes of then, as far as the user may. It keeps its present quota and policy."""
        with self._about(path):
            tree, cred = self._tree, self._cred
            live = await tree.getattr(ino)
            if _original(old) != ino and (settings := await tree.own_protection(old)):
                kept = await tree.own_protection(live)
                tree.note([loss for loss in settings if loss not in kept], path)
            before, present = await tree.permissions(old), await tree.permissions(live)
            if cred.uid not in (0, present.uid):
                tree.note(before.lost_in(present, Loss.PERMISSIONS), path)
                return
            wanted, mtime_ns = self._settable(await self._confined(old), present), times_of(old)[1]
            tree.note(before.lost_in(wanted), path)
            then, now = await tree.xattrs(old), await tree.xattrs(live)
            if (then, wanted) != (now, present) and not is_new:
                await self._save()
            for name in now.keys() - then.keys():
                await self._change(pb.Request(removexattr=pb.RemoveXattr(ino=ino, name=name, cred=cred)))
            for name, value in then.items() - now.items():
                await self._change(pb.Request(setxattr=pb.SetXattr(ino=ino, name=name, value=value, cred=cred)))
            await self._set_permissions(ino, present, wanted)
            if mtime_ns != times_of(live)[1]:
                change = pb.SetAttr(ino=ino, valid=FATTR_MTIME, cred=cred)
                change.mtime_s, change.mtime_ns = wide_times.split(mtime_ns)
                await self._change(pb.Request(setattr=change))

    async def _save(self) -> None:
        if self.undo:
            return
        name = f"{UNDO}-{time.strftime('%Y%m%d-%H%M%S', time.gmtime())}-{secrets.token_hex(2)}"
        try:
            self._undo_slot = catalog.slot_of(await self._at.create(name.encode(), UNDO))
        except FsError as error:
            why = error.detail or os.strerror(error.errno)
            raise FsError(
                error.errno, f"cannot keep its present state in a snapshot: {why}. Restore under a new name (--to)"
            ) from error
        self.undo = name

    async def _require_saved(self, parent: int, name: bytes) -> None:
        """Raise EBUSY unless the undo snapshot has the data that this name has now."""
        await self._save()
        parents = namespace.number_in(self._undo_slot, parent), parent
        saved, live = await asyncio.gather(*[self._tree.lookup(one, name) for one in parents])
        if live is None:
            return
        if saved is None or (_original(saved), saved.fields.data_version) != (live.ino, live.fields.data_version):
            raise FsError(errno.EBUSY, "it changed during the restore; stop the program that writes it, and restore again")
