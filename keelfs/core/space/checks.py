"""Checks a change against the limits of volumes, directories, users and groups. accounting.py says what is charged.

Rules
 - A check raises EDQUOT, or ENOSPC for the volume as a whole, and charges nothing.
 - A limit of 0 means no limit, but a byte limit implies an inode limit (model.py).
 - Freeing is never refused, even above a limit.
 - A soft limit may be exceeded for its grace period, counted from the entry that exceeded it.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.codec import ChargedNames
from keelfs.core.errors import FsError
from keelfs.core.inode import ancestors
from keelfs.core.inode.ancestors import links_of
from keelfs.core.inode.inode_flags import UNOWNED
from keelfs.core.inode.usage import Cost, bytes_of, cost_of, free_names
from keelfs.core.model import Inode, StateSettings
from keelfs.core.space import budgets, doubts, unnamed
from keelfs.core.space.accounts import BYTES_MAX, Account, OpenAccounts, used
from keelfs.core.space.links import LinkCounter, Shift
from keelfs.core.space.removals import Removals
from keelfs.core.txn import WriteTxn

_NS: Final = 1_000_000_000
#: A search for the true height reads at most this many entries. Opening a directory counts as _SEARCH_DIRECTORY entries.
_SEARCH_ENTRIES: Final = 4096
_SEARCH_DIRECTORY: Final = 8
_ACCOUNT_KINDS: Final = {keys.USER: "user", keys.GROUP: "group", keys.TREE: "directory"}


def require_no_overflow(root: Account, delta: Cost) -> None:
    if delta.bytes > 0 and root.bytes + delta.bytes > BYTES_MAX:
        raise FsError(errno.ENOSPC, f"a volume's directories hold at most {BYTES_MAX} bytes; a file counts in each that has it")


def outstanding_charges(links: Mapping[int, ChargedNames], size: int) -> list[tuple[int, Cost]]:
    """Return (directory, cost) for each directory whose charge for a hard-linked file differs from `size` bytes."""
    return [(parent, Cost(size - names.bytes, 0, 0)) for parent, names in links.items() if names.bytes != size]


class LimitChecks:
    """The checks of one log entry. `is_journaled` is set while the current operation comes from a mount's journal."""

    def __init__(self, txn: WriteTxn, now_ns: int) -> None:
        self._txn = txn
        self._now_ns = now_ns
        self.accounts = OpenAccounts(txn, now_ns)
        self.removals = Removals(txn, self.accounts)
        self.links = LinkCounter(txn, self.accounts)
        self.is_journaled = False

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
            self.require_owner(volume, prefix, number, cost)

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
                self._require_once(outstanding_charges(self._within_reach(old.ino, 0)[0], bytes_of(new)), lambda _: cost)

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

    def require_restore(self, plain: Mapping[int, Cost], shifts: Sequence[tuple[Shift, Cost]]) -> None:
        """Check the directories' quotas for many moves out of the trash together.

        `shifts` has the moves that may cost less than their charges, because of hard links or open files. `plain` has the sum
        of the others for each target directory.
        """
        sums, moves = self.accounts.sums([*plain.items()]), [shift for shift, _ in shifts]
        charges = [*plain.items(), *[(shift.directory, cost) for shift, cost in shifts]]
        self._require_once(charges, lambda directory: self._growth(moves, directory).plus(sums.get(directory, Cost())))

    def require_owner(self, volume: int, prefix: bytes, number: int, cost: Cost) -> None:
        """Check that the quota of a user or a group has room for `cost`."""
        self._require(self.accounts.owner(volume, prefix, number), cost, prefix, number)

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
        for _, inode, sign in [shift for shift in shifts if directory in self.accounts.path(shift.directory)]:
            if inode.is_dir:  # the open files that were removed from it follow
                growth = growth.plus(Cost(*self.accounts.tree(inode.ino).unnamed), sign)
            elif sign > 0 and (record := self.removals.unnamed.find(inode.ino)) and keys.tree(directory) in record.accounts:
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
                require_no_overflow(account, cost)
            if account.limits is not None:
                size, files, dirs = growth(number)
                if doubts.find(self._txn, number).is_active:  # the names that would make it free may have left
                    size, files = max(size, cost.bytes), max(files, cost.files)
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
            require_no_overflow(account, delta)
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
