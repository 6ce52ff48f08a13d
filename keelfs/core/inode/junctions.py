"""Junctions: empty directories at which clients show another volume (docs/concepts/junctions.md).

Rules
 - A junction has the flags JUNCTION and IMMUTABLE. So nothing changes it, not even a client that is too old to know junctions.
 - Its attribute TARGET names the volume. No request can set that attribute, and none lists it. Dumps carry it like any other.
 - Only the target volume's name is stored. That volume may be in another Raft group, be missing, or have been recreated.
 - keys.JUNCTION lists the junctions of a volume by their targets. So a volume has at most one junction to each target.
 - In a snapshot or a clone, a junction is an empty directory.
"""

from __future__ import annotations

import errno
from collections.abc import Iterator
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.inode.inode_flags import IMMUTABLE, JUNCTION
from keelfs.core.model import Inode
from keelfs.core.naming import require_volume_name
from keelfs.core.txn import ReadTxn, WriteTxn

FLAGS: Final = JUNCTION | IMMUTABLE
#: This attribute is in the namespace `system`, because the kernel checks no permission for reading attributes there.
TARGET: Final = b"system.keel.junction"
#: A virtual attribute that mounts provide inside an attached volume: the real inode number of that volume's root.
ROOT: Final = b"system.keel.root"
#: A virtual attribute that mounts provide: an inode's number at the servers. It differs from st_ino at a junction, and in a
#: mounted snapshot.
INODE: Final = b"system.keel.inode"
#: A virtual attribute that exists on every inode if the inode's volume has any junctions.
ANY: Final = b"system.keel.has_junctions"


class AtJunction(FsError):
    """A path from a volume's root ends at a junction, or crosses one.

    `encoded` describes the junction in machine-readable form (Junction in client/volume_url.py).
    """

    def __init__(self, txn: ReadTxn, junction: Inode, path: bytes) -> None:
        volume = codec.decode_volume(junction.volume, txn.get(keys.volume(junction.volume)) or b"").name
        name = target(txn, junction.ino)
        path_text = path.decode("utf-8", "backslashreplace")
        super().__init__(errno.EXDEV, f"{path_text!r} in volume {volume!r} is a junction; use a URL of volume {name!r}")
        self.encoded = f"{volume}/{name}/{path.hex()}"


def target(txn: ReadTxn, ino: int) -> str:
    """Return the name of the volume that is attached at a junction. Raises CorruptState."""
    name = decode_target(txn.get(keys.xattr(ino, TARGET)) or b"")
    if not name:
        raise CorruptState(f"junction {ino} names no volume")
    return name


def decode_target(value: bytes) -> str:
    """Decode the volume name in a junction's attribute. Returns "" if it is not a valid name."""
    try:
        require_volume_name(value.decode("latin-1"))
    except FsError:
        return ""
    return value.decode("latin-1")


def of_volume(txn: ReadTxn, volume: int, after: str = "") -> Iterator[tuple[str, int]]:
    """Yield (target volume, inode) for a volume's junctions, ordered by target and starting after the target `after`."""
    for key, value in txn.scan(keys.junctions(volume), keys.junction(volume, after)):
        yield key[5:].decode("latin-1"), codec.decode_counter(value)


def require_unlisted(txn: ReadTxn, volume: int, name: str) -> None:
    """Raise EINVAL if `name` is not a valid volume name, and EEXIST if `volume` already has a junction to it."""
    require_volume_name(name)
    if txn.get(keys.junction(volume, name)) is not None:
        raise FsError(errno.EEXIST, f"volume {name!r} is attached elsewhere in this volume; detach it there first")


def enlist(txn: WriteTxn, volume: int, ino: int, name: str) -> None:
    """Write the keys of a junction. The caller changes its inode."""
    txn.put(keys.xattr(ino, TARGET), name.encode())
    txn.put(keys.junction(volume, name), codec.encode_counter(ino))


def unlist(txn: WriteTxn, inode: Inode) -> None:
    """Delete the keys of a junction. The caller changes its inode."""
    txn.delete(keys.junction(inode.volume, target(txn, inode.ino)))
    txn.delete(keys.xattr(inode.ino, TARGET))
