"""Sends a journal's changes one by one after the service has refused one, and sets aside what it refuses again (invariant L7).

    a name cannot be made       the inode gets another name. It keeps its number, so later changes of it apply as they are
    contents cannot be changed  this and all later changes of the file go into a copy (files/set_aside.py)
    a file could not be moved   or linked: no later change may remove or replace it at its old name
    anything else               the change is left out, with a warning. It has no data

A change that was not applied may have been meant to keep others out of a file or a directory. That inode, with all below it,
is *exposed*. The replay applies nothing that the program may have done in reliance on the change:
- Writes to an exposed file go into a copy, also those that are still in the buffer.
- Nothing moves into an exposed directory, and what lacks its protection does not move to another directory.
- No permissions are widened on the way to an exposed inode, or below it.

Files are named at the end, because a later rename may still bring one to the place where its program wants it.
"""

from __future__ import annotations

import asyncio
import errno
import stat
from collections.abc import Awaitable, Callable
from itertools import zip_longest
from typing import Final, NamedTuple

from keelfs.base.errors import FsError
from keelfs.base.log import get_logger
from keelfs.client.attr import Attr
from keelfs.client.data.draft import Draft, DraftPiece
from keelfs.client.files.open_files import OpenFile
from keelfs.client.files.set_aside import Name, SetAsideFiles, name_aside, unknown_name
from keelfs.core import footprint
from keelfs.core.declaration import Does
from keelfs.core.entry import RENAME_EXCHANGE, RENAME_NOREPLACE, SetAttrValid
from keelfs.core.operations import changes_that
from keelfs.core.ops.fallocate import COLLAPSE_RANGE, INSERT_RANGE, PUNCH_HOLE, ZERO_RANGE
from keelfs.protos import meta_pb2 as pb

#: While another mount holds a directory or changes the same file, a change is tried again for a minute.
AGAIN_S: Final = 0.05
TRIES: Final = 1200

_NAMING: Final = changes_that(Does.ADD_NAME)
_REGRANTING: Final = changes_that(Does.REGRANT)
_EXPOSED: Final = FsError(errno.EIO, "an earlier change that may have been meant to keep others out was refused")

_log = get_logger(__name__)


class Made(NamedTuple):
    """A change that the mount has answered. `attr`, `name`: of the inode that it concerns, after the change."""

    request: pb.Request
    attr: bytes
    name: bytes = b""


class _Copy(NamedTuple):
    draft: Draft
    file: OpenFile | None


class JournalReplay:
    """Replays a failed journal. `send` applies a change, or raises FsError. `affected`: inodes that lack some change."""

    def __init__(self, aside_files: SetAsideFiles, send: Callable[[pb.Request], Awaitable[None]]) -> None:
        self.affected: set[int] = set()
        self.why = ""
        self._aside_files = aside_files
        self._send = send
        self._known = aside_files.names()
        self._wanted: dict[int, Name] = {}  # where programs believe the inodes to be
        self._real: dict[int, Name] = {}  # where some of them are instead
        self._reasons: dict[int, str] = {}  # and why
        self._occupied: dict[Name, int] = {}  # the old names of inodes whose renames were not applied
        self._unlinked: set[int] = set()  # inodes that lack a name which their program has given them
        self._exposed: set[int] = set()  # inodes with a refused change that may have been meant to keep others out
        self._shielding: set[int] = set()  # inodes whose place and permissions may be all that still protects one of those
        self._directories: set[int] = set()
        self._copies: dict[int, _Copy] = {}
        self._ownerless: dict[int, bytes] = {}  # packs whose first commit was refused, and their digests

    async def change(self, made: Made) -> None:
        """Replay the journal's next change."""
        request, attr = made.request, Attr(made.attr)
        kind = request.WhichOneof("op") or ""
        message, ino = getattr(request, kind), attr.ino
        if stat.S_ISDIR(attr.fields.mode):
            self._directories.add(ino)
        if kind in footprint.REMOVING and ino in self._real and self._wanted.get(ino) == (message.parent, message.name):
            message.parent, message.name = self._real[ino]
        await self._learn(ino, attr.fields.parent)
        if kind in _NAMING:
            await self._name(request, kind, attr)
        elif kind in footprint.REMOVING:
            await self._remove(request, kind, attr)
        else:
            if made.name:
                self._wanted.setdefault(ino, (attr.fields.parent, made.name))
            await self._alter(request, kind, attr)

    def forbids(self, request: pb.Request) -> bool:
        """Whether a change whose caller still waits builds on one that was set aside."""
        kind = request.WhichOneof("op") or ""
        if kind not in footprint.FIELDS or kind in footprint.NEUTRAL:
            return False
        message = getattr(request, kind)
        astray = {self._wanted.get(ino) for ino in (*self._real, *self._copies)} | self._occupied.keys()
        inodes = footprint.inodes(kind, message)
        if any(map(self._is_exposed, (*inodes, *footprint.parents(kind, message)))):
            return True
        is_copied = not self._copies.keys().isdisjoint(inodes)
        return is_copied or (kind in footprint.REMOVING and not astray.isdisjoint(footprint.names(kind, message)))

    async def _try(self, request: pb.Request, kind: str) -> FsError | None:
        """Send a change, unless it would destroy what a refused one has left in place. Returns why it was not applied."""
        if kind in footprint.REMOVING and (await self._hits_unmoved(request, kind) or await self._hits_unlinked(request, kind)):
            return FsError(errno.EIO, "the name belongs to a file that could not be moved away")
        for left in reversed(range(TRIES)):
            try:
                await self._send(request)
            except FsError as error:
                if error.errno != errno.EAGAIN or not left:
                    return error
                await asyncio.sleep(AGAIN_S)
            else:
                break
        return None

    async def _hits_unmoved(self, request: pb.Request, kind: str) -> bool:
        """Whether a change would remove a file that a refused rename left in place. The service cannot detect that."""
        names = footprint.names(kind, getattr(request, kind))
        for name, meant in zip_longest(names, request.expected_inodes[: len(names)]):
            ino = self._occupied.get(name, meant)
            if ino is not None and ino != meant and await self._leads_to(name, ino):
                return True
        return False

    async def _hits_unlinked(self, request: pb.Request, kind: str) -> bool:
        """Whether a change would take the old name of a file whose link was refused. That name then counts as its place."""
        name, victim = _last_name(request, kind), footprint.victim(request, kind)
        if victim not in self._unlinked or not await self._leads_to(name, victim):
            return False
        self._real[victim], self._occupied[name] = name, victim
        return True

    async def _note_unmoved(self, request: pb.Request) -> dict[Name, int]:
        """Record and return the names that a refused rename should have taken from their inodes."""
        moved = request.expected_inodes[: 2 if request.rename.flags & RENAME_EXCHANGE else 1]
        kept = dict(zip(footprint.names("rename", request.rename), moved, strict=False))
        self._occupied |= kept
        self._exposed.update(kept.values())
        for parent, _ in kept if request.rename.parent != request.rename.parent2 else ():
            await self._learn(parent)
            self._shielding.update(self._way_up(parent))
        return kept

    def _way_up(self, ino: int, parent: int = 0) -> list[int]:
        """The inode and the directories above it, as far as they are known. `parent`: its directory, if the caller knows it."""
        way: dict[int, None] = {}
        while ino and ino not in way:
            way[ino] = None
            ino, parent = parent or (self._wanted.get(ino) or self._known.get(ino) or (0,))[0], 0
        return list(way)

    async def _learn(self, ino: int, parent: int = 0) -> None:
        """Ask the service for the directories above an inode that `_is_exposed` would not find."""
        asked = {self._aside_files.meta.root}
        while self._exposed and (top := self._way_up(ino, parent)[-1]) not in asked:
            asked.add(top)
            await self._aside_files.learn(self._known, top)

    def _is_exposed(self, ino: int, parent: int = 0) -> bool:
        """Whether a change of the inode, or of a directory above it, was not applied. True if that is not known."""
        if not (self._exposed and ino):
            return False
        way = self._way_up(ino, parent)
        return self._aside_files.meta.root not in way or not self._exposed.isdisjoint(way)

    def _is_file_exposed(self, attr: Attr) -> bool:
        """Whether a file is exposed (`_is_exposed`). If it has several names, any of them may be."""
        if attr.fields.nlink != 1 and not stat.S_ISDIR(attr.fields.mode):
            return attr.ino in self._exposed or bool(self._exposed and attr.fields.nlink)
        return self._is_exposed(attr.ino, attr.fields.parent)

    async def _exposes(self, request: pb.Request, kind: str, ino: int) -> bool:
        """Whether a rename or a link would bring something within reach of those whom a refused change should keep out."""
        if kind == "link":
            moves = [(ino, request.link.parent)]
        elif kind == "rename" and request.rename.parent != request.rename.parent2:
            moves = [(ino, request.rename.parent2)]
            if request.rename.flags & RENAME_EXCHANGE:
                moves += [(other, request.rename.parent) for other in request.expected_inodes[1:2]]
        else:
            return False
        for _, directory in moves:
            await self._learn(directory)
        return any(moved in self._shielding or self._is_exposed(directory) for moved, directory in moves)

    async def _leave_out(self, kind: str, attr: Attr, error: FsError) -> None:
        """Give up a change without data. Any but a link may have been meant to keep others out, so its inode is exposed."""
        name = self._wanted.get(attr.ino) or self._known.get(attr.ino) or (0, unknown_name(attr.ino))
        path = self._aside_files.path(name, self._known | self._wanted)
        if kind != "link":
            self._exposed.add(attr.ino)
            await self._learn(attr.ino, attr.fields.parent)
            self._shielding.update(self._way_up(attr.ino, attr.fields.parent))
        _log.warning("a change without data was not applied", change=kind, path=path, why=self._note(attr, error))

    def _note(self, attr: Attr, error: FsError) -> str:
        """Have an fsync of the inode, or of its directory, report a refusal. Returns the reason."""
        self.affected.update((attr.ino, attr.fields.parent))
        self.why = error.detail or str(error)
        return self.why

    # --- names ---

    async def _name(self, request: pb.Request, kind: str, attr: Attr) -> None:
        """Replay a change that gives an inode a name."""
        ino, wanted = attr.ino, _last_name(request, kind)
        if ino in self._copies:  # the name must not lead to what the volume has of the file
            self._wanted[ino] = wanted
            self.affected.add(wanted[0])
            await self._note_unmoved(request)
            return
        self._forget_if_in_place(footprint.victim(request, kind))
        error = _EXPOSED if await self._exposes(request, kind, ino) else await self._try(request, kind)
        if error is None:
            if kind != "link" or ino not in self._real:
                self._wanted[ino] = wanted
                self._real.pop(ino, None)
        elif request.rename.flags & RENAME_EXCHANGE:
            await self._refuse_exchange(request, attr, error)
        else:
            self._wanted[ino], self._reasons[ino] = wanted, self._note(attr, error)
            await self._rescue(request, kind, attr, error)

    async def _rescue(self, request: pb.Request, kind: str, attr: Attr, error: FsError) -> None:
        """Keep an inode whose name was refused: under another name, in a copy, or at its old name. The program was told long
        ago that the change succeeded, so it is left out only if none of these is possible."""
        message, ino = getattr(request, kind), attr.ino
        real = None if error is _EXPOSED else await self._name_aside(request, kind, attr)
        if real is not None:
            self._real[ino] = real
        elif kind in footprint.CREATING and (kind == "symlink" or stat.S_ISREG(attr.fields.mode)):
            draft = await self._copy(attr, error, 0)
            if kind == "symlink":  # the copy is a file with its target
                draft.size = len(target := message.target)
                draft.put(0, draft.size, [DraftPiece(0, draft.size, 0, lambda off, length: _part(target, off, length))])
        elif kind == "rename" and await self._leads_to((message.parent, message.name), ino):
            self._real[ino] = (message.parent, message.name)
            await self._note_unmoved(request)
        else:
            if kind == "link":
                self._unlinked.add(ino)
            else:
                self._real.pop(ino, None)
            await self._leave_out(kind, attr, error)

    async def _refuse_exchange(self, request: pb.Request, attr: Attr, error: FsError) -> None:
        """Report a refused exchange. Either file may have the new data, so both stay where they are."""
        aside_files, names, why = self._aside_files, self._known | self._wanted, self._note(attr, error)
        kept = await self._note_unmoved(request)
        for (real, ino), wanted in zip(kept.items(), reversed(kept), strict=True):
            if await self._leads_to(real, ino):
                aside_files.listed.add(aside_files.path(wanted, names), aside_files.place(real, names | self._real), why)

    def _forget_if_in_place(self, ino: int) -> None:
        """Forget the wanted name of an inode that a rename is about to replace, if the inode is at that name."""
        if ino not in self._real and ino not in self._copies and ino not in self._unlinked:
            self._wanted.pop(ino, None)

    async def _name_aside(self, request: pb.Request, kind: str, attr: Attr) -> Name | None:
        """Send a change again with another name, and then in a private directory. Returns the name that the inode has got."""
        message = getattr(request, kind)
        parent, name = self._wanted[attr.ino][0], name_aside(self._wanted[attr.ino][1])
        if kind == "rename":
            message.name2, message.flags = name, RENAME_NOREPLACE
            del request.expected_inodes[1:]
        else:
            message.name = name
        error = await self._try(request, kind)
        if error is not None and error.errno in (errno.ENOENT, errno.EDQUOT) and kind in footprint.CREATING:
            try:
                creator = pb.Cred(uid=attr.fields.uid, gid=attr.fields.gid, skip_checks=True)  # can enter the directory
                parent = message.parent = await self._aside_files.private_directory(creator)
            except FsError:
                return None
            error = await self._try(request, kind)
        return (parent, name) if error is None else None

    async def _leads_to(self, name: Name, ino: int) -> bool:
        try:
            return Attr((await self._aside_files.ask(lookup=pb.Lookup(parent=name[0], name=name[1]))).attr).ino == ino
        except FsError:
            return False

    async def _remove(self, request: pb.Request, kind: str, attr: Attr) -> None:
        """Replay an unlink or an rmdir. A name that is gone already is no loss."""
        ino, error = attr.ino, await self._try(request, kind)
        if error is not None and error.errno != errno.ENOENT:
            self._wanted.setdefault(ino, _last_name(request, kind))
            await self._leave_out(kind, attr, error)
        if error is None and not attr.fields.nlink and ino not in self._copies:
            self._wanted.pop(ino, None)
            self._real.pop(ino, None)

    # --- contents and attributes ---

    async def _alter(self, request: pb.Request, kind: str, attr: Attr) -> None:
        """Replay a change of contents or attributes. From the first refused data on, a file's changes go into its copy."""
        copy = self._copies.get(attr.ino)
        first = self._give_pack_an_owner(request.commit_slices) if kind == "commit_slices" else None
        if copy is not None:
            draft = copy.draft
        else:
            has_data = kind in footprint.WRITING or (kind == "setattr" and request.setattr.valid & SetAttrValid.SIZE)
            is_exposed = self._is_file_exposed(attr)
            is_forbidden = is_exposed and has_data
            if not is_forbidden and (is_exposed or attr.ino in self._shielding):
                is_forbidden = await self._may_reveal(request, kind)
            error = _EXPOSED if is_forbidden else await self._try(request, kind)
            if error is None:
                return
            if not has_data:
                await self._leave_out(kind, attr, error)
                return
            is_collapse = kind == "fallocate" and request.fallocate.mode == COLLAPSE_RANGE
            draft = await self._copy(attr, error, attr.fields.size + (request.fallocate.length if is_collapse else 0))
        if first is not None:
            self._ownerless[first.slice] = first.digests
        self._write(draft, request, kind)
        draft.attr = attr
        draft.resize(attr.fields.size)

    async def _may_reveal(self, request: pb.Request, kind: str) -> bool:
        """Whether a change may let others read something: more permissions, another owner, the value of an attribute."""
        if kind != "setattr":
            return kind in _REGRANTING
        change = request.setattr
        if change.valid & (SetAttrValid.UID | SetAttrValid.GID):
            return True
        if not change.valid & SetAttrValid.MODE:
            return False
        try:
            mode = Attr((await self._aside_files.ask(getattr=pb.GetAttr(ino=change.ino))).attr).fields.mode
        except FsError:
            mode = 0
        return bool(change.mode & ~mode & (stat.S_IRWXG | stat.S_IRWXO))

    def _give_pack_an_owner(self, commit: pb.CommitSlices) -> pb.NewSlice | None:
        """Let a commit replace its pack's first one, if that was refused. Returns its slice if it is the first."""
        first = commit.slices[0] if commit.slices else None
        if first is not None and first.slice in self._ownerless:
            first.digests = self._ownerless.pop(first.slice)
            for one in commit.slices:
                one.joins = False
        return first if first is not None and first.slice and not first.joins and not first.data else None

    async def _copy(self, attr: Attr, error: FsError, size: int) -> Draft:
        file = self._aside_files.files.suspend(attr.ino)
        draft = await self._aside_files.draft(attr, self._note(attr, error), size)
        self._copies[attr.ino] = _Copy(draft, file)
        return draft

    def _write(self, draft: Draft, request: pb.Request, kind: str) -> None:
        if kind == "commit_slices":
            self._aside_files.commit(draft, request.commit_slices)
        elif kind == "fallocate":
            mode, start, length = request.fallocate.mode, request.fallocate.offset, request.fallocate.length
            if mode == COLLAPSE_RANGE:
                draft.shift(start + length, -length)
            elif mode == INSERT_RANGE:
                draft.shift(start, length)
            elif mode & (PUNCH_HOLE | ZERO_RANGE):
                draft.put(start, start + length)
        else:
            assert kind not in footprint.WRITING, f"the copy would lack what {kind} has written"

    # --- the end ---

    async def finish(self) -> None:
        """Make the copies, and name every file that is not where its program has put it."""
        await self._copy_buffered()
        aside_files, wanted = self._aside_files, self._known | self._wanted
        for ino in (*self._copies, *self._real):
            await aside_files.learn(wanted, ino, self._copies[ino].draft.attr.fields.parent if ino in self._copies else 0)
        real = wanted | self._real
        for ino, (draft, file) in self._copies.items():
            try:
                await aside_files.keep(draft, wanted.get(ino, (0, unknown_name(ino))), wanted, real, file)
            finally:
                if file is not None:
                    aside_files.files.resume(file)
        for ino, name in self._wanted.items() if self._real else ():
            why = self._reason(ino, wanted)
            if why and ino not in self._copies and (ino in self._real or ino not in self._directories):
                self.affected.add(ino)
                aside_files.listed.add(aside_files.path(name, wanted), aside_files.place(real[ino], real), why)

    async def _copy_buffered(self) -> None:
        """Begin a copy of each exposed file that has written data in the buffer."""
        for file in self._aside_files.files.written() if self._exposed else ():
            await self._learn(file.ino, file.attr.fields.parent)
            if file.dirty and file.ino not in self._copies and self._is_file_exposed(file.attr):
                await self._copy(file.attr, _EXPOSED, min(file.data.size, file.attr.fields.size))

    def _reason(self, ino: int, names: dict[int, Name]) -> str:
        """Why the inode or a directory above it has another name; empty if none has."""
        seen = set()
        while ino not in self._real and ino in names and ino not in seen:
            seen.add(ino)
            ino = names[ino][0]
        return self._reasons[ino] if ino in self._real else ""


def _last_name(request: pb.Request, kind: str) -> Name:
    """The name that a change makes or removes. Of a rename: the target."""
    return footprint.names(kind, getattr(request, kind))[-1]


async def _part(data: bytes, off: int, length: int) -> bytes:
    return data[off : off + length]
