"""create_volume: create a volume with a name, a root directory, settings and an empty ledger. Result: first (its number), inode
(the root).
"""

from __future__ import annotations

import errno
from typing import Final

from keelfs.core import codec, keys, numbers
from keelfs.core.cluster import catalog
from keelfs.core.context import Context
from keelfs.core.entry import CreateVolume, Result
from keelfs.core.errors import FsError
from keelfs.core.model import Ino, Volume
from keelfs.core.naming import require_volume_name
from keelfs.core.settings import parse_settings
from keelfs.core.tree import directory, inode_creation, trash
from keelfs.core.txn import WriteTxn

_VOLUMES_MAX: Final = 2**32 - 1


def apply(txn: WriteTxn, ctx: Context, op: CreateVolume, inodes: int = 1) -> Result:
    """Create a volume and its root. `inodes` consecutive inode numbers are left free, starting with the root's."""
    require_volume_name(op.name)
    settings = parse_settings(op.settings_json)
    if txn.get(keys.volume_name(op.name)) is not None or not catalog.may_create(txn, op.name):
        raise FsError(errno.EEXIST, "a volume of that name exists; choose another name")
    if settings.trash_days and settings.capacity_inodes == 1:
        raise FsError(errno.ENOSPC, "the inode limit is too low: the root and the trash need two")
    number = numbers.next_free(txn, keys.NEXT_VOLUME)
    if number > _VOLUMES_MAX:
        raise FsError(errno.ENOSPC, "no volume numbers are left")
    ino = Ino(numbers.next_free(txn, keys.NEXT_INO, inodes))
    mode = 0o040000 | (op.mode & 0o7777 or 0o755)
    root = inode_creation.new_inode(ino, mode, op.uid, op.gid, number, 0, ctx.now_ns, ctx.version)
    if txn.get(keys.FORMAT) is None:
        txn.put(keys.FORMAT, codec.encode_counter(codec.FORMAT_VERSION))
    txn.put(keys.NEXT_VOLUME, codec.encode_counter(number + 1))
    txn.put(keys.NEXT_INO, codec.encode_counter(ino + 1))
    reservation = catalog.place(txn, op.name)
    volume = Volume(number, op.name, ino, op.settings_json, reservation.created_ns if reservation else ctx.now_ns, False)
    txn.put(keys.volume(number), codec.encode_volume(volume))
    txn.put(keys.volume_name(op.name), codec.encode_count(number))
    ctx.accounting.accounts.open_volume(number, settings)
    ctx.accounting.open_trees(((ino, 0),))
    ctx.accounting.add_inode(root)
    directory.store(txn, root)
    trash.switch(txn, ctx, root, settings.trash_days)
    return Result(inode=root, first=number)
