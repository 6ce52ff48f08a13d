"""The accounts of volumes, directories, users and groups while an entry is applied. accounting.py says what they are charged.

Each account is read once, changed in memory, and written at the end of the entry.

A user or group without limits gets the volume's default limits with its first inode, as in xfs_quota(8), and keeps them until
it holds nothing.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.codec import KeptAccount
from keelfs.core.errors import CorruptState
from keelfs.core.inode import ancestors
from keelfs.core.inode.usage import Cost, exceeds_soft
from keelfs.core.model import Inode, Limits, StateSettings, Usage
from keelfs.core.space import budgets
from keelfs.core.txn import WriteTxn

#: The id under which a volume stores the limits of new users and new groups: (uid_t) -1 is not a valid user.
DEFAULT_ID: Final = 2**32 - 1
#: The maximum for any account, limited or not: even the largest files can be allocated at no cost, and their sum must fit 64
#: bits.
BYTES_MAX: Final = (1 << 63) - 1

_PATHS_MAX: Final = 64  # per entry; each is as long as its directory is deep


class Account:
    """An account of a directory, user or group while an entry is applied."""

    __slots__ = ("bytes", "changed", "dirs", "files", "height", "inherited", "limits", "moved_ns", "parent", "since_ns")

    def __init__(self, fields: codec.AccountFields, changed: bool = False) -> None:
        self.parent, self.bytes, self.files, self.dirs, self.height, self.moved_ns = fields[:6]
        self.limits, self.since_ns, self.inherited = fields[6:]
        self.changed = changed

    def kept(self, now_ns: int) -> KeptAccount:
        """The account as stored. This also determines since when a soft limit is exceeded."""
        limits, since = self.limits, 0
        if limits is not None and exceeds_soft(limits, self.bytes, self.files + self.dirs):
            since = self.since_ns or now_ns
        return KeptAccount(
            self.parent, self.bytes, self.files, self.dirs, limits, since, self.inherited, self.height, self.moved_ns
        )


def add(accounts: Iterable[Account], cost: Cost, sign: int) -> None:
    """Add a cost to each account (-1: subtract it)."""
    more_bytes, files, dirs = sign * cost.bytes, sign * cost.files, sign * cost.dirs
    for one in accounts:
        one.bytes += more_bytes
        one.files += files
        one.changed = True
        if dirs:
            one.dirs += dirs
            if dirs < 0 and one.height > one.dirs:
                one.height = one.dirs
        if (one.bytes | one.files | one.dirs) < 0:
            raise CorruptState(f"an account would hold {one.bytes} bytes, {one.files} files, {one.dirs} directories")


class VolumeAccount:
    """A volume's ledger while an entry is applied."""

    __slots__ = ("bytes", "changed", "inodes", "settings")

    def __init__(self, fields: tuple[int, int, StateSettings], changed: bool = False) -> None:
        self.bytes, self.inodes, self.settings = fields
        self.changed = changed


class OpenAccounts:
    """All accounts that one entry touches."""

    def __init__(self, txn: WriteTxn, now_ns: int) -> None:
        self._txn = txn
        self._now_ns = now_ns
        self.trees: dict[int, Account] = {}
        self.paths: dict[int, dict[int, Account]] = {}  # see `path`; cleared when a directory moves
        self.walked = 0  # the levels of all paths that were asked for
        self._volumes: dict[int, VolumeAccount] = {}
        self._owners: dict[bytes, Account] = {}
        self._charged: dict[tuple[int, int, int], tuple[VolumeAccount, Account, Account]] = {}

    # reading

    def volume(self, number: int) -> VolumeAccount:
        found = self._volumes.get(number)
        if found is None:
            value = self._txn.get(keys.ledger(number))
            if value is None:
                raise CorruptState(f"volume {number} has no ledger")
            found = self._volumes[number] = VolumeAccount(codec.ledger_fields(value))
        return found

    def tree(self, ino: int) -> Account:
        found = self.trees.get(ino)
        if found is None:
            value = self._txn.get(keys.tree(ino))
            if value is None:
                raise CorruptState(f"directory {ino} has no account")
            found = self.trees[ino] = Account(codec.account_fields(value))
        return found

    def owner(self, volume: int, prefix: bytes, number: int) -> Account:
        key = keys.owner(volume, prefix, number)
        found = self._owners.get(key)
        if found is None:
            value = self._txn.get(key)
            if value is not None:
                found = Account(codec.account_fields(value))
            else:
                limits = self.owner(volume, prefix, DEFAULT_ID).limits if number != DEFAULT_ID else None
                found = Account((0, 0, 0, 0, 0, 0, limits, 0, limits is not None))
            self._owners[key] = found
        return found

    def of(self, inode: Inode) -> tuple[VolumeAccount, Account, Account]:
        """The accounts of the volume, the owner and the group."""
        who = (inode.volume, inode.uid, inode.gid)
        found = self._charged.get(who)
        if found is None:
            volume, uid, gid = who
            found = (self.volume(volume), self.owner(volume, keys.USER, uid), self.owner(volume, keys.GROUP, gid))
            self._charged[who] = found
        return found

    def by_key(self, key: bytes) -> Account | None:
        """The account of a directory, user or group. None if the directory is gone."""
        if key[:1] == keys.OWNER:
            return self.owner(keys.short_at(key, 1), key[5:6], keys.short_at(key, 6))
        ino = keys.number_at(key)
        return self.tree(ino) if self.has_tree(ino) else None

    def has_tree(self, ino: int) -> bool:
        """Whether this is a directory that has an account."""
        return ino in self.trees or self._txn.get(keys.tree(ino)) is not None

    def parent_of(self, directory: int) -> int:
        return (self.trees.get(directory) or self.tree(directory)).parent

    def path(self, directory: int) -> dict[int, Account]:
        """The accounts of a directory and all above it, upwards, by inode; none for 0."""
        path = self.paths.get(directory)
        if path is None:
            path, number = {}, directory
            while number:
                if number in path:
                    raise CorruptState(f"directory {directory} is its own ancestor")
                path[number] = account = self.trees.get(number) or self.tree(number)
                number = account.parent
            if len(self.paths) >= _PATHS_MAX:
                self.paths.clear()
            self.paths[directory] = path
        self.walked += len(path)
        return path

    def sums(self, places: Iterable[tuple[int, Cost]]) -> dict[int, Cost]:
        """What these costs add to each directory, and to each one above them."""
        pending: dict[int, Cost] = {}
        for place, cost in places:
            pending[place] = pending[place].plus(cost) if place in pending else cost
        return ancestors.sums(pending, Cost.plus, self.parent_of, ancestors.UNLIMITED)

    def trash(self, volume: int) -> int:
        value = self._txn.get(keys.trash(volume))
        return 0 if value is None else codec.decode_trash(value).ino

    def in_use(self, number: int) -> Usage:
        """What counts against the capacity of a volume."""
        held = self.volume(number)
        used, trash = Usage(held.bytes, held.inodes), self.trash(number)
        if not trash:
            return used
        kept = self.tree(trash)
        return budgets.in_use(self._txn, number, used, held.settings.capacity, Usage(kept.bytes, kept.files + kept.dirs))

    # volumes, limits and heights

    def open_volume(self, number: int, settings: StateSettings) -> None:
        self._volumes[number] = VolumeAccount((0, 0, settings), changed=True)

    def set_settings(self, number: int, settings: StateSettings) -> None:
        """Change the settings. Readers of the state see them at once."""
        volume = self.volume(number)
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
        self._txn.delete(keys.clock_steps(number))
        if self._txn.get(budget := keys.budget(keys.ledger(number))) is not None:
            self._txn.delete(budget)

    def limit_tree(self, inode: Inode, limits: Limits | None) -> None:
        """Set a directory's limits; None = no limits."""
        account = self.tree(inode.ino)
        account.limits, account.changed = limits, True
        key = keys.limited(inode.volume, inode.ino)
        if limits is None:
            self._txn.delete(key)
        else:
            self._txn.put(key, codec.MARK)

    def limit_owner(self, volume: int, prefix: bytes, number: int, limits: Limits | None) -> None:
        """Set the limits of a user or group, or (DEFAULT_ID) of new ones; None = the default limits."""
        account = self.owner(volume, prefix, number)
        inherited = limits is None and number != DEFAULT_ID
        if inherited:
            limits = self.owner(volume, prefix, DEFAULT_ID).limits
        account.limits, account.inherited, account.changed = limits, inherited, True

    def raise_heights(self, account: Account) -> None:
        """Make every directory above this one higher than its subdirectory."""
        for _ in ancestors.LEVELS:
            if not account.parent or (above := self.tree(account.parent)).height > account.height:
                return
            above.height, above.changed, account = account.height + 1, True, above
        raise CorruptState(f"directory {account.parent} is its own ancestor")

    # writing

    def write(self) -> None:
        """Write all changed accounts."""
        for number, volume in self._volumes.items():
            if volume.changed:
                self._write_volume(number, volume)
        for key, account in self._owners.items():
            if account.changed and not (account.files or account.dirs) and (account.limits is None or account.inherited):
                self._txn.delete(key)  # it holds nothing, and has no limits of its own
            elif account.changed:
                self._write(key, account)
        for ino, account in self.trees.items():
            if account.changed:
                self._write(keys.tree(ino), account)

    def forget(self) -> None:
        """Drop all accounts, so that they are read again."""
        for kept in (self._volumes, self.trees, self.paths, self._owners, self._charged):
            kept.clear()

    def _write(self, key: bytes, account: Account) -> None:
        if account.limits is None:
            value = codec.encode_usage(
                account.parent, account.bytes, account.files, account.dirs, account.height, account.moved_ns
            )
            account.changed = False
        else:
            value = codec.encode_account(account.kept(self._now_ns))
        self._txn.put(key, value)

    def _write_volume(self, number: int, volume: VolumeAccount) -> None:
        volume.changed = False
        self._txn.put(keys.ledger(number), codec.encode_ledger_of(volume.bytes, volume.inodes, volume.settings))
