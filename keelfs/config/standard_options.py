"""The options of fstab(5), mount(8) and mount.fuse3(8) that KeelFS ignores, renames or refuses.

An option may be ignored only if doing so neither grants more access nor changes the results that programs expect.
"""

from __future__ import annotations

import re
from typing import Final

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode

_IGNORED: Final = frozenset(
    (
        # They concern only mount(8) and fstab, or have no effect on a FUSE mount.
        *("defaults", "_netdev", "nofail", "nobootwait", "auto", "noauto", "user", "nouser", "users", "owner", "group"),
        *("comment", "lazytime", "nolazytime", "iversion", "noiversion", "mand", "nomand", "silent", "loud"),
        *("norelatime", "nostrictatime", "intr", "nointr"),
        # KeelFS does this anyway. ACLs are a setting of the volume.
        *("default_permissions", "use_ino", "readdir_ino", "hard_remove", "user_xattr", "acl", "big_writes", "atomic_o_trunc"),
        # KeelFS chooses these by itself.
        *("fsname", "subtype", "user_id", "group_id", "max_read", "max_write", "max_readahead", "max_background"),
        *("congestion_threshold", "max_threads", "max_idle_threads", "clone_fd", "async_read", "sync_read"),
        *("kernel_cache", "auto_cache", "noauto_cache", "writeback_cache", "negative_timeout"),
        *("splice_read", "splice_write", "splice_move", "no_splice_read", "no_splice_write", "no_splice_move"),
    )
)
_RENAMED: Final = {"attr_timeout": "attr_cache", "entry_timeout": "entry_cache"}
_ADVICE: Final = {
    **dict.fromkeys(("uid", "gid"), "files keep their owners; to act as one user, set squash=all, anon_uid and anon_gid"),
    **dict.fromkeys(("umask", "fmask", "dmask"), "files keep their modes; use chmod, or a default ACL"),
    "noacl": "ACLs are a setting of the volume, and apply on all its mounts; leave it out",
    "direct_io": "the caches are coherent without it; leave it out, or open files with O_DIRECT",
    "auto_unmount": "after a crash, programs would write into the bare directory; use takeover to survive crashes",
    "debug": "set log_level=debug, or run `keelfs client log`",
}


def effective_options(text: str, *, sloppy: bool = False) -> list[str]:
    """Split mount options at unquoted commas, drop the ignored ones, and translate standard names to those of KeelFS.

    Raises ClientError for an unsupported standard option, unless `sloppy` is set.
    """
    options = []
    for option in re.findall(r'(?:"[^"]*"|[^,])+', text):
        name, is_set, value = option.partition("=")
        if name in _ADVICE and not sloppy:
            raise ClientError(f"the mount option {name} is not supported: {_ADVICE[name]}", exit_code=ExitCode.USAGE)
        if name not in _IGNORED and not name.startswith(("x-", "X-")):
            options.append(_RENAMED.get(name, name) + is_set + value)
    return options
