"""Damages the state of a stopped server. Its volume must contain the files quiet/nameless and quiet/counted."""

from __future__ import annotations

import contextlib
from pathlib import Path

from keelfs.core import codec, keys
from keelfs.metaserver.store.lmdb_store import LmdbStore


def damage(data: Path) -> None:
    """Remove a file's name, and corrupt a link count and the usage accounts.

    Concurrent writers never touch the two files, but they do update the accounts.
    """
    store = LmdbStore.open(data / "state", create=False)
    with contextlib.closing(store):
        ino = {key[9:]: codec.decode_dentry(value)[0] for key, value in store.scan(keys.DENTRY)}
        root = codec.decode_volume(1, store.get(keys.volume(1)) or b"").root
        name = keys.dentry(ino[b"quiet"], b"nameless")
        cookie = codec.decode_dentry(store.get(name) or b"").cookie
        counted = codec.decode_inode(ino[b"counted"], store.get(keys.inode(ino[b"counted"])) or b"")
        ledger = codec.decode_ledger(store.get(keys.ledger(1)) or b"")
        account = codec.decode_account(store.get(keys.tree(root)) or b"")
        changes: dict[bytes, bytes | None] = {
            name: None,
            keys.listing(ino[b"quiet"], cookie): None,
            keys.inode(counted.ino): codec.encode_inode(counted._replace(nlink=5)),
            keys.ledger(1): codec.encode_ledger(ledger._replace(usage=ledger.usage._replace(bytes=1 << 40))),
            keys.tree(root): codec.encode_account(account._replace(files=account.files + 1000)),
        }
        store.write(changes, store.index, store.digest)
