"""Validates the `mountOptions` of a StorageClass or PersistentVolume, and converts them to arguments of `keelfs mount`.

Options that name files or addresses are deliberately unsupported. So are `suid` and `dev`, because tenants control the contents
of these file systems.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final, Self

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.config.standard_options import effective_options
from keelfs.csi.parameters import in_snapshot
from keelfs.fuseclient.kernel import mount as kernel_mount
from keelfs.fuseclient.mount import OPTIONS
from keelfs.protos.group_limits import NAME

_FLAGS: Final = frozenset(OPTIONS) - {"suid", "dev", "nonempty", "allow_root"}
_DURATION: Final = (r"\d{1,6}(\.\d{1,3})?(ms|s|m|h)?", "a duration such as 500ms")
_ID: Final = (r"\d{1,9}", "a number")
#: Settings of `keelfs mount` as in /etc/fstab: the pattern of the value, and its description.
_SETTINGS: Final = {
    "buffer_size": (r"\d{1,6}([KMG]i?B?)", "a size such as 300MiB"),
    "passthrough": (r"0|\d{1,6}([MGT]i?B?)", "a size such as 200GiB"),
    "direct_reads": (r"0|\d{1,6}([KMG]i?B?)", "a size such as 64MiB"),
    **dict.fromkeys(("attr_cache", "entry_cache", "group_timeout", "store_timeout"), _DURATION),
    **dict.fromkeys(("upload_limit", "download_limit"), (r"0|\d{1,6}([KMG]i?B?)", "bytes a second, such as 100MiB")),
    # With less free disk space, the kubelet could evict other pods.
    "cache_free": (r"1[6-9]%|[2-9]\d%", "a share of 16% to 99%"),
    # Any name is safe, because the mount's grant confines the cache group.
    "cache_group": (NAME.pattern, "a name of letters, digits, '.', '_' and '-'"),
    "group_weight": (r"\d{1,6}", "a number"),
    "consistency": ("local|session|strong", "local, session or strong"),
    "squash": ("none|root|all", "none, root or all"),
    "anon_uid": _ID,
    "anon_gid": _ID,
    "log_level": ("debug|info|warning|error", "debug, info, warning or error"),
    "log_format": ("console|json", "console or json"),
}
_SWITCHES: Final = ("no_prefetch", "no_group_encryption", "no_user_commands")
_FOR_SNAPSHOTS: Final = ("passthrough", "direct_reads")
_COUNT_MAX: Final = 64


@dataclass(frozen=True, slots=True)
class CsiMountOptions:
    """Valid options. A later one overrides an earlier one."""

    words: tuple[str, ...] = ()

    @classmethod
    def parse(cls, options: Iterable[str]) -> Self:
        """Parse mount options. Each item may hold several, separated by commas. Raises ClientError."""
        words = tuple(word for item in options for text in item.split(",") for word in effective_options(text.strip()))
        if len(words) > _COUNT_MAX:
            raise ClientError(f"there are more than {_COUNT_MAX} mountOptions; remove some", exit_code=ExitCode.USAGE)
        for word in words:
            name, _, value = word.partition("=")
            if name in _SETTINGS and not re.fullmatch(_SETTINGS[name][0], value, re.ASCII):
                raise ClientError(f"the mount option {name} needs {_SETTINGS[name][1]}", exit_code=ExitCode.USAGE)
            if name not in _SETTINGS and word not in (*_FLAGS, *_SWITCHES):
                supported = ", ".join(sorted((*_FLAGS, *_SWITCHES, *(f"{setting}=" for setting in _SETTINGS))))
                message = f"mountOptions cannot have {name[:40]!r}; the options are {supported}"
                raise ClientError(message, exit_code=ExitCode.USAGE)
        return cls(words)

    def check_path(self, path: str) -> None:
        """Raise ClientError if an option works only for snapshots, and the volume's `path` is not in one."""
        for name in _FOR_SNAPSHOTS:
            is_on = re.search("[1-9]", self._settings().get(name, ""))
            if is_on and not in_snapshot(path):
                raise ClientError(
                    f"the mount option {name} needs a snapshot; use a ReadOnlyMany claim whose dataSource is a VolumeSnapshot, "
                    "or remove the option from the mountOptions of the PersistentVolume or of the chart",
                    exit_code=ExitCode.USAGE,
                )

    def arguments(self) -> list[str]:
        """The options as arguments of `keelfs mount`."""
        flags = ",".join(word for word in self.words if word in _FLAGS)
        settings = [f"--{name.replace('_', '-')}={value}" for name, value in self._settings().items()]
        switches = [f"--{word.replace('_', '-')}" for word in _SWITCHES if word in self.words]
        return [*settings, *switches, *(("-o", flags) if flags else ())]

    def for_kernel(self, source: str = "keelfs", *, squashed: bool = False) -> kernel_mount.MountOptions:
        """Return the options for mount(2).

        If `squashed` is set, all callers map to one user, and the kernel must not check permissions.
        """
        flags: dict[str, Any] = dict(OPTIONS[word] for word in self.words if word in _FLAGS)
        checks = not squashed and self._settings().get("squash") != "all"
        return kernel_mount.MountOptions(fsname=source, default_permissions=checks, **flags)

    def _settings(self) -> dict[str, str]:
        return {name: value for name, is_set, value in (word.partition("=") for word in self.words) if is_set}
