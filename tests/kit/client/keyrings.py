"""The settings and keys of encrypted volumes, without a server."""

from __future__ import annotations

import json
from typing import Any

from keelfs.client.data.keyring import Keyring
from keelfs.core.data import encoding
from keelfs.objects.encryption import Encryption
from keelfs.objects.key_source import KeySource
from keelfs.objects.layout import ObjectNames
from keelfs.objects.volume_settings import VolumeSettings


def source_of(*keys: bytes) -> KeySource:
    return KeySource(text="\n".join(key.hex() for key in keys).encode())


def changed(
    settings: dict[str, Any], keys: list[bytes], next_slice: int = 0, names: ObjectNames | None = None
) -> dict[str, Any]:
    """The settings after `keelfs volume key`. With `next_slice`, a data key is added."""
    old = VolumeSettings.parse(json.dumps(settings)).encryption or Encryption()
    new = old.rotated(keys, "", (names or ObjectNames("v", uuid=settings["uuid"])) if next_slice else None)
    return settings | encoding.changed(settings, {"encryption": new.describe()}, next_slice)


def keyring_of(settings: dict[str, Any], *keys: bytes) -> Keyring:
    keyring = Keyring(VolumeSettings.parse(json.dumps(settings)), source_of(*keys) if keys else None)
    keyring.unlock()
    return keyring
