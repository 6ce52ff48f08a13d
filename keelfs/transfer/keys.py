"""The rules that relate keys to paths and to the volume's own objects. Pure logic, no I/O."""

from __future__ import annotations

import os
import re
from typing import TYPE_CHECKING, Final

from keelfs.client.files.namespace import NAME_MAX
from keelfs.objects.cloud.bucket import BucketUrl
from keelfs.objects.foreign.sources import is_of_keelfs
from keelfs.objects.stores import is_local
from keelfs.transfer.report import Skipped

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from keelfs.objects.foreign.bucket import ForeignObject
    from keelfs.objects.volume_settings import VolumeSettings

_KEY_BYTES_MAX: Final = 1024
#: The notes and marks beside a volume's data (objects/sharing.py, marks.py), and the records of a mirror's own store.
_RECORD: Final = re.compile(r"(^|/)(shared/[0-9a-f]{16,}_[0-9]+|keelfs-mirror(\.prefixes/[0-9]+)?)$")


def names_of(key: str) -> list[bytes]:
    """Split a key, without its prefix, into path components. Raises Skipped if it is not a valid path."""
    names = key.encode(errors="surrogatepass").split(b"/")
    for name in names:
        if name in (b"", b".", b"..") or b"\0" in name:
            raise Skipped(f"the key is not a valid path, because it has the name {name.decode(errors='replace')!r}")
        if len(name) > NAME_MAX:
            raise Skipped(f"the key is not a valid path, because it has a name of more than {NAME_MAX} bytes")
    return names


def key_of(prefix: str, names: Sequence[bytes]) -> str:
    """The key for a path. Raises Skipped if it is not UTF-8, or too long."""
    try:
        key = prefix + b"/".join(names).decode()
    except UnicodeDecodeError:
        raise Skipped("a key must be UTF-8, and the path is not") from None
    if len(key.encode()) > _KEY_BYTES_MAX:
        raise Skipped(f"a key has at most {_KEY_BYTES_MAX} bytes, and the path is longer")
    return key


def path_text(names: Sequence[bytes]) -> str:
    return os.fsdecode(b"/".join(names))


def is_of_a_store(key: str) -> bool:
    """Whether a key looks like one in the store of any volume."""
    return is_of_keelfs(key) or _RECORD.search(key) is not None


def own_prefixes(volume: str, settings: VolumeSettings, bucket: str) -> tuple[str, ...]:
    """Return the prefixes in `bucket` that belong to the volume. `volume destroy` deletes everything below them.

    Only bucket names are compared, because different endpoints can resolve to the same server.
    """
    urls = (settings.store_url, settings.mirror_store, settings.previous_store)
    stores = [BucketUrl.of(url) for url in urls if url and not is_local(url)]
    return tuple(
        f"{store.prefix}{prefix}/"
        for store in stores
        if store.bucket == bucket
        for prefix in ("_backups", *[prefix for _, prefix in settings.objects(volume).prefixes()])
    )


class Clashes:
    """Finds the keys in a sorted listing that would be both a file and a directory, such as `a` when `a/b` exists.

    Keys like `a.txt` sort between those two, so `a` is held back until the listing reaches `a/`. Few keys wait at a time,
    because each is a prefix of the next.
    """

    def __init__(self) -> None:
        self._waiting: list[ForeignObject] = []

    def add(self, foreign: ForeignObject | None) -> Iterator[tuple[ForeignObject, bool]]:
        """Add the next object, or None at the end of the listing.

        Yields (object, clashes) for each earlier object as soon as it is known whether that object clashes.
        """
        while self._waiting:
            key = self._waiting[-1].key
            if foreign is not None and key < foreign.key < f"{key}/":
                break
            yield self._waiting.pop(), foreign is not None and foreign.key.startswith(f"{key}/")
        if foreign is not None:
            self._waiting.append(foreign)
