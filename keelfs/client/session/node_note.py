"""A mount's *note*: a file with its cluster's current addresses, which survives restarts and reboots.

    {"url": "keel://10.0.0.1:7420/team", "cluster": "...", "nodes": ["10.0.0.4:7420", "10.0.0.5:7420"], "for_commands": [...]}

The mount writes it when the nodes change, and reads it whenever no other address answers (dialer.py). So it finds its cluster
after all nodes in its URL have been replaced, and an operator can give a running mount new addresses by editing the file.
Commands that get a path on the mount use `for_commands` in place of the URL's addresses.

Gateways and the Python API keep the same note in memory, for the sessions that they open later.
"""

from __future__ import annotations

import contextlib
import json
import os
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import lru_cache
from typing import TYPE_CHECKING, Final, NamedTuple

from keelfs.base.addresses import ip_of
from keelfs.base.directory_syncs import make_directory
from keelfs.base.errors import ClientError
from keelfs.base.local_files import drafting
from keelfs.base.log import get_logger
from keelfs.client.session.redial import LEARNED_MAX
from keelfs.client.volume_url import VolumeUrl

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from keelfs.client.volume_url import Address

_log = get_logger(__name__)

_BYTES_MAX: Final = 64 << 10


class ClusterAddresses(NamedTuple):
    """A cluster's ID, and the addresses at which its nodes accept clients."""

    cluster: str = ""
    nodes: tuple[str, ...] = ()
    for_commands: tuple[str, ...] = ()


def addresses_for_commands(
    named: Sequence[Address], nodes: Sequence[Address], current: Address, port_shift: int
) -> tuple[str, ...]:
    """Return the addresses that a mount's URL should have now.

    `named` has the addresses in the URL, and `current` is the address in use. `nodes` has the addresses of the volume's Raft
    group, whose ports are `port_shift` above those of the first group.
    """
    if not current.is_among(nodes):  # a single server, or a cluster behind NAT
        if current in named:
            return tuple(map(str, named))
        nodes = [current]
    members = [replace(node, port=node.port - port_shift) for node in nodes]
    # Keep host names, which may be aliases of members. Drop IP addresses that no member has, which may belong to another
    # cluster by now. A Raft group other than the first need not run on all nodes, so in that case keep every address.
    others = [address for address in named if port_shift or ip_of(address.host) is None]
    named_members = [address for address in named if address in members]
    return tuple(dict.fromkeys(map(str, (*named_members, *members, *others))))


class MemoryNote:
    """A note in memory, with the addresses at which this process's sessions last saw the cluster of `url`."""

    path: Path | None = None

    def __init__(self, url: VolumeUrl) -> None:
        self.url: Final = url
        self._addresses = ClusterAddresses()

    def read(self) -> ClusterAddresses:
        return self._addresses

    def keep(self, addresses: ClusterAddresses) -> None:
        self._addresses = addresses


@lru_cache(1024)
def shared_note(volume: VolumeUrl) -> MemoryNote:
    """Return the note that all of this process's clients of a volume share. A forked child inherits it."""
    return MemoryNote(volume)


class NodeNote(MemoryNote):
    """The note of a mount of `url`, stored in the file `path`."""

    def __init__(self, path: Path, url: VolumeUrl) -> None:
        super().__init__(url)
        self.path: Path = path
        self._last_error = ""
        self._writer = ThreadPoolExecutor(1, "note")  # a single thread, so that the newest list is written last

    def read(self) -> ClusterAddresses:
        """Read the note from its file. This call blocks.

        The result is empty if the file is missing, invalid, untrusted or for another URL.
        """
        try:
            # Trust the file only if no other user can change it. After `sudo -E`, root's note is in the home of a plain user,
            # who could otherwise choose the servers for root's commands.
            with open(self.path, "rb", opener=lambda path, flags: os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK)) as file:
                status = os.fstat(file.fileno())
                if status.st_uid not in (0, os.geteuid()) or status.st_mode & 0o022:
                    raise ValueError("another user can change it; give it to the mount's user, with mode 600")
                fields = json.loads(file.read(_BYTES_MAX))
            if not isinstance(fields["nodes"], list):
                raise TypeError("'nodes' is not a list")
            if VolumeUrl.parse(str(fields["url"])) == self.url:
                lists = (tuple(map(str, fields.get(name, ())[:LEARNED_MAX])) for name in ("nodes", "for_commands"))
                return ClusterAddresses(str(fields["cluster"]), *lists)
        except FileNotFoundError:
            pass
        except (OSError, ValueError, LookupError, TypeError, RecursionError, ClientError) as error:
            if self._last_error != repr(error):
                self._last_error = repr(error)
                _log.warning("cannot read the saved addresses of the cluster", path=str(self.path), why=self._last_error)
        return ClusterAddresses()

    def keep(self, addresses: ClusterAddresses) -> None:
        """Write the note in the background, if it has changed."""
        if addresses != self._addresses:
            self._addresses = addresses
            self._writer.submit(self._write, addresses)

    def remove_if_needless(self) -> None:
        """Remove the note after an unmount, if all its addresses are in the URL anyway."""
        if set(self.read().nodes) <= set(map(str, self.url.addresses)):
            with contextlib.suppress(OSError):
                self.path.unlink()

    def _write(self, addresses: ClusterAddresses) -> None:
        if addresses == self.read():
            return
        try:
            make_directory(self.path.parent)
            with drafting(self.path) as file:
                file.write(json.dumps({"url": str(self.url), **addresses._asdict()}, indent=1).encode() + b"\n")
        except OSError as error:
            _log.info("cannot save the cluster's addresses, so the next start depends on a node in the URL", why=str(error))
