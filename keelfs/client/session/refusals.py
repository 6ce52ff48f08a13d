"""The error messages and exit codes for a client that cannot attach."""

from __future__ import annotations

import errno
from typing import Final

from keelfs.base.errors import ClientError
from keelfs.base.printable import quoted
from keelfs.client.session.meta_stream import StreamEnd
from keelfs.client.volume_url import VolumeUrl

#: Exit codes of the process (keelfs/base/exit_codes.py) for problems that the user has to fix.
_EXIT: Final = {
    StreamEnd.NO_VOLUME: 10,
    StreamEnd.NO_DIRECTORY: 10,
    StreamEnd.LOST: 11,
    StreamEnd.FULL: 11,
    StreamEnd.STALLED: 11,
    StreamEnd.DENIED: 12,
    StreamEnd.NO_GRANT: 12,
}
_ERRNO: Final = {StreamEnd.NO_GRANT: errno.EACCES, StreamEnd.FULL: errno.EUSERS}
_ADVICE: Final = {
    StreamEnd.NO_VOLUME: "`keelfs volume list {url}` lists the volumes, and `keelfs format` creates one.",
    StreamEnd.NO_DIRECTORY: "Check the path, or create the directory on a mount of its parent.",
    StreamEnd.NO_GRANT: "",
    StreamEnd.FULL: "",
    StreamEnd.STALLED: "",
    StreamEnd.LOST: "Is the server running (`keelfs status {url}`), and are the addresses right? "
    "If nodes were replaced or have moved, give a URL with their current addresses, also instead of a path on another "
    "user's mount.",
    StreamEnd.DENIED: "Check the credentials: --tls-cert and --tls-ca must belong to this cluster, and to its current CA.",
    StreamEnd.INCOMPATIBLE: "Use the same release of keelfs on both sides, and the server's client port in the URL.",
}


def refusal(url: VolumeUrl, end: StreamEnd, reason: str, *, has_credentials: bool) -> ClientError:
    message = f"Cannot attach to {url}: {reason}."
    if end is StreamEnd.NO_DIRECTORY and (b"@" in url.subdir or b".snapshots/" in url.subdir):
        message += " Check the path and the snapshot's name; `keelfs snapshot list` shows the snapshots of a directory."
        message += " The snapshots of backups cannot be mounted; restore the backup instead."
    elif end is not StreamEnd.DENIED or has_credentials:  # without credentials, there are none to check
        message += " " + _ADVICE.get(end, _ADVICE[StreamEnd.LOST]).format(url=quoted(url))
    return ClientError(message.rstrip(), exit_code=_EXIT.get(end, 1), errno=_ERRNO.get(end, 0))
