"""Usage accounting: the usage and limits of volumes, directories, users and groups.

What is charged
 - Bytes are allocated bytes, rounded up to 4 KiB per file. Holes are free; shared slices count in full for every file.
 - Extended attributes, including ACLs, are free up to 512 bytes in total. Beyond that they are charged like a file of that
   size. The target of a symbolic link counts with them.
 - Every inode that exists, even without a name, is charged to its volume, owner and group. The trash's own directories and
   its entries are charged to no owner or group. The account of `.trash` has no parent. budgets.py bounds what was removed.
 - Each further name of a file counts as one more inode of the volume.
 - A directory is charged for everything below it, but not for itself: each name as an inode, and a file's bytes once in every
   directory that holds a name of it. So a tree's usage is the sum of what its directories hold, and moving a tree of any size
   moves its usage too.
 - A change of a file checks and charges only as many of its directories as one walk reaches (ancestors.py). If there are more,
   the file gets a backlog (keys.BACKLOG), and Recharge charges the rest in steps, without checking their limits.
 - A directory's `height` is greater than that of each subdirectory, and at most the number of directories below it.

Rules
 - There is one UsageAccounting per log entry. Until its `close`, accounts are read and changed only through it.
 - `require_*` check and change nothing: EDQUOT, or ENOSPC for the volume as a whole. The other methods refuse nothing.
 - A limit of 0 means no limit, but a limit of bytes implies one of inodes (model.py).
 - Freeing is never refused, even above a limit.
 - A soft limit may be exceeded for its grace period, counted from the entry that exceeded it.
 - A user or group without limits gets the volume's default limits with its first inode, as in xfs_quota(8), and keeps them
   until it holds nothing.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.codec import KeptAccount, Names
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.inode import ancestors
from keelfs.core.inode.ancestors import links_of, parents_of
from keelfs.core.inode.inode_flags import TRASH, TRASHED, UNOWNED
from keelfs.core.inode.usage import Cost, bytes_of, cost_of, exceeds_soft
from keelfs.core.model import AT, Inode, Limits, Settings, Usage
from keelfs.core.space import budgets
from keelfs.core.space.budgets import Removal, Stage
from keelfs.core.txn import WriteTxn

#: The id under which a volume stores the limits of new users and new groups: (uid_t) -1 is not a valid user.
DEFAULT_ID: Final = 2**32 - 1

_NS: Final = 1_000_000_000
_PATHS_MAX: Final = 64  # per entry; each is as long as its directory is deep
_ENTRY_LEVELS: Final = 4  # .trash, hour, owner, entry
#: A search for the true height reads at most this many entries; a directory counts as several.
_SEARCH_ENTRIES: Final = 4096
_SEARCH_DIRECTORY: Final = 8
_WHAT: Final = {keys.USER: "user", keys.GROUP: "group", keys.TREE: "directory"}


class _Account:
    """An account of a directory, user or group while an entry is applied."""

    __slots__ = ("bytes", "changed", "dirs", "files", "height", "inherited", "limits", "parent", "since_ns")

    def __init__(self, kept: KeptAccount, changed: bool = False) -> None:
        self.parent, self.bytes, self.files, self.dirs, self.limits, self.since_ns, self.inherited, self.height = kept
        self.changed = changed

    @property
    def is_void(self) -> bool:
        """Whether the account holds nothing and has no limits of its own."""
        return not (self.files or self.dirs) and (self.limits is None or self.inherited)

    def kept(self, now_ns: int) -> KeptAccount:
        """The account as stored. This also determines since when a soft limit is exceeded."""
        limits, since = self.limits, 0
        if limits is not None and exceeds_soft(limits, self.bytes, self.files + self.dirs):
            since = self.since_ns or now_ns
        return KeptAccount(self.parent, self.bytes, self.files, self.dirs, limits, since, self.inherited, self.height)


def _add(accounts: Iterable[_Account], cost: Cost, sign: int) -> None:
    more_bytes, files, dirs = sign * cost.bytes, sign * cost.files, sign * cost.dirs
    for one in accounts:
        one.bytes += more_bytes
        one.files += files
        one.dirs += dirs
        if one.bytes < 0 or one.files < 0 or one.dirs < 0:
            raise CorruptState(f"an account would hold {one.bytes} bytes, {one.files} files, {one.dirs} directories")
        if dirs < 0 and one.height > one.dirs:
            one.height = one.dirs
        one.changed = True


#: The maximum for any account, limited or not: even the largest files can be allocated at no cost, and their sum must fit 64
#: bits.
BYTES_MAX: Final = (1 << 63) - 1


def _require_countable(root: _Account, more: Cost) -> None:
    if more.bytes > 0 and root.bytes + more.bytes > BYTES_MAX:
        raise FsError(errno.ENOSPC, f"a volume's directories hold at most {BYTES_MAX} bytes; a file counts in each that has it")


def _missing(links: Mapping[int, Names], size: int) -> list[tuple[int, Cost]]:
    """What each of these directories has not been charged yet for a file of `size` bytes."""
    return [(parent, Cost(size - names.bytes, 0, 0)) for parent, names in links.items() if names.bytes != size]


def _directories(removal: Removal) -> tuple[bytes, ...]:
    return tuple([key for key in removal.accounts if key[:1] == keys.TREE])


class _Volume:
    """A volume's ledger while an entry is applied."""

    __slots__ = ("bytes", "changed", "inodes", "settings")

    def __init__(self, fields: tuple[int, int, Settings], changed: bool = False) -> None:
        self.bytes, self.inodes, self.settings = fields
        self.changed = changed


class UsageAccounting:
    """All accounts that one entry touches. `is_journaled`: the current item comes from a mount's journal.
    `trash_places`: where the trash takes removals, by volume and uid. Cleared when a directory moves or ends."""

    def __init__(self, txn: WriteTxn, now_ns: int) -> None:
        self._txn = txn
        self._now_ns = now_ns
        self.is_journaled = False
        self.trash_places: dict[tuple[int, int], int] = {}
        self._volumes: dict[int, _Volume] = {}
        self._trees: dict[int, _Account] = {}
        self._paths: dict[int, dict[int, _Account]] = {}  # see `_path`; cleared when a directory moves
        self._owners: dict[bytes, _Account] = {}
        self._charged: dict[tuple[int, int, int], tuple[_Volume, _Account, _Account]] = {}

    # --- deciding -----------------------------------------------------------------------------------------------------

    def settings(self, volume: int) -> Settings:
        return self._volume(volume).settings

    def require_new_inode(self, inode: Inode, parent: int) -> None:
        """Check for room for a new inode with a name in `parent` (0: without a name): in the volume, for its owners, and in the
        directories."""
        cost = cost_of(inode)
        _, user, group = self._accounts_of(inode)
        self._require_volume(inode.volume, cost.bytes, 1)
        if user.limits is not None:
            self._require(user, cost, keys.USER, inode.uid)
        if group.limits is not None:
            self._require(group, cost, keys.GROUP, inode.gid)
        if parent:
            self.require_directories(((parent, cost),))

    def require_new_inodes(self, volume: int, costs: Mapping[tuple[int, int], Cost], names: int) -> None:
        """Check for room for several new inodes, with their cost by uid and gid: in the volume, and for these owners.
        `names`: further names of files. `require_directories` checks the directories."""
        total = Cost()
        owners: dict[tuple[bytes, int], Cost] = {}
        for (uid, gid), cost in costs.items():
            total = total.plus(cost)
            for who in ((keys.USER, uid), (keys.GROUP, gid)):
                owners[who] = owners.get(who, Cost()).plus(cost)
        self._require_volume(volume, total.bytes, total.files + total.dirs + names)
        for (prefix, number), cost in owners.items():
            self.require_owner(volume, prefix, number, cost)

    def require_owner(self, volume: int, prefix: bytes, number: int, more: Cost) -> None:
        """Check for room in the account of a user or group."""
        self._require(self._owner(volume, prefix, number), more, prefix, number)

    def require_change(self, old: Inode, new: Inode) -> None:
        """Check for room for the additional cost of an inode that changes from `old` to `new`, possibly with another owner."""
        more = bytes_of(new) - bytes_of(old)
        cost = Cost(more, 0, 0)
        if more > 0:
            self._require_budgets(old, more)
        if old.flags & UNOWNED:
            pass
        elif old.uid != new.uid or old.gid != new.gid:
            self._require_owners(old, new, cost)
        elif more > 0:
            _, user, group = self._accounts_of(new)
            self._require(user, cost, keys.USER, new.uid)
            self._require(group, cost, keys.GROUP, new.gid)
        if more > 0:
            self._require_volume(new.volume, more, 0)
            if old.parent:
                self.require_directories(((old.parent, cost),))
            elif old.nlink > 1 and not old.is_dir:
                self.require_directories(_missing(self._within_reach(old.ino, 0)[0], bytes_of(new)))

    def require_further_name(self, volume: int) -> None:
        """Check for room in the volume for another name of a file."""
        self._require_volume(volume, 0, 1)

    def _require_owners(self, old: Inode, new: Inode, more: Cost) -> None:
        """A new owner or group needs room for the whole inode, one that stays for `more`."""
        for prefix, before, after in ((keys.USER, old.uid, new.uid), (keys.GROUP, old.gid, new.gid)):
            if before != after:
                self._require(self._owner(new.volume, prefix, after), cost_of(new), prefix, after)
            elif more.bytes > 0:
                self._require(self._owner(new.volume, prefix, after), more, prefix, after)

    def require_directories(self, places: Sequence[tuple[int, Cost]], *, orphans: bool = True) -> None:
        """Check for room in these directories and all above them, for the sum of what is added and removed below each.
        `orphans`: whether those that exceed a directory's budget count."""
        if len(places) == 1:  # nearly always
            place, cost = places[0]
            for number, account in self._path(place).items():
                if account.limits is not None or not account.parent:
                    self._require_directory(number, account, cost, orphans)
        else:
            for number, cost in self._sums(places).items():
                self._require_directory(number, self._trees[number], cost, orphans)

    def _require_directory(self, number: int, account: _Account, more: Cost, orphans: bool) -> None:
        if not account.parent:  # no other directory holds more
            _require_countable(account, more)
        note = ""
        if orphans and account.limits is not None and (budget := self._budget(keys.tree(number))) is not None:
            size, inodes = budgets.overhang(budget, account.limits)
            more = more.plus(Cost(size if more.bytes > 0 else 0, inodes if more.files + more.dirs > 0 else 0))
            if size or inodes:
                note = f"; {budgets.kept_text(budget)}"
        self._require(account, more, keys.TREE, number, note)

    def _budget(self, account: bytes) -> budgets.Budget | None:
        """An account's budget as it counts against the current item."""
        if (value := self._txn.get(keys.budget(account))) is None:
            return None
        budget = budgets.decode_budget(value)
        return budget.plus_saved(budget.saved, -1) if self.is_journaled else budget

    def require_height(self, ino: int, levels: int) -> None:
        """ENAMETOOLONG unless a directory has at most `levels` levels of directories below it. A height stays too large after
        a deep subdirectory has left, so this searches a few directories and lowers their heights. Call it after all other
        checks."""
        pending, searched, left = [(ino, levels)], [], _SEARCH_ENTRIES
        while pending:
            number, allowed = pending.pop()
            if self._tree(number).height <= allowed:
                continue
            left -= _SEARCH_DIRECTORY
            entries = [codec.decode_listing(value) for _, value in islice(self._txn.scan(keys.listings(number)), max(left, 0))]
            left -= len(entries)
            if allowed < 0 or left <= 0:
                raise FsError(errno.ENAMETOOLONG, f"the tree at directory {ino} would be too deep there; choose a higher place")
            below = [child for child, kind, _ in entries if stat.S_ISDIR(kind << 12)]
            searched.append((self._tree(number), below))
            pending += [(child, allowed - 1) for child in below]
        for account, below in reversed(searched):
            account.height, account.changed = max([self._tree(child).height + 1 for child in below], default=0), True

    def _require(self, account: _Account, more: Cost, prefix: bytes, number: int, note: str = "") -> None:
        limits = account.limits
        if limits is None:
            return
        new_bytes, new_inodes = more.bytes, more.files + more.dirs
        size, inodes = account.bytes + new_bytes, account.files + account.dirs + new_inodes
        late = account.since_ns and self._now_ns - account.since_ns > limits.grace_s * _NS
        what = _WHAT[prefix]
        for used, added, hard, soft, unit in (
            (size, new_bytes, limits.bytes, limits.soft_bytes, "bytes"),
            (inodes, new_inodes, limits.inodes_max, limits.soft_inodes, "inodes"),
        ):
            if added > 0 and hard and used > hard:
                raise FsError(errno.EDQUOT, f"{what} {number} may hold {hard} {unit}, it would hold {used}{note}")
            if added > 0 and soft and late and used > soft:
                raise FsError(
                    errno.EDQUOT, f"{what} {number} has been above its soft limit of {soft} {unit} for too long{note}"
                )

    def _require_volume(self, number: int, more_bytes: int, more_inodes: int) -> None:
        held = self._volume(number)
        settings = held.settings
        if more_bytes > 0 and held.bytes + more_bytes > BYTES_MAX:
            raise FsError(errno.ENOSPC, f"a volume holds at most {BYTES_MAX} bytes")
        inodes_max, bytes_max = settings.inodes_max, settings.capacity_bytes
        if (
            more_inodes
            and 0 < inodes_max < held.inodes + more_inodes
            and inodes_max < self._in_use(number).inodes + more_inodes
        ):
            raise FsError(errno.ENOSPC, f"the volume holds its {inodes_max} inodes")
        if more_bytes and 0 < bytes_max < held.bytes + more_bytes and bytes_max < self._in_use(number).bytes + more_bytes:
            raise FsError(errno.ENOSPC, f"the volume's capacity is {bytes_max} bytes, {held.bytes} are used")

    # --- inodes, for volume and owners --------------------------------------------------------------------------------

    def add_inode(self, inode: Inode, parent: int = 0) -> None:
        """Charge a new inode, also to the directory `parent` if it has a name there."""
        cost = cost_of(inode)
        self._charge(inode, cost, 1)
        self.add_to_directory(parent, cost)

    def charge(self, owner: Inode, cost: Cost) -> None:
        """Charge several new inodes with the same owners and volume as `owner`."""
        self._charge(owner, cost, 1)

    def remove_inode(self, inode: Inode) -> None:
        """Credit a deleted inode."""
        self._charge(inode, cost_of(inode), -1)
        if inode.flags & TRASHED or not inode.parent:
            budgets.drop(self._txn, inode.ino)

    def add_names(self, volume: int, count: int) -> None:
        """Charge a volume for further names of files; a negative count credits it."""
        held = self._volume(volume)
        held.inodes, held.changed = held.inodes + count, True
        if held.inodes < 0:
            raise CorruptState(f"volume {volume} would hold {held.inodes} inodes")

    def charge_files(self, files: Sequence[Inode], sign: int = 1) -> Cost:
        """Charge new files to their volume and owners (-1: credit deleted ones), and return their cost for the caller to add to
        a directory. Each account is updated once, since there may be many files."""
        owners: dict[tuple[int, int, int], list[Inode]] = {}
        for inode in files:
            owners.setdefault((inode.uid, inode.gid, inode.flags & UNOWNED), []).append(inode)
            if inode.flags & TRASHED:
                budgets.drop(self._txn, inode.ino)
        total = Cost()
        for same in owners.values():
            cost = Cost(sum([bytes_of(inode) for inode in same]), len(same), 0)
            self._charge(same[0], cost, sign)
            total = total.plus(cost)
        return total

    def change_inode(self, old: Inode, new: Inode) -> None:
        """Account for a change of an inode's owners, allocation or attributes, also in the directories that hold its names."""
        if old.uid != new.uid or old.gid != new.gid:
            self._charge(old, cost_of(old), -1)
            self._charge(new, cost_of(new), 1)
        more = bytes_of(new) - bytes_of(old)
        if not more:
            return
        cost = Cost(more, 0, 0)
        # A new owner was charged the whole new cost above.
        if old.uid == new.uid and old.gid == new.gid:
            self._charge(new, cost, 1)
        if old.parent:
            self.add_to_directory(old.parent, cost)
        elif old.nlink > 1 and not old.is_dir:
            self._change_links(new)
        # A removed file counts in a budget, which must follow its size. A file without `parent` may be an orphan.
        if old.flags & TRASHED or not old.parent:
            self.reweigh(new)

    def _change_links(self, inode: Inode) -> None:
        """Charge the first directories of a file with several names, and leave the others to `recharge`."""
        links, last = self._within_reach(inode.ino, 0)
        self._charge_links(inode, links)
        key = keys.backlog(inode.ino)
        if (value := self._txn.get(key)) is not None:  # the round goes on, or frequent changes would keep it from ending
            self._txn.put(key, codec.encode_backlog(codec.decode_backlog(value)[0], again=True))
        elif last:
            self._txn.put(key, codec.encode_backlog(last, again=False))

    def recharge(self, inode: Inode, after: int) -> int:
        """Charge the next directories of a file, from the one behind `after`. Returns the last of them; 0 if none follows.
        ENOSPC beyond BYTES_MAX."""
        links, last = self._within_reach(inode.ino, after)
        for number, cost in self._sums(_missing(links, bytes_of(inode))).items():
            _require_countable(self._trees[number], cost)
        self._charge_links(inode, links)
        return last

    def _within_reach(self, ino: int, after: int) -> tuple[dict[int, Names], int]:
        """As many directories of a file as one walk reaches, from the one behind `after`; and the last, if more follow."""
        known: dict[int, Names] = {}

        def starts() -> Iterator[int]:
            for parent, names in links_of(self._txn, ino, after):
                known[parent] = names
                yield parent

        links = {parent: known[parent] for parent, _ in ancestors.climb(starts(), self._parent_of)}
        return links, max(links) if len(known) > len(links) else 0

    def _charge_links(self, inode: Inode, links: Mapping[int, Names]) -> None:
        size = bytes_of(inode)
        missing = _missing(links, size)
        self.add_to_directories(missing)
        for parent, _ in missing:
            self._txn.put(keys.link(inode.ino, parent), codec.encode_names(links[parent].number, size))

    def _charge(self, inode: Inode, cost: Cost, sign: int) -> None:
        volume, user, group = self._accounts_of(inode)
        volume.bytes += sign * cost.bytes
        volume.inodes += sign * (cost.files + cost.dirs)
        volume.changed = True
        if volume.bytes < 0 or volume.inodes < 0:
            raise CorruptState(f"volume {inode.volume} would hold {volume.bytes} bytes and {volume.inodes} inodes")
        if not inode.flags & UNOWNED:
            _add((user, group), cost, sign)

    def _accounts_of(self, inode: Inode) -> tuple[_Volume, _Account, _Account]:
        """The accounts of the volume, the owner and the group."""
        who = (inode.volume, inode.uid, inode.gid)
        found = self._charged.get(who)
        if found is None:
            volume, uid, gid = who
            found = (self._volume(volume), self._owner(volume, keys.USER, uid), self._owner(volume, keys.GROUP, gid))
            self._charged[who] = found
        return found

    # --- what was removed (budgets.py) --------------------------------------------------------------------------------

    def limited_above(self, volume: int, directory: int) -> tuple[bytes, ...]:
        """The keys of the directories whose budgets pay for what is removed from this one."""
        path = self._path(directory)
        if (removal := self._removal_above(volume, path, detached=True)) is not None:
            return _directories(removal)
        limited = [keys.tree(number) for number, account in path.items() if account.limits is not None]
        return tuple(limited[-budgets.DIRECTORIES_MAX :])

    def limited_owners(self, inode: Inode) -> tuple[bytes, ...]:
        """The keys of the inode's owner and group, if they have limits."""
        _, user, group = self._accounts_of(inode)
        if user.limits is None and group.limits is None:
            return ()
        rows = ((user, keys.USER, inode.uid), (group, keys.GROUP, inode.gid))
        return tuple([keys.owner(inode.volume, kind, number) for one, kind, number in rows if one.limits is not None])

    def may_keep(self, inode: Inode, accounts: Iterable[bytes]) -> bool:
        """Whether the budgets of these accounts take the inode, with its contents."""
        weight, limits = self._weight(inode), [(key, one.limits) for key in accounts if (one := self._by_key(key)) is not None]
        return all(one is None or budgets.takes(budgets.of_account(self._txn, key), one, weight) for key, one in limits)

    def is_overdrawn(self, key: bytes) -> bool:
        """Whether what a directory's orphans and snapshots keep takes it beyond its quota."""
        account = self._by_key(key)
        if account is None or account.limits is None:
            return False
        over = budgets.overhang(budgets.of_account(self._txn, key), account.limits)
        total = budgets.plus(Usage(account.bytes, account.files + account.dirs), over)
        return any(map(min, over, budgets.excess(total, account.limits.quota)))

    def keep(self, inode: Inode, cookie: int, accounts: tuple[bytes, ...]) -> Inode:
        """The inode has become an entry of the trash. Returns it changed."""
        budgets.add(self._txn, inode.ino, Removal(Stage.KEPT, inode.volume, 0, cookie, self._weight(inode), accounts))
        _add(self._accounts_of(inode)[1:], cost_of(inode), -1)
        fields: list[int] = [*inode]
        fields[AT.flags] |= TRASHED
        return Inode._make(fields)

    def require_release(self, inode: Inode) -> None:
        """Check that the owner and the group have room for an entry of the trash."""
        _, user, group = self._accounts_of(inode)
        self._require(user, cost_of(inode), keys.USER, inode.uid)
        self._require(group, cost_of(inode), keys.GROUP, inode.gid)

    def release(self, inode: Inode) -> Inode:
        """The inode is no longer an entry of the trash, or no longer an orphan. Returns it changed."""
        budgets.drop(self._txn, inode.ino)
        if not inode.flags & TRASHED:
            return inode
        _add(self._accounts_of(inode)[1:], cost_of(inode), 1)
        return inode._replace(flags=inode.flags & ~TRASHED)

    def abandon(self, inode: Inode, parent: int, stage: Stage = Stage.ORPHAN) -> Inode:
        """The inode becomes an orphan, or the top of a detached tree. `parent`: where it was. Returns it changed."""
        if inode.flags & TRASHED and (removal := budgets.find(self._txn, inode.ino)) is not None:
            accounts, inode = _directories(removal), self.release(inode)
        else:
            accounts = self.limited_above(inode.volume, parent)
        if accounts or stage is Stage.LEAVING:
            budgets.add(self._txn, inode.ino, Removal(stage, inode.volume, 0, 0, self._weight(inode), accounts))
        return inode

    def reweigh(self, inode: Inode) -> None:
        """Bring the record of the inode's removal up to date, if it has one."""
        if (removal := budgets.find(self._txn, inode.ino)) is not None:
            budgets.reweigh(self._txn, inode.ino, removal, self._weight(inode))

    def reweigh_trees(self) -> None:
        """The same for the removed trees whose contents have changed."""
        for top, account in self._trees.items():
            if account.changed and not account.parent and (self._txn.get(keys.removal(top)) is not None or self._is_trash(top)):
                break
        else:
            return
        for ino in [ino for ino, account in self._trees.items() if account.changed]:
            if self._txn.get(keys.removal(ino)) is not None and (value := self._txn.get(keys.inode(ino))) is not None:
                self.reweigh(codec.decode_inode(ino, value))

    def _is_trash(self, ino: int) -> bool:
        value = self._txn.get(keys.inode(ino))
        return value is not None and bool(codec.decode_inode(ino, value).flags & TRASH)

    def _weight(self, inode: Inode) -> Usage:
        cost = self.cost_with_contents(inode) if inode.nlink else cost_of(inode)
        return Usage(cost.bytes, cost.files + cost.dirs)

    def _trash(self, volume: int) -> int:
        value = self._txn.get(keys.trash(volume))
        return 0 if value is None else codec.decode_trash(value).ino

    def _removal_above(self, volume: int, path: dict[int, _Account], *, detached: bool) -> Removal | None:
        """The record of the tree in the trash, or (`detached`) of the detached tree, that a directory is in."""
        top = next(reversed(path), 0)
        if top != self._trash(volume) and not (detached and self._txn.get(keys.removal(top)) is not None):
            return None
        found = [budgets.find(self._txn, ino) for ino in [*path][-_ENTRY_LEVELS:]]
        return next(filter(None, found), None)

    def _require_budgets(self, inode: Inode, more_bytes: int) -> None:
        """Check that a file may grow, if it was removed."""
        if inode.flags & TRASHED or not inode.nlink:
            removals = [budgets.find(self._txn, inode.ino)]
        elif not self._trash(inode.volume):
            return
        elif inode.parent:
            removals = [self._removal_above(inode.volume, self._path(inode.parent), detached=False)]
        else:  # an entry of the trash is near the top of the first chain that leads to it
            chains = [chain[-_ENTRY_LEVELS:] for _, chain in ancestors.climb(parents_of(self._txn, inode), self._parent_of)]
            has_trash = self._trash(inode.volume) in [chain[-1] for chain in chains if chain]
            found = [budgets.find(self._txn, ino) for chain in chains for ino in chain] if has_trash else []
            removals = [one for one in found if one is not None and one.stage is Stage.KEPT]
        for key in {key for removal in removals if removal is not None for key in removal.accounts}:
            account, budget = self._by_key(key), self._budget(key) or budgets.Budget(inode.volume)
            if account is not None and (limits := account.limits) is not None and limits.quota.bytes:
                unevicted = budgets.excess(budget.kept, limits.budget).bytes if inode.nlink else 0
                over = budgets.overhang(budget, limits, more_bytes + unevicted).bytes
                if over and account.bytes + over > limits.quota.bytes:
                    raise FsError(
                        errno.EDQUOT, f"removed files that are still open exceed a quota of {limits.quota.bytes} bytes"
                    )

    def _by_key(self, key: bytes) -> _Account | None:
        """The account of a directory, user or group. None if the directory is gone."""
        if key[:1] == keys.OWNER:
            return self._owner(keys.short_at(key, 1), key[5:6], keys.short_at(key, 6))
        ino = keys.number_at(key)
        return self._tree(ino) if self.has_tree(ino) else None

    def _in_use(self, number: int) -> Usage:
        """What counts against the capacity of a volume."""
        held = self._volume(number)
        used, trash = Usage(held.bytes, held.inodes), self._trash(number)
        if not trash:
            return used
        kept = self._tree(trash)
        return budgets.in_use(self._txn, number, used, held.settings.capacity, Usage(kept.bytes, kept.files + kept.dirs))

    # --- directories --------------------------------------------------------------------------------------------------

    def cost_with_contents(self, inode: Inode) -> Cost:
        """The cost that moves with a name of the inode. A directory includes everything below it."""
        cost = cost_of(inode)
        if not inode.is_dir:
            return cost
        account = self._tree(inode.ino)
        return Cost(account.bytes, account.files, account.dirs).plus(cost)

    def add_to_directory(self, directory: int, cost: Cost, sign: int = 1) -> None:
        """Add a cost to a directory and all above it (-1: subtract it)."""
        _add(self._path(directory).values(), cost, sign)

    def add_to_directories(self, places: Iterable[tuple[int, Cost]]) -> None:
        """Add costs to many directories. Each directory above them is updated once."""
        for number, cost in self._sums(places).items():
            _add((self._trees[number],), cost, 1)

    def _sums(self, places: Iterable[tuple[int, Cost]]) -> dict[int, Cost]:
        """What these costs add to each directory, and to each one above them."""
        pending: dict[int, Cost] = {}
        for place, cost in places:
            pending[place] = pending[place].plus(cost) if place in pending else cost
        return ancestors.sums(pending, Cost.plus, self._parent_of, ancestors.UNLIMITED)

    def _parent_of(self, directory: int) -> int:
        return (self._trees.get(directory) or self._tree(directory)).parent

    def above(self, directory: int) -> list[int]:
        """The directory and all above it."""
        return [*self._path(directory)]

    def _path(self, directory: int) -> dict[int, _Account]:
        """The accounts of a directory and all above it, upwards, by inode; none for 0."""
        path = self._paths.get(directory)
        if path is None:
            path, number = {}, directory
            while number:
                if number in path:
                    raise CorruptState(f"directory {directory} is its own ancestor")
                path[number] = account = self._trees.get(number) or self._tree(number)
                number = account.parent
            if len(self._paths) >= _PATHS_MAX:
                self._paths.clear()
            self._paths[directory] = path
        return path

    def has_tree(self, ino: int) -> bool:
        """Whether this is a directory that has an account."""
        return ino in self._trees or self._txn.get(keys.tree(ino)) is not None

    def open_trees(self, opened: Sequence[tuple[int, int]]) -> None:
        """Create the accounts of new directories. `opened`: each with its parent, from the top down."""
        for ino, parent in opened:
            self._trees[ino] = _Account(codec.KeptAccount(parent, 0, 0, 0, None, 0, False), changed=True)
        for ino, _ in reversed(opened):
            self._raise_heights(self._trees[ino])

    def move_tree(self, ino: int, parent: int) -> None:
        """Move a directory's account to another parent, after the caller has moved its usage."""
        account = self._tree(ino)
        self._paths.clear()
        self.trash_places.clear()
        account.parent = parent
        account.changed = True
        self._raise_heights(account)

    def _raise_heights(self, account: _Account) -> None:
        """Make every directory above this one higher than its subdirectory."""
        for _ in ancestors.LEVELS:
            if not account.parent or (above := self._tree(account.parent)).height > account.height:
                return
            above.height, above.changed, account = account.height + 1, True, above
        raise CorruptState(f"directory {account.parent} is its own ancestor")

    def close_tree(self, inode: Inode) -> None:
        """Delete the account and limits of a removed directory."""
        if self._tree(inode.ino).limits is not None:
            self._txn.delete(keys.limited(inode.volume, inode.ino))
        del self._trees[inode.ino]
        self._paths.pop(inode.ino, None)  # it is empty, so no other path has it
        self.trash_places.clear()
        self._txn.delete(keys.tree(inode.ino))

    # --- volumes and limits -------------------------------------------------------------------------------------------

    def open_volume(self, number: int, settings: Settings) -> None:
        self._volumes[number] = _Volume((0, 0, settings), changed=True)

    def set_settings(self, number: int, settings: Settings) -> None:
        """Change the settings. Readers of the state see them at once."""
        volume = self._volume(number)
        volume.settings = settings
        self._write_volume(number, volume)

    def close_volume(self, number: int) -> None:
        """Delete the accounts and limits of a volume whose inodes are all gone, with those of its users and groups."""
        self._owners = {key: one for key, one in self._owners.items() if not key.startswith(keys.owners(number))}
        self._volumes.pop(number, None)
        self._charged.clear()
        for key in [key for key, _ in self._txn.scan(keys.owners(number))]:
            self._txn.delete(key)
        self._txn.delete(keys.ledger(number))
        if self._txn.get(budget := keys.budget(keys.ledger(number))) is not None:
            self._txn.delete(budget)

    def limit_tree(self, inode: Inode, limits: Limits | None) -> None:
        """Set a directory's limits; None = no limits."""
        account = self._tree(inode.ino)
        account.limits, account.changed = limits, True
        key = keys.limited(inode.volume, inode.ino)
        if limits is None:
            self._txn.delete(key)
        else:
            self._txn.put(key, codec.MARK)

    def limit_owner(self, volume: int, prefix: bytes, number: int, limits: Limits | None) -> None:
        """Set the limits of a user or group, or (DEFAULT_ID) of new ones; None = the default limits."""
        account = self._owner(volume, prefix, number)
        inherited = limits is None and number != DEFAULT_ID
        if inherited:
            limits = self._owner(volume, prefix, DEFAULT_ID).limits
        account.limits, account.inherited, account.changed = limits, inherited, True

    # --- storing ------------------------------------------------------------------------------------------------------

    def settle(self) -> None:
        """Write all changes so far and forget all accounts, so that they are read again. For a repair, which changes them in
        the state."""
        self.close()
        for kept in (self._volumes, self._trees, self._paths, self._owners, self._charged, self.trash_places):
            kept.clear()

    def close(self) -> None:
        """Write all changed accounts at the end of the entry."""
        self.reweigh_trees()
        for number, volume in self._volumes.items():
            if volume.changed:
                self._write_volume(number, volume)
        for key, account in self._owners.items():
            if account.changed:
                if account.is_void:
                    self._txn.delete(key)
                else:
                    self._write(key, account)
        for ino, account in self._trees.items():
            if account.changed:
                self._write(keys.tree(ino), account)

    def _write(self, key: bytes, account: _Account) -> None:
        if account.limits is None:
            value = codec.encode_usage(account.parent, account.bytes, account.files, account.dirs, account.height)
            account.changed = False
        else:
            value = codec.encode_account(account.kept(self._now_ns))
        self._txn.put(key, value)

    def _write_volume(self, number: int, volume: _Volume) -> None:
        volume.changed = False
        self._txn.put(keys.ledger(number), codec.encode_ledger_of(volume.bytes, volume.inodes, volume.settings))

    def _volume(self, number: int) -> _Volume:
        found = self._volumes.get(number)
        if found is None:
            value = self._txn.get(keys.ledger(number))
            if value is None:
                raise CorruptState(f"volume {number} has no ledger")
            found = self._volumes[number] = _Volume(codec.ledger_fields(value))
        return found

    def _tree(self, ino: int) -> _Account:
        found = self._trees.get(ino)
        if found is None:
            value = self._txn.get(keys.tree(ino))
            if value is None:
                raise CorruptState(f"directory {ino} has no account")
            found = self._trees[ino] = _Account(codec.decode_account(value))
        return found

    def _owner(self, volume: int, prefix: bytes, number: int) -> _Account:
        key = keys.owner(volume, prefix, number)
        found = self._owners.get(key)
        if found is None:
            value = self._txn.get(key)
            if value is not None:
                found = _Account(codec.decode_account(value))
            else:
                limits = self._owner(volume, prefix, DEFAULT_ID).limits if number != DEFAULT_ID else None
                found = _Account(codec.KeptAccount(0, 0, 0, 0, limits, 0, limits is not None))
            self._owners[key] = found
        return found
