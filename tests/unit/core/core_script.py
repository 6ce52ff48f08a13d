"""The script language of the golden scenarios: each line is a command, and yields one line of output.

Paths are absolute; `#7` is inode 7; `x*256` in a name is 256 times x, `\\0` a NUL, and a word of two quotes is empty.
`as 1000:1000,2000` makes what follows enforce permissions for that user; `as root` enforces for root; `as kernel`
enforces nothing (the default).
"""

from __future__ import annotations

import errno
import re
import stat
from collections.abc import Callable

from keelfs.core import codec, invariants, keys, reads
from keelfs.core import entry as e
from keelfs.core.entry import ROOT, Cred, Item, Result, SetAttrValid
from keelfs.core.errors import FsError
from keelfs.core.model import Ino, Inode, Limits
from keelfs.core.space import quotas
from keelfs.core.space.accounts import DEFAULT_ID
from tests.kit import acl_text
from tests.kit.core.core_world import SECOND, World
from tests.unit.core.staged_clone import StagedClone

#: Inode flags.
INODE_FLAGS = {"i": 0x10, "a": 0x20, "d": 0x40, "A": 0x80, "S": 0x08, "c": 0x04}
FLAGS = {"": 0, "noreplace": 1, "exchange": 2, "both": 3, "whiteout": 4, "whiteout-noreplace": 5}
ACLS = {"access": acl_text.ACCESS.encode(), "default": acl_text.DEFAULT.encode()}
XATTR_FLAGS = {"": 0, "create": 1, "replace": 2, "both": 3, "bad": 4}
TYPES = {
    "reg": stat.S_IFREG,
    "fifo": stat.S_IFIFO,
    "sock": stat.S_IFSOCK,
    "chr": stat.S_IFCHR,
    "blk": stat.S_IFBLK,
    "dir": stat.S_IFDIR,
    "lnk": stat.S_IFLNK,
    "none": 0,
}
LETTERS = {value >> 12: name for name, value in TYPES.items()}


def expand(word: str) -> bytes:
    if word == '""':
        return b""
    word = re.sub(r"(.)\*(\d+)", lambda match: match[1] * int(match[2]), word)
    return word.replace("\\0", "\0").encode()


class Script:
    def __init__(self, settings_json: str = "{}") -> None:
        self.world = World(settings_json)
        self.cred = ROOT
        self.umask = 0o022
        self.item: tuple[int, int] | None = None

    def run(self, line: str) -> str:
        """Run a command and return its output, followed by `!!` and a description for each broken invariant."""
        answer = self.run_unchecked(line)
        return answer + "".join(f" !! {violation}" for violation in invariants.check(self.world.txn))

    def run_unchecked(self, line: str) -> str:
        verb, *words = line.split()
        method: Callable[..., str] = getattr(self, "do_" + verb.replace("-", "_"))
        try:
            return method(*words)
        except FsError as refusal:
            return errno.errorcode[refusal.errno]

    # --- helpers ------------------------------------------------------------------------------------------------------

    def ino(self, path: str) -> Ino:
        if path.startswith("#"):
            return Ino(int(path[1:]))
        return reads.resolve(self.world.txn, self.world.root, expand(path)).ino

    def inode(self, path: str) -> Inode:
        return reads.getattr(self.world.txn, self.ino(path))

    def place(self, path: str) -> tuple[Ino, bytes]:
        """Split a path at its last slash into the parent's inode and the name. The parent may be written as `#7`."""
        parent, _, name = path.rpartition("/")
        return self.ino(parent or "/"), expand(name or '""')

    def apply(self, op: e.Op) -> Result:
        if self.item is None:
            return self.world.do(op)
        seq, acked = self.item
        return self.world.apply(Item(self.world.session, seq, acked, op))[0]

    def answer(self, op: e.Op, show: Callable[[Result], str] | None = None) -> str:
        result = self.apply(op)
        if result.errno:
            return errno.errorcode[result.errno]
        return show(result) if show else "ok " + self.show(result)

    def show(self, result: Result) -> str:
        parts = []
        if result.inode is not None:
            parts.append(self.describe(result.inode))
        if result.parent is not None:
            parts.append(f"parent={result.parent.ino}:{result.parent.nlink}")
        if result.parent2 is not None:
            parts.append(f"parent2={result.parent2.ino}:{result.parent2.nlink}")
        if result.other is not None:
            parts.append(f"other={result.other.ino}:{result.other.nlink}")
        if result.existed:
            parts.append("existed")
        if result.first or result.count:
            parts.append(f"first={result.first} count={result.count}")
        return " ".join(parts)

    @staticmethod
    def describe(inode: Inode) -> str:
        kind = LETTERS[inode.mode >> 12]
        return f"#{inode.ino} {kind} {inode.mode & 0o7777:04o} {inode.uid}:{inode.gid} nlink={inode.nlink} size={inode.size}"

    # --- callers and sessions -------------------------------------------------------------------------------------------------

    def do_as(self, caller: str) -> str:
        if caller == "kernel":
            self.cred = ROOT
        elif caller == "root":
            self.cred = Cred(0, 0)
        else:
            uid, gid, *groups = (int(number) for number in re.split("[:,]", caller))
            self.cred = Cred(uid, gid, tuple(groups))
        return "ok"

    def do_umask(self, mask: str) -> str:
        self.umask = int(mask, 8)
        return "ok"

    def do_send(self, seq: str, acked: str, *words: str) -> str:
        """A command with a seq: `send 3 acked=1 mkdir /a 0755`."""
        self.item = (int(seq), int(acked.removeprefix("acked=")))
        try:
            return getattr(self, "do_" + words[0])(*words[1:])
        finally:
            self.item = None

    def do_results(self) -> str:
        return str(reads.results_kept(self.world.txn, self.world.session))

    def do_close_session(self) -> str:
        return "ok " + self.show(self.world.serve(e.CloseSession(self.world.session, True)))

    def do_open_session(self) -> str:
        self.world.session = self.world.open_session()
        return f"ok {self.world.session}"

    # --- names --------------------------------------------------------------------------------------------------------

    def do_create(self, path: str, mode: str, option: str = "", ino: str = "0") -> str:
        parent, name = self.place(path)
        return self.answer(e.Create(parent, name, int(mode, 8), self.umask, option == "excl", self.cred, int(ino)))

    def do_tmpfile(self, path: str, mode: str) -> str:
        return self.answer(e.TmpFile(self.ino(path), int(mode, 8), self.umask, self.cred))

    def do_mkdir(self, path: str, mode: str) -> str:
        parent, name = self.place(path)
        return self.answer(e.MkDir(parent, name, int(mode, 8), self.umask, self.cred))

    def do_mknod(self, path: str, kind: str, mode: str, rdev: str = "0") -> str:
        parent, name = self.place(path)
        return self.answer(e.MkNod(parent, name, TYPES[kind] | int(mode, 8), self.umask, int(rdev), self.cred))

    def do_symlink(self, target: str, path: str) -> str:
        parent, name = self.place(path)
        return self.answer(e.SymLink(parent, name, expand(target), self.cred))

    def do_readlink(self, path: str) -> str:
        return reads.readlink(self.world.txn, self.ino(path)).decode()

    def do_link(self, old: str, new: str) -> str:
        ino = self.ino(old)
        parent, name = self.place(new)
        return self.answer(e.Link(ino, parent, name, self.cred))

    def do_unlink(self, path: str) -> str:
        return self.answer(e.Unlink(*self.place(path), self.cred))

    def do_rmdir(self, path: str) -> str:
        return self.answer(e.RmDir(*self.place(path), self.cred))

    def do_rename(self, old: str, new: str, flags: str = "") -> str:
        return self.answer(e.Rename(*self.place(old), *self.place(new), FLAGS[flags], self.cred))

    def do_clone(self, source: str, target: str, pieces: str = "3") -> str:
        """Clone in steps of `pieces` pieces each, as the leader does."""
        parent, name = self.place(target)
        result = StagedClone(self.world, self.ino(source), parent, name, self.cred).run(int(pieces))
        return errno.errorcode[result.errno] if result.errno else "ok " + self.show(result)

    # --- attributes ---------------------------------------------------------------------------------------------------

    def setattr(
        self, path: str, valid: int, mode: int = 0, uid: int = 0, gid: int = 0, size: int = 0, at: int = 0, mt: int = 0
    ) -> str:
        return self.answer(e.SetAttr(self.ino(path), valid, mode, uid, gid, size, at, mt, 0, self.cred))

    def do_chmod(self, path: str, mode: str) -> str:
        return self.setattr(path, SetAttrValid.MODE, mode=int(mode, 8))

    def do_chown(self, path: str, uid: str, gid: str) -> str:
        valid = (SetAttrValid.UID if uid != "-" else 0) | (SetAttrValid.GID if gid != "-" else 0)
        return self.setattr(path, valid, uid=int(uid.replace("-", "0")), gid=int(gid.replace("-", "0")))

    def do_truncate(self, path: str, size: str, kill: str = "") -> str:
        return self.setattr(path, SetAttrValid.SIZE | (SetAttrValid.KILL_SUIDGID if kill else 0), size=int(size))

    def do_utimens(self, path: str, atime: str, mtime: str) -> str:
        valid = 0
        for word, explicit_bit, now_bit in (
            (atime, SetAttrValid.ATIME, SetAttrValid.ATIME_NOW),
            (mtime, SetAttrValid.MTIME, SetAttrValid.MTIME_NOW),
        ):
            valid |= {"omit": 0, "now": now_bit}.get(word, explicit_bit)
        numbers = [int(word) if word not in ("now", "omit") else 0 for word in (atime, mtime)]
        return self.setattr(path, valid, at=numbers[0], mt=numbers[1])

    def do_note_reads(self, ago: str, *paths: str) -> str:
        """Report reads that happened `ago` seconds before the entry. A negative value models a reader whose clock is ahead."""
        inodes = tuple(self.ino(path) for path in paths)
        return self.answer(e.NoteReads(inodes, self.world.now_ns + (1 - int(ago)) * 1_000_000_000))

    def do_touch(self, path: str) -> str:
        """Call utimensat(2) without times. The kernel sends this with ATIME, MTIME and both NOW bits set."""
        both = SetAttrValid.ATIME | SetAttrValid.MTIME
        return self.setattr(path, both | SetAttrValid.ATIME_NOW | SetAttrValid.MTIME_NOW)

    def do_flags(self, path: str, letters: str) -> str:
        """Set inode flags by their lsattr(1) letters. `-` means no flags, and `c` is an unsupported flag."""
        return self.answer(
            e.SetFlags(self.ino(path), sum(INODE_FLAGS[letter] for letter in letters if letter != "-"), self.cred), self.letters
        )

    def do_lsattr(self, path: str) -> str:
        return self.letters(Result(inode=reads.getattr(self.world.txn, self.ino(path))))

    @staticmethod
    def letters(result: Result) -> str:
        assert result.inode is not None
        return "".join(letter for letter, bit in INODE_FLAGS.items() if result.inode.flags & bit) or "-"

    def do_stat(self, path: str) -> str:
        inode = reads.getattr(self.world.txn, self.ino(path))
        return f"{self.describe(inode)} allocated={inode.allocated} parent={inode.parent}"

    def do_times(self, path: str) -> str:
        """Show the times in seconds relative to the scripted clock, which advances by 1 s per command.

        `d` is the data version, relative to the current log index.
        """
        inode = reads.getattr(self.world.txn, self.ino(path))
        since = [str((ns - self.world.now_ns) // 1_000_000_000) for ns in (inode.atime_ns, inode.mtime_ns, inode.ctime_ns)]
        return f"atime={since[0]} mtime={since[1]} ctime={since[2]} d={inode.data_version - self.world.index}"

    def do_access(self, path: str, mask: str) -> str:
        reads.access(self.world.txn, self.ino(path), int(mask), self.cred)
        return "ok"

    def do_open(self, path: str, flags: str) -> str:
        reads.open_check(self.world.txn, self.ino(path), int(flags), self.cred)
        return "ok"

    def do_lookup(self, path: str) -> str:
        parent, name = self.place(path)
        return self.describe(reads.lookup(self.world.txn, parent, name, self.cred))

    def do_ls(self, path: str, after: str = "0", limit: str = "100") -> str:
        page = reads.readdir(self.world.txn, self.ino(path), int(after), int(limit), cred=self.cred)
        names = [f"{entry.name.decode()}@{entry.cookie}" for entry in page.entries]
        return " ".join([*names, "eof" if page.eof else "more"])

    def do_paths(self, path: str) -> str:
        return " ".join(inode_path.decode() for inode_path in reads.paths(self.world.txn, self.ino(path))) or "none"

    # --- extended attributes -------------------------------------------------------------------------------------------

    def do_setxattr(self, path: str, name: str, value: str, flags: str = "") -> str:
        op = e.SetXattr(self.ino(path), expand(name), expand(value), XATTR_FLAGS[flags], self.cred)
        return self.answer(op, lambda _: "ok")

    def do_removexattr(self, path: str, name: str) -> str:
        return self.answer(e.RemoveXattr(self.ino(path), expand(name), self.cred), lambda _: "ok")

    def do_getxattr(self, path: str, name: str) -> str:
        return reads.getxattr(self.world.txn, self.ino(path), expand(name), self.cred).decode() or '""'

    def do_listxattr(self, path: str) -> str:
        return " ".join(name.decode() for name in reads.listxattr(self.world.txn, self.ino(path))) or "none"

    # --- access control lists -----------------------------------------------------------------------------------------

    def do_setfacl(self, path: str, text: str, acl_type: str = "access", option: str = "") -> str:
        """Set an ACL: `setfacl /f u::rw-,u:1000:r--,g::r--,m::r--,o::---`. `-` is an empty ACL, and `0x...` gives raw bytes."""
        value = bytes.fromhex(text[2:]) if text.startswith("0x") else acl_text.to_bytes(text)
        return self.answer(
            e.SetXattr(self.ino(path), ACLS[acl_type], value, 0, self.cred, e.OwnerCheck(clears_setgid=option == "kill"))
        )

    def do_rmfacl(self, path: str, acl_type: str = "access") -> str:
        return self.answer(e.RemoveXattr(self.ino(path), ACLS[acl_type], self.cred))

    def do_getfacl(self, path: str, acl_type: str = "access") -> str:
        return acl_text.to_text(reads.getxattr(self.world.txn, self.ino(path), ACLS[acl_type], self.cred))

    def do_acls(self) -> str:
        """List every stored ACL with its reference count."""
        stored_acls = [codec.decode_acl(value) for _, value in self.world.txn.scan(keys.ACL)]
        return " ".join(f"{stored_acl.uses}*{acl_text.to_text(stored_acl.value)}" for stored_acl in stored_acls) or "none"

    # --- data ---------------------------------------------------------------------------------------------------------

    def do_allocate(self, kind: str, count: str) -> str:
        return self.answer(e.AllocateIds({"inodes": 1, "slices": 2}.get(kind, 3), int(count)))

    def do_write(self, path: str, file_range: str, slice_id: str, slice_range: str = "", option: str = "") -> str:
        """`write /f 0:100+50 7 60@10 kill`: chunk 0, 50 bytes at 100, from byte 10 of slice 7, which has 60 bytes."""
        chunk, pos, length = (int(number) for number in re.split("[:+]", file_range))
        size, off = (int(number) for number in (slice_range or f"{length}@0").split("@"))
        data = b"i" * size if option == "inline" else b""
        new = e.NewSlice(chunk, pos, int(slice_id), size, off, length, data)
        return self.answer(e.CommitSlices(self.ino(path), (new,), 0, option == "kill"))

    def do_extents(self, path: str, first: str = "0", chunks: str = "4") -> str:
        slices = reads.read_slices(self.world.txn, self.ino(path), int(first), int(chunks))
        parts = [
            f"{index}:{extent.pos}+{extent.length}={extent.slice}@{extent.off}{'i' if extent.inline else ''}"
            for index, chunk in sorted(slices.chunks.items())
            for extent in chunk
        ]
        return " ".join(parts) or "none"

    def do_orphans(self) -> str:
        return " ".join(str(ino) for ino in reads.orphans(self.world.txn)) or "none"

    def do_pending_deletions(self) -> str:
        return " ".join(f"{deletion.slice}:{deletion.size}" for deletion in reads.pending_deletions(self.world.txn)) or "none"

    def do_finish(self, *slices: str) -> str:
        return self.answer(e.FinishDeletes(tuple(int(slice_id) for slice_id in slices)))

    def do_reap(self, inodes: str, chunk_limit: str = "100") -> str:
        return "ok " + self.show(self.world.serve(e.Reap(tuple(int(ino) for ino in inodes.split(",")), int(chunk_limit))))

    def do_statfs(self) -> str:
        usage, settings = reads.statfs(self.world.txn, self.world.volume)
        return f"bytes={usage.bytes}/{settings.capacity_bytes} inodes={usage.inodes}/{settings.capacity_inodes}"

    # --- quotas -------------------------------------------------------------------------------------------------------

    def do_quota(self, account_name: str, *limits: str) -> str:
        """Set a quota: `quota /d bytes=8192 soft_inodes=3 grace_s=9`, `quota u1000 none` or `quota g* inodes=5`.

        `*` sets the default for new users or groups.
        """
        kind = {"u": e.QUOTA_USER, "g": e.QUOTA_GROUP}.get(account_name[0], e.QUOTA_DIRECTORY)
        if kind == e.QUOTA_DIRECTORY:
            number: int = self.ino(account_name)
        elif account_name[1:] == "*":
            number = DEFAULT_ID
        else:
            number = int(account_name[1:])
        fields = {name: int(value) for name, value in (word.split("=") for word in limits if word != "none")}
        result = self.world.serve(e.SetQuota(self.world.volume, kind, number, Limits(**fields) if fields else None))
        return errno.errorcode[result.errno] if result.errno else "ok"

    def do_held(self, account_name: str) -> str:
        """Show the usage of a directory, a user (`u1000`) or a group (`g1000`)."""
        txn = self.world.txn
        if account_name[0] in "ug":
            account = quotas.of_owner(txn, self.world.volume, account_name[0].encode(), int(account_name[1:]))
        else:
            account = quotas.of_directory(txn, self.ino(account_name))
        soft_marker = " soft" if account.since_ns else ""
        return f"bytes={account.bytes} files={account.files} dirs={account.dirs}{soft_marker}"

    # --- the trash ----------------------------------------------------------------------------------------------------

    def do_keep(self, days: str) -> str:
        """Set for how many days the trash keeps removed files."""
        return self.do_set_volume(str(self.world.volume), f'{{"trash_days":{days}}}')

    def do_wait(self, time: str) -> str:
        """Advance the clock by a number of seconds: `wait 3600`."""
        self.world.waited_ns += int(time) * SECOND
        return "ok"

    def do_trash(self) -> str:
        """List the trash: each hour, followed by its owners and the names of their entries."""
        txn = self.world.txn
        parts = []
        for hour in reads.readdir(txn, self.ino("/.trash"), 0, 100).entries:
            parts += [f"{hour.name.decode()}"]
            for owner in reads.readdir(txn, hour.dentry.ino, 0, 100).entries:
                names = [entry.name.decode() for entry in reads.readdir(txn, owner.dentry.ino, 0, 100).entries]
                parts += [f"{owner.name.decode()}:{','.join(names) or '-'}"]
        return " ".join(parts) or "empty"

    def do_rmr(self, path: str, option: str = "") -> str:
        return self.answer(e.RemoveTree(*self.place(path), option == "for-good", self.cred))

    def do_sweep(self, limit: str = "100", open_inodes: str = "") -> str:
        """Sweep the trash. `sweep 10 7,8` treats inodes 7 and 8 as open, and `sweep 10 all` treats all inodes as open."""
        inodes = () if open_inodes in ("", "all") else tuple(int(ino) for ino in open_inodes.split(","))
        op = e.Sweep(self.world.volume, int(limit), inodes, 1 << 62, open_inodes == "all")
        result = self.world.serve(op)
        if result.errno:
            return errno.errorcode[result.errno]
        orphans = ",".join(str(inode.ino) for inode, _ in result.survivors if not inode.nlink)
        suffix = f" orphans={orphans}" if orphans else ""
        return f"ok count={result.count} slices={result.first}{suffix}"

    # --- volumes ------------------------------------------------------------------------------------------------------

    def do_create_volume(self, name: str, settings: str = "{}") -> str:
        result = self.world.serve(e.CreateVolume(expand(name).decode(), settings, 0, 0, 0o755))
        return errno.errorcode[result.errno] if result.errno else "ok " + self.show(result)

    def do_destroy_volume(self, number: str, limit: str) -> str:
        result = self.world.serve(e.DestroyVolume(int(number), int(limit)))
        return errno.errorcode[result.errno] if result.errno else f"ok count={result.count} slices={result.first}"

    def do_set_volume(self, number: str, settings: str) -> str:
        result = self.world.serve(e.SetVolume(int(number), settings))
        return errno.errorcode[result.errno] if result.errno else "ok"

    def do_volumes(self) -> str:
        volumes = reads.volumes(self.world.txn)
        return " ".join(f"{volume.id}:{volume.name}{'!' if volume.destroyed else ''}" for volume in volumes) or "none"


def after(commands: str, settings_json: str = "{}") -> Script:
    """A script that has run these commands, separated by semicolons. Each must succeed."""
    script = Script(settings_json)
    for command in commands.split(";"):
        answer = script.run_unchecked(command)
        assert answer.startswith("ok"), (command, answer)
    assert invariants.check(script.world.txn) == []
    return script
