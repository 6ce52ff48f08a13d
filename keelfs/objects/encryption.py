"""The `encryption` setting of a volume: its data keys, each wrapped by the volume key. No I/O.

**A slice's number decides its data key.** Each data key applies from the slice number that the volume had reached when the key
was added. Slices before the first key are plain. So a reader learns from the metadata how a block must be encrypted, and never
from the object: an attacker cannot substitute a plain object, or one with an older key.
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
    """A wrapped data key.

    `first` maps the uuid of each volume that wrote slices to the first slice number that uses this key. In a new key the number
    is None, and the metadata service fills in its next slice number. A volume that is missing from `first` was loaded from a
    dump after the key was added, so the key applies from its first slice.
    """

    id: str
    wrapped: bytes
    first: Mapping[str, int | None]


@dataclass(frozen=True, slots=True)
class Encryption:
    """A volume's encryption setting.

    `serial` grows with each change, so that only one of two concurrent changes takes effect. `key_id` is the ID of the volume
    key.
    """

    serial: int = 0
    key_id: str = ""
    data_keys: tuple[DataKey, ...] = ()  # oldest first

    @classmethod
    def parse(cls, setting: Any) -> Encryption:
        """Parse the `encryption` of a volume's settings. Raises ValueError."""
        try:
            data_keys = tuple(
                DataKey(
                    str(entry["id"]),
                    bytes.fromhex(entry["wrapped"]),
                    {uuid: int(slice_id) for uuid, slice_id in entry["first"].items()},
                )
                for entry in setting["data_keys"]
            )
            if not data_keys or any(len(data_key.wrapped) != cipher.WRAPPED_BYTES for data_key in data_keys):
                raise ValueError("no data key, or one of a wrong length")
            return cls(int(setting["serial"]), str(setting["key_id"]), data_keys)
        except (AttributeError, KeyError, TypeError, OverflowError) as error:
            raise ValueError("a field is missing or has a wrong type") from error

    def describe(self) -> dict[str, object]:
        """The JSON object for the volume's settings."""
        data_keys = [
            {"id": data_key.id, "wrapped": data_key.wrapped.hex(), "first": dict(data_key.first)} for data_key in self.data_keys
        ]
        return {"serial": self.serial, "key_id": self.key_id, "data_keys": data_keys}

    def key_of(self, volume: str, slice_id: int) -> DataKey | None:
        """Return the data key of a slice that the volume with this uuid wrote, or None if the slice is plain.

        `slice_id` must not include the origin bits (layout.py).
        """
        return next((data_key for data_key in reversed(self.data_keys) if slice_id >= (data_key.first.get(volume) or 0)), None)

    def unwrap(self, volume_keys: Sequence[bytes], source: object) -> dict[str, bytes]:
        """Return all unwrapped data keys, by ID. Raises KeyUnusable.

        `source` names where the volume keys came from, for error messages.
        """
        by_id = {key_id(key): key for key in volume_keys}
        if self.data_keys and self.key_id not in by_id:
            raise KeyUnusable(
                f"wrong key: the volume needs the key with the ID {self.key_id}, and {source} has only {', '.join(by_id)}. "
                "Add the needed key as a further line. If it is lost, the data cannot be recovered"
            )
        unwrapped = {}
        for data_key in self.data_keys:
            key = cipher.unwrap(by_id[self.key_id], data_key.wrapped)
            if key is None or key_id(key) != data_key.id:
                raise KeyUnusable(
                    f"the volume key is right, but data key {data_key.id} in the volume's settings is damaged; "
                    "restore the metadata from a backup"
                )
            unwrapped[data_key.id] = key
        return unwrapped

    def rotated(self, volume_keys: Sequence[bytes], source: object, renew: ObjectNames | None = None) -> Encryption:
        """Return the next setting, with all data keys wrapped by the first volume key. Raises KeyUnusable.

        If `renew` is given, a new data key is added for the future slices of the volume that it describes.
        """
        unwrapped = self.unwrap(volume_keys, source)
        keys = [(unwrapped[data_key.id], data_key.first) for data_key in self.data_keys]
        if renew is not None:
            keys.append((cipher.new_key(), {**{origin.uuid: _NEVER for origin in renew.origins.values()}, renew.uuid: None}))
        outer = volume_keys[0]
        data_keys = tuple(DataKey(key_id(key), cipher.wrap(outer, key), first) for key, first in keys)
        return Encryption(self.serial + 1, key_id(outer), data_keys)

    @classmethod
    def new(cls, volume_key: bytes) -> Encryption:
        """The setting for a volume that is encrypted from the start, with one new data key."""
        key = cipher.new_key()
        return cls(1, key_id(volume_key), (DataKey(key_id(key), cipher.wrap(volume_key, key), {}),))
