"""finish_load: make a volume that was filled from a dump available. Result: inode (its root).

EINVAL if a part of the dump is missing. Repeating the operation changes nothing.

The volume has a trash if the dumped volume had one. A dump of a directory contains no trash, so one is created here. If that is
impossible, because something else is called `.trash` or a limit leaves no room, the volume has no trash, and its settings say
so.
"""

from __future__ import annotations

import errno
import json

from keelfs.core import codec, keys
from keelfs.core.cluster import moves
from keelfs.core.context import Context, load_known, load_volume
from keelfs.core.entry import FinishLoad, Result
from keelfs.core.errors import FsError
from keelfs.core.model import Volume
from keelfs.core.settings import parse_object, parse_settings
from keelfs.core.tree import directory, trash
from keelfs.core.txn import WriteTxn


def apply(txn: WriteTxn, ctx: Context, op: FinishLoad) -> Result:
    volume = load_volume(txn, op.volume, loading=True)
    value = txn.get(keys.load(op.volume))
    if value is not None:
        load = codec.decode_load(value)
        if (load.batches, load.nodes) != (op.batches, op.nodes):
            actual, expected = f"{load.batches} batches and {load.nodes} nodes", f"{op.batches} and {op.nodes}"
            raise FsError(errno.EINVAL, f"{actual} were loaded, the dump has {expected}")
        txn.delete(keys.load(op.volume))
        volume = _with_trash(txn, ctx, volume)
        # A dump does not record when its files were read, or whether its clock was correct, so their ages must count from now.
        # Recording a move of the root achieves that, because policies count a file's age from the last move of any ancestor.
        ctx.accounting.move_tree(volume.root, 0, ctx.wall_ns)
        txn.put(keys.volume(op.volume), codec.encode_volume(volume._replace(loading=False)))
        moves.store(txn, op.volume, moves.Move(arrived_ns=ctx.entry_ns))
    return Result(inode=load_known(txn, volume.root))


def _with_trash(txn: WriteTxn, ctx: Context, volume: Volume) -> Volume:
    """Enable the trash if the settings ask for it. Return the volume, with `trash_days` set to 0 if that failed."""
    settings = parse_settings(volume.settings_json)
    root = load_known(txn, volume.root)
    try:
        if trash.switch(txn, ctx, root, settings.trash_days):
            # Creating the trash has changed the root's times. Restore those from the dump.
            changed_root = load_known(txn, volume.root)
            directory.store(txn, changed_root._replace(mtime_ns=root.mtime_ns, ctime_ns=root.ctime_ns))
    except FsError:
        settings = settings._replace(trash_days=0)
        text = json.dumps(parse_object(volume.settings_json) | {"trash_days": 0}, sort_keys=True, separators=(",", ":"))
        volume = volume._replace(settings_json=text)
    ctx.accounting.accounts.set_settings(volume.id, settings)
    return volume
