"""Usage accounting: the usage and limits of volumes, directories, users and groups.

What is charged
 - Bytes are allocated bytes, rounded up to 4 KiB per file. Holes are free; shared slices count in full for every file.
 - Extended attributes, including ACLs, are free up to 512 bytes in total. Beyond that they are charged like a file of that
   size. The target of a symbolic link counts with them.
 - Every inode that exists, even without a name, is charged to its volume, owner and group. The trash's own directories and its
   entries are charged to no owner or group. The trash does not count toward the root directory, because its account has no
   parent. Removed inodes are limited by budgets instead (budgets.py).
 - Each further name of a file counts as one more inode of the volume.
 - A directory is charged for everything below it, but not for itself. Each name is charged as one inode, and a file's bytes
   once in every directory that holds a name of the file. So a tree's account is the sum of what its directories hold, and
   moving a tree of any size moves its usage too. What this sum has twice does not count against limits (links.py).
 - A removed file counts against limits for as long as it is open (unnamed.py).
 - When a hard-linked file changes, only a limited number of its directories are checked and charged (ancestors.py). If there
   are more, the file gets a backlog (keys.BACKLOG), and Recharge charges the rest in steps, without checking their limits.
 - A directory's `height` is greater than that of each subdirectory, and at most the number of directories below it.

Rules
 - There is one UsageAccounting per log entry. Until `close` is called, all reads and changes of accounts must go through that
   object.
 - The `require_*` methods only check. They raise EDQUOT, or ENOSPC for the volume as a whole. The other methods never refuse.
 - A limit of 0 means no limit, but a byte limit implies an inode limit (model.py).
 - Freeing is never refused, even above a limit.
 - A soft limit may be exceeded for its grace period, counted from the entry that exceeded it.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.codec import ChargedNames
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.inode import ancestors
from keelfs.core.inode.ancestors import links_of
from keelfs.core.inode.inode_flags import TRASHED, UNOWNED
from keelfs.core.inode.usage import Cost, bytes_of, cost_of, free_names
from keelfs.core.model import Inode, StateSettings
from keelfs.core.space import budgets, unnamed
from keelfs.core.space.accounts import BYTES_MAX, EMPTY, Account, OpenAccounts, add, used
from keelfs.core.space.links import LinkCounter, Shift, add_backlog
from keelfs.core.space.removals import Removals
from keelfs.core.txn import WriteTxn

_NS: Final = 1_000_000_000
#: A search for the true height reads at most this many entries. Opening a directory counts as _SEARCH_DIRECTORY entries.
_SEARCH_ENTRIES: Final = 4096
_SEARCH_DIRECTORY: Final = 8
_ACCOUNT_KINDS: Final = {keys.USER: "user", keys.GROUP: "group", keys.TREE: "directory"}


def _require_no_overflow(root: Account, delta: Cost) -> None:
    if delta.bytes > 0 and root.bytes + delta.bytes > BYTES_MAX:
        raise FsError(errno.ENOSPC, f"a volume's directories hold at most {BYTES_MAX} bytes; a file counts in each that has it")


def _outstanding_charges(links: Mapping[int, ChargedNames], size: int) -> list[tuple[int, Cost]]:
    """Return (directory, cost) for each directory whose charge for a hard-linked file differs from `size` bytes."""
    return [(parent, Cost(size - names.bytes, 0, 0)) for parent, names in links.items() if names.bytes != size]


class UsageAccounting:
    """Checks and charges the changes of one log entry.

    `is_journaled` is set while the current operation comes from a mount's journal. `trash_places` caches the trash directory
    for each (volume, uid), and is cleared when a directory is moved or deleted.
    """

    def __init__(self, txn: WriteTxn, now_ns: int) -> None:
        self._txn = txn
        self._now_ns = now_ns
        self.accounts = OpenAccounts(txn, now_ns)
        self.removals = Removals(txn, self.accounts)
        self.links = LinkCounter(txn, self.accounts)
        self.is_journaled = False
        self.trash_places: dict[tuple[int, int], int] = {}

    # checking limits

    def settings(self, volume: int) -> StateSettings:
        return self.accounts.volume(volume).settings

    def require_new_inode(self, inode: Inode, parent: int) -> None:
        """Check a new inode against the quotas of its volume, owners and ancestors. `parent` is 0 if it has no name."""
        cost = cost_of(inode)
        _, user, group = self.accounts.of(inode)
        self._require_volume(inode.volume, cost.bytes, 1)
        if user.limits is not None:
            self._require(user, cost, keys.USER, inode.uid)
        if group.limits is not None:
            self._require(group, cost, keys.GROUP, inode.gid)
        if parent:
            self.require_directories(((parent, cost),))

    def require_new_inodes(self, volume: int, costs: Mapping[tuple[int, int], Cost], names: int) -> None:
        """Check that several new inodes fit the quotas of their volume and their owners.

        `costs` is keyed by (uid, gid), and `names` counts additional hard links. `require_directories` checks the directories.
        """
        total = Cost()
        owners: dict[tuple[bytes, int], Cost] = {}
        for (uid, gid), cost in costs.items():
            total = total.plus(cost)
            for owner in ((keys.USER, uid), (keys.GROUP, gid)):
                owners[owner] = owners.get(owner, Cost()).plus(cost)
        self._require_volume(volume, total.bytes, total.files + total.dirs + names)
        for (prefix, number), cost in owners.items():
            self._require(self.accounts.owner(volume, prefix, number), cost, prefix, number)

    def require_change(self, old: Inode, new: Inode) -> None:
        """Check the quotas for the extra cost of an inode that changes from `old` to `new`, possibly with another owner."""
        growth = bytes_of(new) - bytes_of(old)
        cost = Cost(growth, 0, 0)
        if growth > 0 and unnamed.is_removed(old) and self.accounts.is_exact:
            self._require_unnamed(old, growth)
        elif growth > 0:
            self.removals.require_growth(old, growth, self.is_journaled)
        if old.flags & UNOWNED:
            pass
        elif old.uid != new.uid or old.gid != new.gid:
            self._require_owners(old, new, cost)
        elif growth > 0:
            _, user, group = self.accounts.of(new)
            self._require(user, cost, keys.USER, new.uid)
            self._require(group, cost, keys.GROUP, new.gid)
        if growth > 0:
            self._require_volume(new.volume, growth, 0)
            if old.parent:
                self.require_directories(((old.parent, cost),))
            elif old.nlink > 1 and not old.is_dir:
                self._require_once(_outstanding_charges(self._within_reach(old.ino, 0)[0], bytes_of(new)), lambda _: cost)

    def _require_unnamed(self, inode: Inode, growth: int) -> None:
        accounts, uncounted = unnamed.writers_accounts(self._txn, inode)
        for key in accounts:
            if (account := self.accounts.by_key(key)) is None or account.limits is None:
                continue
            if key[:1] == keys.TREE:
                self._require_directory(keys.number_at(key), account, Cost(uncounted + growth), orphans=True)
            else:
                self._require(account, Cost(uncounted + growth), key[5:6], keys.short_at(key, 6))

    def require_further_name(self, volume: int) -> None:
        """Check the volume's capacity for another name of a file."""
        self._require_volume(volume, 0, 1)

    def require_release(self, inode: Inode) -> None:
        """Check that the quotas of the owner and the group have room for an inode that leaves the trash."""
        if self.removals.unnamed.find(inode.ino) is not None:
            return  # it is open, so they count it already
        _, user, group = self.accounts.of(inode)
        self._require(user, cost_of(inode), keys.USER, inode.uid)
        self._require(group, cost_of(inode), keys.GROUP, inode.gid)

    def _require_owners(self, old: Inode, new: Inode, delta: Cost) -> None:
        """Check the quotas for a chown. A new owner or group needs room for the whole inode, an unchanged one for `delta`."""
        for prefix, before, after in ((keys.USER, old.uid, new.uid), (keys.GROUP, old.gid, new.gid)):
            if before != after:
                self._require(self.accounts.owner(new.volume, prefix, after), cost_of(new), prefix, after)
            elif delta.bytes > 0:
                self._require(self.accounts.owner(new.volume, prefix, after), delta, prefix, after)

    def require_shifts(self, charges: Sequence[tuple[int, Cost]], shifts: Sequence[Shift], *, orphans: bool = True) -> None:
        """Like `require_directories`, for names of existing inodes. `charges` is what the shifts add to the accounts."""
        self._require_once(charges, partial(self._growth, shifts), orphans=orphans or self.accounts.is_exact)

    def _growth(self, shifts: Sequence[Shift], directory: int) -> Cost:
        growth = self.links.growth(directory, shifts)
        for target, inode, sign in shifts:
            record = self.removals.unnamed.find(inode.ino) if sign > 0 and unnamed.is_removed(inode) else None
            if record is not None and keys.tree(directory) in record.accounts and directory in self.accounts.path(target):
                growth = growth.plus(cost_of(inode), -1)
        return growth

    def _require_once(
        self, charges: Sequence[tuple[int, Cost]], growth: Callable[[int], Cost], *, orphans: bool = True
    ) -> None:
        """Check charges that may count a file again. `growth` returns what they really add to a directory."""
        if not self.accounts.is_exact:
            self.require_directories(charges, orphans=orphans)
            return
        for number, cost in self.accounts.sums(charges).items():
            account = self.accounts.trees[number]
            if not account.parent:
                _require_no_overflow(account, cost)
            if account.limits is not None:
                size, files, dirs = growth(number)
                unpaid_names = cost.files - max(free_names(account.limits) - account.repeated.inodes, 0)
                self._require_directory(number, account, Cost(size, max(files, unpaid_names), dirs), orphans)

    def require_directories(self, charges: Sequence[tuple[int, Cost]], *, orphans: bool = True) -> None:
        """Check (directory, cost) pairs against the quotas of these directories and their ancestors.

        Each quota is checked against the net cost below it. With `orphans`, the orphans that exceed a directory's budget count
        as its usage.
        """
        if len(charges) == 1:  # the common case
            directory, cost = charges[0]
            for number, account in self.accounts.path(directory).items():
                if account.limits is not None or (not account.parent and cost.bytes > 0):
                    self._require_directory(number, account, cost, orphans)
        else:
            for number, cost in self.accounts.sums(charges).items():
                self._require_directory(number, self.accounts.trees[number], cost, orphans)

    def _require_directory(self, number: int, account: Account, delta: Cost, orphans: bool) -> None:
        if not account.parent:  # the root has the largest usage, so it would overflow first
            _require_no_overflow(account, delta)
        note = ""
        if (
            orphans
            and account.limits is not None
            and (budget := self.removals.budget(keys.tree(number), self.is_journaled)) is not None
        ):
            size, inodes = budgets.overhang(budget, account.limits)
            delta = delta.plus(Cost(size if delta.bytes > 0 else 0, inodes if delta.files + delta.dirs > 0 else 0))
            if size or inodes:
                note = f"; {budgets.kept_text(budget)}"
        self._require(account, delta, keys.TREE, number, note)

    def require_height(self, ino: int, levels: int) -> None:
        """Raise ENAMETOOLONG unless a directory has at most `levels` levels of directories below it.

        A stored height is only an upper bound, and stays high after a deep subdirectory has left. So this searches a few
        directories and lowers their heights. Because it changes accounts, call it after all other checks.
        """
        pending = [(ino, levels)]
        searched = []
        entries_left = _SEARCH_ENTRIES
        while pending:
            number, height_max = pending.pop()
            if self.accounts.tree(number).height <= height_max:
                continue
            entries_left -= _SEARCH_DIRECTORY
            entries = [
                codec.decode_listing(value) for _, value in islice(self._txn.scan(keys.listings(number)), max(entries_left, 0))
            ]
            entries_left -= len(entries)
            if height_max < 0 or entries_left <= 0:
                raise FsError(errno.ENAMETOOLONG, f"the tree at directory {ino} would be too deep there; choose a higher place")
            subdirs = [child for child, kind, _ in entries if stat.S_ISDIR(kind << 12)]
            searched.append((self.accounts.tree(number), subdirs))
            pending += [(child, height_max - 1) for child in subdirs]
        for account, subdirs in reversed(searched):
            account.height = max([self.accounts.tree(child).height + 1 for child in subdirs], default=0)
            account.changed = True

    def _require(self, account: Account, delta: Cost, prefix: bytes, number: int, note: str = "") -> None:
        limits = account.limits
        if limits is None:
            return
        new_bytes, new_inodes = delta.bytes, delta.files + delta.dirs
        size, inodes = used(account)
        grace_expired = account.since_ns and self._now_ns - account.since_ns > limits.grace_s * _NS
        kind = _ACCOUNT_KINDS[prefix]
        for total, added, hard, soft, unit in (
            (size + new_bytes, new_bytes, limits.bytes, limits.soft_bytes, "bytes"),
            (inodes + new_inodes, new_inodes, limits.inodes_max, limits.soft_inodes, "inodes"),
        ):
            if added > 0 and hard and total > hard:
                raise FsError(errno.EDQUOT, f"{kind} {number} may hold {hard} {unit}, it would hold {total}{note}")
            if added > 0 and soft and grace_expired and total > soft:
                raise FsError(
                    errno.EDQUOT, f"{kind} {number} has been above its soft limit of {soft} {unit} for too long{note}"
                )

    def _require_volume(self, number: int, more_bytes: int, more_inodes: int) -> None:
        ledger = self.accounts.volume(number)
        settings = ledger.settings
        if more_bytes > 0 and ledger.bytes + more_bytes > BYTES_MAX:
            raise FsError(errno.ENOSPC, f"a volume holds at most {BYTES_MAX} bytes")
        if not (settings.capacity_inodes or settings.capacity_bytes):
            return
        inodes_max, bytes_max = settings.inodes_max, settings.capacity_bytes
        if (
            more_inodes
            and 0 < inodes_max < ledger.inodes + more_inodes
            and inodes_max < self.accounts.in_use(number).inodes + more_inodes
        ):
            raise FsError(errno.ENOSPC, f"the volume has reached its limit of {inodes_max} inodes")
        if (
            more_bytes
            and 0 < bytes_max < ledger.bytes + more_bytes
            and bytes_max < self.accounts.in_use(number).bytes + more_bytes
        ):
            raise FsError(errno.ENOSPC, f"the volume's capacity is {bytes_max} bytes, {ledger.bytes} are used")

    # charging volumes and owners

    def add_inode(self, inode: Inode, parent: int = 0) -> None:
        """Charge a new inode, also to the directory `parent` if it has a name there."""
        cost = cost_of(inode)
        self.charge(inode, cost, 1)
        self.add_to_directory(parent, cost)

    def remove_inode(self, inode: Inode) -> None:
        """Credit a deleted inode."""
        self.charge(inode, cost_of(inode), -1)
        if inode.flags & TRASHED or not inode.parent:
            self.removals.forget(inode.ino)

    def add_names(self, volume: int, count: int) -> None:
        """Charge a volume for additional hard links; a negative count credits it."""
        ledger = self.accounts.volume(volume)
        ledger.inodes += count
        ledger.changed = True
        if ledger.inodes < 0:
            raise CorruptState(f"volume {volume} would hold {ledger.inodes} inodes")

    def charge_files(self, files: Sequence[Inode], sign: int = 1) -> Cost:
        """Charge new files to their volume and owners, or with `sign` -1 credit deleted files.

        Returns their total cost, which the caller must apply to a directory. Each account is updated once, since there may be
        many files.
        """
        owners: dict[tuple[int, int, int], list[Inode]] = {}
        for inode in files:
            owners.setdefault((inode.uid, inode.gid, inode.flags & UNOWNED), []).append(inode)
            if inode.flags & TRASHED:
                self.removals.forget(inode.ino)
        total = Cost()
        for owner_files in owners.values():
            cost = Cost(sum([bytes_of(inode) for inode in owner_files]), len(owner_files), 0)
            self.charge(owner_files[0], cost, sign)
            total = total.plus(cost)
        return total

    def change_inode(self, old: Inode, new: Inode) -> None:
        """Account for a change of an inode's owners, allocation or attributes, also in the directories that hold its names."""
        if old.uid != new.uid or old.gid != new.gid:
            self.charge(old, cost_of(old), -1)
            self.charge(new, cost_of(new), 1)
            if new.flags & TRASHED:
                self.removals.unnamed.update(new)
        growth = bytes_of(new) - bytes_of(old)
        if not growth:
            return
        cost = Cost(growth, 0, 0)
        # If the owner or group has changed, the charge above already includes the growth.
        if old.uid == new.uid and old.gid == new.gid:
            self.charge(new, cost, 1)
        if old.parent:
            self.add_to_directory(old.parent, cost)
        elif old.nlink > 1 and not old.is_dir:
            self._change_links(new)
        # A removed file is charged to budgets, so update them for its new size. A file without `parent` may be an orphan, which
        # is such a file too.
        if old.flags & TRASHED or not old.parent:
            self.removals.reweigh(new)

    def _change_links(self, inode: Inode) -> None:
        """Charge the first batch of a hard-linked file's directories, and leave the rest to `recharge`."""
        links, last = self._within_reach(inode.ino, 0)
        self._charge_links(inode, links)
        if last or self._txn.get(keys.backlog(inode.ino)) is not None:
            add_backlog(self._txn, inode.ino, last)

    def recharge(self, inode: Inode, after: int) -> int:
        """Charge the next batch of a hard-linked file's directories, starting after the directory `after`.

        Return the last directory charged, or 0 if none remain. Raises ENOSPC if a usage would exceed BYTES_MAX.
        """
        links, last = self._within_reach(inode.ino, after)
        for number, cost in self.accounts.sums(_outstanding_charges(links, bytes_of(inode))).items():
            _require_no_overflow(self.accounts.trees[number], cost)
        counted = self.links.recount(inode, links)
        self._charge_links(inode, links)
        return counted or last

    def _within_reach(self, ino: int, after: int) -> tuple[dict[int, ChargedNames], int]:
        """Return the next batch of a hard-linked file's directories, and the `after` of the following batch (0 if none).

        The batch starts after the directory `after`, and is as large as the budget of ancestors.climb allows.
        """
        scanned: dict[int, ChargedNames] = {}

        def starts() -> Iterator[int]:
            for parent, names in links_of(self._txn, ino, after):
                scanned[parent] = names
                yield parent

        links = {parent: scanned[parent] for parent, _ in ancestors.climb(starts(), self.accounts.parent_of)}
        return links, max(links) if len(scanned) > len(links) else 0

    def _charge_links(self, inode: Inode, links: Mapping[int, ChargedNames]) -> None:
        size = bytes_of(inode)
        charges = _outstanding_charges(links, size)
        self.add_to_directories(charges)
        self.links.resize(inode, links)
        for parent, _ in charges:
            self._txn.put(keys.link(inode.ino, parent), codec.encode_names(links[parent].number, size))

    def charge(self, inode: Inode, cost: Cost, sign: int = 1) -> None:
        """Add a cost to the volume and the owners of an inode (-1: subtract it)."""
        volume, user, group = self.accounts.of(inode)
        volume.bytes += sign * cost.bytes
        volume.inodes += sign * (cost.files + cost.dirs)
        volume.changed = True
        if volume.bytes < 0 or volume.inodes < 0:
            raise CorruptState(f"volume {inode.volume} would hold {volume.bytes} bytes and {volume.inodes} inodes")
        if not inode.flags & UNOWNED:
            add((user, group), cost, sign)

    # directories

    def cost_with_contents(self, inode: Inode) -> Cost:
        """Return the cost of an inode, which for a directory includes everything below it."""
        cost = cost_of(inode)
        if not inode.is_dir:
            return cost
        account = self.accounts.tree(inode.ino)
        return Cost(account.bytes, account.files, account.dirs).plus(cost)

    def add_to_directory(self, directory: int, cost: Cost, sign: int = 1) -> None:
        """Add a cost to a directory and all above it (-1: subtract it)."""
        add(self.accounts.path(directory).values(), cost, sign)

    def add_to_directories(self, charges: Iterable[tuple[int, Cost]]) -> None:
        """Add costs to many directories. Each directory above them is updated once."""
        for number, cost in self.accounts.sums(charges).items():
            add((self.accounts.trees[number],), cost, 1)

    def above(self, directory: int) -> list[int]:
        """Return the inode numbers of the directory and its ancestors, from the bottom up."""
        return [*self.accounts.path(directory)]

    def open_trees(self, directories: Sequence[tuple[int, int]]) -> None:
        """Create the accounts of new directories, given as (inode, parent) pairs with parents before children."""
        for ino, parent in directories:
            self.accounts.trees[ino] = Account((parent, *EMPTY[1:]), changed=True)
        for ino, _ in reversed(directories):
            self.accounts.raise_heights(self.accounts.trees[ino])

    def move_tree(self, ino: int, parent: int, wall_ns: int) -> None:
        """Move a directory's account to another parent, after the caller has moved its usage."""
        account = self.accounts.tree(ino)
        if account.dirs or ino in self.trash_places.values():
            self.accounts.paths.clear()
            self.trash_places.clear()
        self.accounts.paths.pop(ino, None)
        account.parent, account.moved_ns = parent, wall_ns
        account.changed = True
        self.accounts.raise_heights(account)
        self.links.note_move(ino)

    def close_tree(self, inode: Inode) -> None:
        """Delete the account and limits of a removed directory."""
        if self.accounts.tree(inode.ino).limits is not None:
            self._txn.delete(keys.limited(inode.volume, inode.ino))
        if self.accounts.is_exact and self._txn.get(keys.backlog(inode.ino)) is not None:
            self._txn.delete(keys.backlog(inode.ino))  # what has moved out of it has been counted, or has its own backlog
        del self.accounts.trees[inode.ino]
        self.accounts.paths.pop(inode.ino, None)  # the directory is empty, so no other cached path passes through it
        self.trash_places.clear()
        self._txn.delete(keys.tree(inode.ino))

    # storing

    def settle(self) -> None:
        """Write all changes so far and drop the cached accounts, so that a repair or a run can access them in the state."""
        self.close()
        self.accounts.forget()
        self.trash_places.clear()

    def close(self) -> None:
        """Write all changed accounts at the end of the entry."""
        self.removals.reweigh_trees(has_recounted=bool(self.links.work))
        self.accounts.write()
