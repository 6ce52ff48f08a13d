"""The `encryption` setting of a volume: its data keys, each wrapped by the volume key. No I/O.

**A slice's number decides its data key.** Each data key applies from the slice number that the volume had reached when the key
was added. Slices before the first key are plain. So a reader learns from the metadata how a block must be encrypted, and never
from the object: nobody can pass off a plain object, or one with an older key.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from keelfs.objects import cipher
from keelfs.objects.key_source import KeyUnusable, key_id
from keelfs.objects.layout import ORIGIN_SHIFT, ObjectNames

_NEVER: Final = 1 << ORIGIN_SHIFT


@dataclass(frozen=True, slots=True)
class DataKey:
    """A wrapped data key. `first`: its first slice, by the uuid of the volume that wrote it; the metadata service replaces None
    with its next slice number. A volume that is not listed was loaded from a dump later, and has always used the key."""

    id: str
    wrapped: bytes
    first: Mapping[str, int | None]


@dataclass(frozen=True, slots=True)
class Encryption:
    """A volume's encryption. `serial` lets only one of two concurrent changes take effect. `key_id`: of the volume key."""

    serial: int = 0
    key_id: str = ""
    data_keys: tuple[DataKey, ...] = ()  # oldest first

    @classmethod
    def parse(cls, found: Any) -> Encryption:
        """Parse the `encryption` of a volume's settings. Raises ValueError."""
        try:
            data_keys = tuple(
                DataKey(str(one["id"]), bytes.fromhex(one["wrapped"]), {uuid: int(at) for uuid, at in one["first"].items()})
                for one in found["data_keys"]
            )
            if not data_keys or any(len(one.wrapped) != cipher.WRAPPED_BYTES for one in data_keys):
                raise ValueError("no data key, or one of a wrong length")
            return cls(int(found["serial"]), str(found["key_id"]), data_keys)
        except (AttributeError, KeyError, TypeError, OverflowError) as error:
            raise ValueError("a field is missing or has a wrong type") from error

    def describe(self) -> dict[str, object]:
        """The JSON object for the volume's settings."""
        data_keys = [{"id": one.id, "wrapped": one.wrapped.hex(), "first": dict(one.first)} for one in self.data_keys]
        return {"serial": self.serial, "key_id": self.key_id, "data_keys": data_keys}

    def key_of(self, volume: str, slice_id: int) -> DataKey | None:
        """The key of a slice that the volume with this uuid wrote; None if the slice is plain. `slice_id`: without an
        origin."""
        return next((one for one in reversed(self.data_keys) if slice_id >= (one.first.get(volume) or 0)), None)

    def unwrap(self, volume_keys: Sequence[bytes], source: object) -> dict[str, bytes]:
        """All data keys, by id. `source`: of the volume keys, for messages. Raises KeyUnusable."""
        by_id = {key_id(key): key for key in volume_keys}
        if self.data_keys and self.key_id not in by_id:
            raise KeyUnusable(
                f"wrong key: the volume needs the key with the ID {self.key_id}, and {source} has only {', '.join(by_id)}. "
                "Add the needed key as a further line. If it is lost, the data cannot be recovered"
            )
        opened = {}
        for one in self.data_keys:
            key = cipher.unwrap(by_id[self.key_id], one.wrapped)
            if key is None or key_id(key) != one.id:
                raise KeyUnusable(
                    f"the volume key is right, but data key {one.id} in the volume's settings is damaged; restore the metadata "
                    "from a backup"
                )
            opened[one.id] = key
        return opened

    def rotated(self, volume_keys: Sequence[bytes], source: object, renew: ObjectNames | None = None) -> Encryption:
        """The next setting, with all data keys wrapped by the first of the volume keys. `renew`: add a data key for the future
        slices of the volume with these names. Raises KeyUnusable."""
        opened = self.unwrap(volume_keys, source)
        keys = [(opened[one.id], one.first) for one in self.data_keys]
        if renew is not None:
            keys.append((cipher.new_key(), {**{one.uuid: _NEVER for one in renew.origins.values()}, renew.uuid: None}))
        outer = volume_keys[0]
        data_keys = tuple(DataKey(key_id(key), cipher.wrap(outer, key), first) for key, first in keys)
        return Encryption(self.serial + 1, key_id(outer), data_keys)

    @classmethod
    def new(cls, volume_key: bytes) -> Encryption:
        """The setting for a volume that is encrypted from the start, with one new data key."""
        key = cipher.new_key()
        return cls(1, key_id(volume_key), (DataKey(key_id(key), cipher.wrap(volume_key, key), {}),))
