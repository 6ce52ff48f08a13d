"""Sets files aside whose changes the volume has refused, and names them (docs/concepts/leases.md, "Files that are set aside").

A copy goes to the first place that takes it: beside the file, a private directory at the mount's root, a private directory
on this machine. The plain data of an encrypted volume never goes to a disk.

Nobody may read a copy who could not read the file. But its ACL, its mode and the directories above it may have changed, or be
gone. So a copy is closed to everybody except its owner, and a private directory admits one user: the mount's own, or the
creator of a new file.

Requests go straight to the session. They must not wait for the journal, which waits for the copy.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import tempfile
from collections import deque
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from keelfs.base import user_namespace
from keelfs.base.errors import FsError
from keelfs.base.log import get_logger
from keelfs.client.attr import NS, Attr
from keelfs.client.blocks.url_source import FilePosition
from keelfs.client.data.draft import Draft, DraftPiece
from keelfs.client.files.open_files import OpenFile
from keelfs.client.operations import FATTR_MODE, FATTR_MTIME, FATTR_SIZE
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.session.slice_service import chunk_maps
from keelfs.objects.slices import CHUNK_BYTES, ZEROS, ChunkMap, SliceExtent
from keelfs.protos import meta_pb2 as pb

if TYPE_CHECKING:
    from keelfs.client.cache.dir_cache import DirCache
    from keelfs.client.data.data_path import StoreDataPath

#: A directory, and a name in it.
Name = tuple[int, bytes]

#: The copy of a larger file has only the refused writes.
BASE_BYTES_MAX: Final = 4 << 30
NAMED_MAX: Final = 1000
_NAMES_MAX: Final = 1 << 20
_NAME_BYTES: Final = 200  # leaves room for the suffix
_MEMORY: Final = Path("/dev/shm")
_SHARED: Final = Path("/var/tmp")

_log = get_logger(__name__)


class SetAside(NamedTuple):
    path: str
    place: str


class FileReopener(Protocol):
    """Reopening (reopening.py), as a replay of refused changes uses it."""

    def written(self) -> list[OpenFile]: ...
    def suspend(self, ino: int) -> OpenFile | None: ...
    def resume(self, file: OpenFile) -> None: ...


class SetAsideList:
    """What a client has set aside in all its volumes. `top`: its mountpoint or URL. `listing`: a file that gets a line for
    each file, for `keelfs umount`."""

    def __init__(self, top: str, listing: Path | None = None) -> None:
        self.top = top
        self.count = 0  # with those that are lost
        self.named: deque[SetAside] = deque(maxlen=NAMED_MAX)
        self._listing = listing

    def add(self, path: str, place: str, why: str) -> None:
        self.count += 1
        one = SetAside(_printable(path), _printable(place))
        self.named.append(one)
        line = f"set aside {one.path} as {one.place}: {_printable(why)}"
        _log.error(line)
        if self._listing is not None and self.count <= NAMED_MAX:
            with contextlib.suppress(OSError), self._listing.open("a") as listing:
                print(line, file=listing)


class SetAsideFiles:
    """Sets the refused files of one volume aside. `top`: the mountpoint or URL of its root."""

    def __init__(
        self, meta: MetaClient, data: StoreDataPath, files: FileReopener, dirs: DirCache, listed: SetAsideList, top: str
    ) -> None:
        self.meta = meta
        self.files = files
        self.listed = listed
        self._data = data
        self._dirs = dirs
        self._top = top.rstrip("/")
        self._block_bytes = meta.settings.block_bytes
        self._private: dict[int, Name] = {}  # the directories that `private_directory` has made
        self._of_user: dict[int, int] = {}
        self._local: dict[Path, Path] = {}

    # --- names ---

    def names(self) -> dict[int, Name]:
        """The last known name of each inode. This reads the whole directory cache."""
        return {ino: (parent, name) for ino, parent, name, _ in self._dirs.places()} | self._private

    async def learn(self, names: dict[int, Name], ino: int, parent: int = 0) -> None:
        """Ask the service for the missing names of an inode and the directories above it. After a takeover, none is known.
        `parent`: of a file."""
        seen = {0, self.meta.root}
        with contextlib.suppress(FsError):  # a directory is gone
            while ino not in seen:
                seen.add(ino)
                if ino not in names:
                    parent = parent or Attr((await self.ask(lookup=pb.Lookup(parent=ino, name=b".."))).attr).ino
                    names[ino] = (parent, unknown_name(ino))
                    await self._list(names, parent)
                ino, parent = names[ino][0], 0

    async def _list(self, names: dict[int, Name], parent: int) -> None:
        after = 0
        while len(names) < _NAMES_MAX:
            page = await self.ask(readdir=pb.ReadDir(ino=parent, after=after))
            for one in page.entries:
                if one.name not in (b".", b"..") and (one.ino not in names or names[one.ino][1] == unknown_name(one.ino)):
                    names[one.ino] = (parent, one.name)
            if page.eof or not page.entries:
                return
            after = page.entries[-1].cookie

    def path(self, name: Name, names: Mapping[int, Name]) -> str:
        """The path of a name from the mount's root. It begins with `[inode N]` if a directory's name is not known."""
        parent, parts, seen = name[0], [name[1]], {0, self.meta.root}
        while parent not in seen:
            seen.add(parent)
            parent, part = names.get(parent) or self._private.get(parent) or (0, unknown_name(parent))
            parts.append(part)
        return os.fsdecode(b"/".join(reversed(parts)))

    def place(self, name: Name, names: Mapping[int, Name]) -> str:
        return f"{self._top}/{self.path(name, names)}"

    async def private_directory(self, user: pb.Cred) -> int:
        """A directory at the mount's root that only this user may enter, because a file's own directory may have been what
        protected it. Raises FsError."""
        uid = user.uid
        if uid in self._of_user:
            with contextlib.suppress(FsError):
                request = pb.Lookup(parent=self.meta.root, name=self._private[self._of_user[uid]][1])
                if Attr((await self.ask(lookup=request)).attr).ino == self._of_user[uid]:
                    return self._of_user[uid]
        name = b"set-aside-%d-%b" % (uid, secrets.token_hex(4).encode())
        made = await self._change(mkdir=pb.MkDir(parent=self.meta.root, name=name, mode=0o700, cred=user))
        ino = self._of_user[uid] = Attr(made.attr).ino
        if made.HasField("lease"):
            self.meta.sender.send_frame(pb.ClientFrame(returned=[ino]))
        self._private[ino] = (self.meta.root, name)
        self._show(self._private[ino])
        return ino

    def _show(self, name: Name) -> None:
        """Tell this mount's caches of a new name. The service tells only other mounts."""
        self.meta.events.notification.emit(pb.Notification(inval_entry=pb.InvalEntry(parent=name[0], name=name[1])))

    # --- contents ---

    async def draft(self, attr: Attr, why: str, size: int) -> Draft:
        """A draft with the first `size` bytes that the volume has of a file."""
        draft, chunk = Draft(attr, why, size, lacks_base=size > BASE_BYTES_MAX), 0
        try:
            while chunk * CHUNK_BYTES < size and not draft.lacks_base:
                response = await self.ask(read_slices=pb.ReadSlices(ino=attr.ino, first_chunk=chunk, chunks=1))
                for index, known in chunk_maps(response).items():
                    for one in known.extents:
                        piece = self._piece(index, one, known, attr.ino)._replace(is_own=False)
                        if one.slice != ZEROS and piece.start < size:
                            draft.pieces.append(piece.within(0, size))
                chunk += max(response.chunk_count, 1)
        except FsError:
            draft.lacks_base = True
        return draft

    def commit(self, draft: Draft, commit: pb.CommitSlices) -> None:
        """Write a commit over a draft."""
        for new in commit.slices:
            extent = SliceExtent(new.pos, new.len, new.slice, new.off, new.size, bool(new.data))
            piece = self._piece(new.chunk, extent, ChunkMap((), {new.slice: new.data}), 0)
            draft.put(piece.start, piece.end, [piece] if new.slice else [])

    def _piece(self, chunk: int, extent: SliceExtent, known: ChunkMap, ino: int) -> DraftPiece:
        start = chunk * CHUNK_BYTES + extent.pos

        async def read(off: int, length: int) -> bytes:
            place = FilePosition(ino, start) if ino else None
            return await self._data.compactor().read(extent._replace(off=off, length=length), known, place)

        return DraftPiece(start, start + extent.length, extent.off, read)

    # --- copies ---

    async def keep_unsaved(self, file: OpenFile, why: str) -> None:
        """Set an open file aside, whose written data cannot be committed."""
        names = self.names()
        await self.learn(names, file.ino, file.attr.fields.parent)
        name = names.get(file.ino, (file.attr.fields.parent, unknown_name(file.ino)))
        draft = await self.draft(file.attr, why, min(file.data.size, file.attr.fields.size))
        await self.keep(draft, name, names, names, file)

    async def keep(
        self, draft: Draft, name: Name, wanted: Mapping[int, Name], real: Mapping[int, Name], file: OpenFile | None
    ) -> None:
        """Make a copy, with the unsaved data of `file`. `wanted` has the directories' names as programs know them, and `real`
        those in the volume."""
        for piece in file.data.unsaved() if file is not None else ():
            draft.put(piece.start, piece.end, [piece])
            draft.size = max(draft.size, piece.end)
        path, aside = self.path(name, wanted), name_aside(name[1])
        uid, gid = user_namespace.own_user()
        own_user = pb.Cred(uid=uid, gid=gid, skip_checks=True)
        for is_beside in (True, False) if await self._may_go_beside(draft) else (False,):
            with contextlib.suppress(FsError):
                parent = name[0] if is_beside else await self.private_directory(own_user)
                await self._to_volume(draft, (parent, aside))
                self.listed.add(path, self.place((parent, aside), real), draft.reason)
                return
        problem = ""
        for base in self._local_bases():
            try:
                self.listed.add(path, await self._to_disk(draft, base, aside), draft.reason)
                return
            except OSError as error:
                problem = str(error)
        self.listed.count += 1
        _log.error("a file is lost: neither the volume nor this machine takes it", path=path, why=draft.why, here=problem)

    async def _may_go_beside(self, draft: Draft) -> bool:
        """Whether the copy may go beside the file. False if another mount has given the file away, or has moved it and the copy
        has bytes from the new place."""
        known = draft.attr.fields
        try:
            now = Attr((await self.ask(getattr=pb.GetAttr(ino=known.ino))).attr).fields
        except FsError:
            return draft.is_own
        return now.uid == known.uid and (now.parent == known.parent or draft.is_own)

    async def _to_volume(self, draft: Draft, name: Name) -> None:
        """Write a draft to the volume. The copy gets its name when it is complete."""
        fields, owner = draft.attr.fields, _owner(draft.attr)
        ino = Attr((await self._change(tmpfile=pb.TmpFile(parent=name[0], mode=0o600, cred=owner))).attr).ino
        try:
            async for offset, block in draft.blocks(self._block_bytes):
                await self._store(ino, offset, block)
            valid, mtime_ns = FATTR_SIZE | FATTR_MODE | FATTR_MTIME, fields.mtime_s * NS + fields.mtime_nsec
            mtime_ns = max(min(mtime_ns, 2**63 - 1), -(2**63))
            last = pb.SetAttr(ino=ino, valid=valid, size=draft.size, mode=fields.mode & 0o700, mtime_ns=mtime_ns, cred=owner)
            await self._change(setattr=last)
            await self._change(link=pb.Link(ino=ino, parent=name[0], name=name[1], cred=owner))
            self._show(name)
        finally:
            self.meta.release(ino)

    async def _store(self, ino: int, offset: int, block: bytes) -> None:
        number, (chunk, pos), size = await self.meta.slice_ids.next(), divmod(offset, CHUNK_BYTES), len(block)
        try:
            digest = await self._data.transfers.pack_uploader.put(number, 0, block, lambda: True)
            new = pb.NewSlice(chunk=chunk, pos=pos, slice=number, size=size, len=size, digests=digest)
            await self._change(commit_slices=pb.CommitSlices(ino=ino, slices=[new]))
        finally:
            self.meta.slice_ids.settled(number)

    def _local_bases(self) -> list[Path]:
        if self._data.codec.is_encrypted:
            return [_MEMORY]
        own = Path(os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")) / "keelfs"
        return [one for one in (own, _SHARED, _MEMORY) if one.is_absolute() and not one.is_relative_to(self.listed.top)]

    async def _to_disk(self, draft: Draft, base: Path, name: bytes) -> str:
        fields, run = draft.attr.fields, asyncio.to_thread
        directory = await run(self._local_directory, base)
        target = directory / os.fsdecode(name)
        fd = await run(os.open, target, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        try:
            with os.fdopen(fd, "wb") as copy:
                async for offset, block in draft.blocks(self._block_bytes):
                    copy.seek(offset)
                    await run(copy.write, block)
                await run(copy.truncate, draft.size)
                with contextlib.suppress(OSError):
                    os.fchown(fd, fields.uid, fields.gid)
                os.fchmod(fd, fields.mode & 0o700)
                await run(os.fsync, fd)
        except OSError:
            await run(partial(target.unlink, missing_ok=True))
            raise
        return str(target)

    def _local_directory(self, base: Path) -> Path:
        """A directory that only this process's user may enter."""
        base.mkdir(mode=0o700, parents=True, exist_ok=True)
        found = self._local.get(base)
        if found is None or not found.is_dir() or found.lstat().st_uid != os.geteuid():
            found = self._local[base] = Path(tempfile.mkdtemp(prefix="keelfs-set-aside-", dir=base))
        return found

    def ask(self, **operation: object) -> asyncio.Future[pb.Response]:
        return self.meta.sender.send(pb.Request(**operation), change=False)  # type: ignore[arg-type]  # one field, by its name

    def _change(self, **operation: object) -> asyncio.Future[pb.Response]:
        return self.meta.sender.send(pb.Request(**operation), change=True)  # type: ignore[arg-type]  # one field, by its name


def unknown_name(ino: int) -> bytes:
    """What a path shows for an inode whose name is not known."""
    return b"[inode %d]" % ino


def name_aside(name: bytes) -> bytes:
    """A name that no file has."""
    return b"%b.set-aside-%b" % (name[:_NAME_BYTES], secrets.token_hex(4).encode())


def _owner(attr: Attr) -> pb.Cred:
    return pb.Cred(uid=attr.fields.uid, gid=attr.fields.gid, skip_checks=True)


def _printable(text: str) -> str:
    """One line of valid UTF-8."""
    return "".join(one if one.isprintable() else ascii(one)[1:-1] for one in text)
