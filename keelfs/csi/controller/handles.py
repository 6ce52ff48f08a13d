"""The IDs of volumes and snapshots. A delete call gets only the ID and a Secret, so the ID must locate the record.

VOLUME[/DIRECTORY]:NAME     a claim's volume
VOLUME[/DIRECTORY]@NAME     a snapshot
"""

from __future__ import annotations

import enum
import hashlib
import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Self

from grpc import StatusCode

from keelfs.csi.serving import CsiError

if TYPE_CHECKING:
    from keelfs.csi.parameters import ClassParameters

#: The controller's own directory, in the directory of each class.
CATALOG: Final = ".csi"

_BYTES_MAX: Final = 128  # the CSI specification's limit for names and IDs
_OWN_VOLUME_PREFIX: Final = "csi-"
_NAME: Final = r"[a-z0-9][a-z0-9-]{0,58}"  # with _OWN_VOLUME_PREFIX, a valid name for a KeelFS volume
_FORM: Final = re.compile(rf"([A-Za-z0-9][A-Za-z0-9._-]{{0,62}})((?:/[^/]+)*)([:@])({_NAME})")


class HandleKind(enum.StrEnum):
    VOLUME = ":"
    SNAPSHOT = "@"


@dataclass(frozen=True, slots=True)
class CsiHandle:
    volume: str  # the KeelFS volume
    directory: str  # the directory of the StorageClass
    kind: HandleKind
    name: str

    @classmethod
    def parse(cls, text: str, kind: HandleKind) -> Self | None:
        """Parse an ID; None if the controller has never issued it, as for a static volume."""
        match = _FORM.fullmatch(text) if _fits(text) and text.isprintable() else None
        if match is None or match[3] != kind or {".", ".."} & set(match[2].split("/")):
            return None
        return cls(match[1], match[2].lstrip("/"), kind, match[4])

    @staticmethod
    def of_volume(name: str, parameters: ClassParameters) -> CsiHandle:
        """The handle of a new volume with this name. Raises CsiError."""
        handle_name = _handle_name(name)
        return _checked(
            CsiHandle(
                parameters.volume or _OWN_VOLUME_PREFIX + handle_name, parameters.directory, HandleKind.VOLUME, handle_name
            )
        )

    def snapshot(self, name: str) -> CsiHandle:
        """The handle of a snapshot of this volume. Raises CsiError."""
        return _checked(CsiHandle(self.volume, self.directory, HandleKind.SNAPSHOT, _handle_name(name)))

    def __str__(self) -> str:
        return f"{joined(self.volume, self.directory)}{self.kind}{self.name}"

    @property
    def has_own_volume(self) -> bool:
        return self.volume == _OWN_VOLUME_PREFIX + self.name

    @property
    def entry(self) -> str:
        """The path of its entry in the catalog."""
        return joined(self.directory, CATALOG, f"{self.kind.name.lower()}s", self.name)


def joined(*parts: str) -> str:
    return "/".join(filter(None, parts))


def _checked(handle: CsiHandle) -> CsiHandle:
    if not _fits(str(handle)):
        message = f"the ID {handle} would be longer than {_BYTES_MAX} bytes; use a class with a shorter directory"
        raise CsiError(StatusCode.INVALID_ARGUMENT, message)
    return handle


def _fits(text: str) -> bool:
    return len(text.encode()) <= _BYTES_MAX


def _handle_name(name: str) -> str:
    """Return a name that is valid in a handle.

    The CSI specification allows almost any text. Names that Kubernetes generates are kept, and all others are hashed.
    """
    if not _fits(name):
        raise CsiError(StatusCode.INVALID_ARGUMENT, f"a name has at most {_BYTES_MAX} bytes")
    return name if re.fullmatch(_NAME, name) else hashlib.sha256(name.encode()).hexdigest()[:40]
