"""Validates a volume's setting `sources` (docs/internals/objects.md).

The setting lists the URL prefixes of the foreign objects that the volume's files may read in place.
"""

from __future__ import annotations

import errno
from typing import Any, Final

from keelfs.core.errors import FsError
from keelfs.core.settings import parse_object

SETTING: Final = "sources"
SOURCES_MAX: Final = 64
#: Another scheme needs a new format of the state (core/cluster/formats.py).
_SCHEMES: Final = ("s3://", "gs://", "az://")


def has_any(settings_json: str) -> bool:
    """Whether a volume's files may refer to foreign objects.

    Settings that cannot be parsed count as True if they contain the word "sources".
    """
    try:
        return f'"{SETTING}"' in settings_json and bool(parse_object(settings_json).get(SETTING))
    except FsError:
        return True


def checked(settings: dict[str, Any]) -> dict[str, Any]:
    """Validate `sources`, and return the settings in their stored form, which omits an empty list. Raises FsError."""
    urls = settings.get(SETTING, [])
    if not isinstance(urls, list) or not all(isinstance(url, str) and url.startswith(_SCHEMES) for url in urls):
        raise FsError(errno.EINVAL, "sources must be a list of s3://, gs:// or az:// URLs")
    if len(urls) > SOURCES_MAX:
        raise FsError(errno.E2BIG, f"a volume has at most {SOURCES_MAX} sources; replace some with a shorter prefix")
    if urls and settings.get("data_access") == "presigned":
        raise FsError(
            errno.EINVAL,
            "a volume cannot have both sources and presigned URLs, because mounts read a source with their own keys. "
            "`keelfs compact --copy-sources` and `keelfs volume set --remove-source` end the use of sources",
        )
    return settings if urls else {name: value for name, value in settings.items() if name != SETTING}
