"""The options of a member of a cache group, and the settings derived from them."""

from __future__ import annotations

import contextlib
import hashlib
import os
import secrets
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Self

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.client.volume_url import Address, parse_address
from keelfs.protos.group_limits import NAME, WEIGHT_MAX

_SEED_FILE: Final = "group-seed"


@dataclass(frozen=True, slots=True)
class GroupSettings:
    """A member's settings.

    `listen` defaults to the address from which the member reaches the servers. Port 0 selects any free port.
    """

    name: str
    weight: int
    listen: Address | None
    silence_s: float  # the timeout: how long a read waits for members, unless the store is slow (peer_timeout.py)
    deadline_s: float  # the longest wait with a slow store, and for work in the background
    # How long a member that lacks a block waits to learn whether the next member in the block's ranking has a copy.
    peek_s: float
    is_encrypted: bool = True  # whether connections between members are encrypted

    @classmethod
    def from_options(
        cls, name: str, weight: int | None, listen: str, timeout_s: float, cache_bytes: int, *, is_encrypted: bool = True
    ) -> Self | None:
        """Build the settings from command-line options, or return None if no group is named.

        The default weight is the cache's size in GiB. Raises ClientError for invalid options.
        """
        if not name:
            if weight is not None or listen:
                raise ClientError("--group-weight and --group-listen need --cache-group", exit_code=ExitCode.USAGE)
            return None
        if not NAME.fullmatch(name):
            raise ClientError(
                "the name of a cache group has 1 to 63 letters, digits, '.', '_' and '-'", exit_code=ExitCode.USAGE
            )
        if weight and not cache_bytes:
            raise ClientError("a member without a cache can have no weight; give --cache-size", exit_code=ExitCode.USAGE)
        if timeout_s <= 0:
            raise ClientError("--group-timeout must be longer than 0", exit_code=ExitCode.USAGE)
        address = None
        if listen:
            address = parse_address(listen)
            if listen.endswith("]") or ":" not in listen:
                address = Address(address.host, 0)
        weight = min(-(-cache_bytes >> 30), WEIGHT_MAX) if weight is None else weight
        return cls(name, weight, address, timeout_s, 8 * timeout_s, timeout_s / 10, is_encrypted)


def seed_of(cache_dir: Path, place: str) -> int:
    """Return the seed that determines which blocks a member owns.

    The seed is stable for a cache directory and a `place`, such as a mountpoint, so that a member owns the same blocks after a
    restart.
    """
    path, token = cache_dir / _SEED_FILE, secrets.token_bytes(16)
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:  # without a cache directory any number will do
        # Do not follow a symbolic link, because other users may be able to write to the directory.
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        stack.callback(os.close, fd)
        if not os.fstat(fd).st_size:
            os.pwrite(fd, token, 0)
        token = os.pread(fd, len(token), 0)
    return int.from_bytes(hashlib.blake2b(token + os.fsencode(place), digest_size=8).digest())
