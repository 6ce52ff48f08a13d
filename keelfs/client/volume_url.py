"""The URL of a volume: keel://host:port[,host:port...]/volume[/subdir].

Rules
 - All addresses are metadata nodes of one cluster. The default port is 7420. IPv6 addresses are in brackets.
 - The subdirectory is a path of bytes below the volume's root. Special characters are %-escaped, as in any URL.
 - `volume@NAME` is short for `volume/.snapshots/NAME`. `directory@NAME` works the same way, unless the server finds an entry
   with that literal name.
 - A URL never contains credentials, because URLs appear in process lists and logs.
 - `str()` returns the canonical form; parsing it gives an equal value.
"""

from __future__ import annotations

import errno
import re
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final
from urllib.parse import quote_from_bytes, unquote_to_bytes

from keelfs.base.addresses import canonical_host, is_loopback, is_wildcard, join_address
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.resolver import is_same_host, resolver
from keelfs.core.naming import VOLUME_NAME, VOLUME_NAME_ADVICE

SCHEME: Final = "keel://"
DEFAULT_PORT: Final = 7420
NAME_MAX: Final = 255
SUBDIR_MAX: Final = 4095
_EXAMPLE: Final = "keel://127.0.0.1:7420/data"
_PLAIN_PATH: Final = "/!$&'()*+,;=:@-._~"

_HOST = re.compile(r"\[(?P<v6>[0-9A-Fa-f:.]+(?:%[\w.-]+)?)\]|(?P<name>[A-Za-z0-9](?:[A-Za-z0-9._-]{0,252}[A-Za-z0-9])?\.?)")
_JUNCTION = re.compile(f"({VOLUME_NAME.pattern})/({VOLUME_NAME.pattern})/((?:[0-9a-f]{{2}})+)")
_BAD_ESCAPE = re.compile(r"%(?![0-9A-Fa-f]{2})")


@dataclass(frozen=True, slots=True, eq=False)
class Address:
    """One metadata node. `host` is a name or an address, IPv6 without brackets. All spellings of a host are equal."""

    host: str
    port: int = DEFAULT_PORT

    def __eq__(self, other: object) -> bool:
        return (
            isinstance(other, Address) and self.port == other.port and canonical_host(self.host) == canonical_host(other.host)
        )

    def __hash__(self) -> int:
        return hash((canonical_host(self.host), self.port))

    @property
    def is_loopback(self) -> bool:
        """Whether the address is certainly on this machine."""
        return is_loopback(self.host)

    def is_among(self, others: Iterable[Address]) -> bool:
        """Whether one of the others is this address, also under another name. Goes by the resolver's last answers."""
        return any(self.port == other.port and is_same_host(self.host, other.host) for other in others)

    def as_reported_by(self, node: Address) -> Address:
        """Return this address, with a wildcard host replaced by the host of `node`, the server that reported the address.

        A single server that listens on all addresses of its machine does not know which one its clients use.
        """
        return Address(node.host, self.port) if is_wildcard(self.host) else self

    def __str__(self) -> str:
        return join_address(self.host, self.port)


def shared_addresses(addresses: Sequence[Address], others: Sequence[Address]) -> list[Address]:
    """Return the addresses that are among the others, also under another name. This call may block to look names up."""
    if not set(addresses) <= set(others):
        resolver.learn(address.host for address in (*addresses, *others))
    return [address for address in addresses if address.is_among(others)]


@dataclass(frozen=True, slots=True)
class VolumeUrl:
    addresses: tuple[Address, ...]
    volume: str
    subdir: bytes = b""  # without '/' at either end

    @classmethod
    def parse(cls, text: str) -> VolumeUrl:
        """Parse a URL. Raises ClientError with a message for the user."""
        if not text.startswith(SCHEME):
            raise _invalid_url(text, f"it does not begin with {SCHEME}")
        authority, _, path = text[len(SCHEME) :].partition("/")
        if "@" in authority:
            raise _invalid_url(_redacted(text), "a URL must not contain credentials; they are read from the environment")
        volume, _, subdir = path.partition("/")
        volume, at, snapshot = volume.partition("@")
        if at and not snapshot:
            raise _invalid_url(text, "no snapshot's name follows the '@'")
        subdir = f".snapshots/{snapshot}/{subdir}" if at else subdir
        if not volume:
            raise _invalid_url(text, "it names no volume")
        if not VOLUME_NAME.fullmatch(volume):
            raise _invalid_url(text, f"{volume!r} cannot be a volume's name ({VOLUME_NAME_ADVICE})")
        return cls(_addresses(text, authority), volume, _subdir(text, subdir))

    @property
    def may_name_snapshot(self) -> bool:
        """Whether the path may lead into a snapshot. Only the servers know for sure."""
        return b"@" in self.subdir or b".snapshots" in self.subdir.split(b"/")

    def has_volume_of(self, other: VolumeUrl) -> bool:
        """Whether both URLs name the same volume, and have a node in common. This call may block to look names up."""
        return self.volume == other.volume and bool(shared_addresses(self.addresses, other.addresses))

    def __str__(self) -> str:
        tail = "/" + escaped_path(self.subdir) if self.subdir else ""
        return f"{SCHEME}{','.join(map(str, self.addresses))}/{self.volume}{tail}"


class BelowJunction(ClientError):
    """Raised if a path ends at or crosses a junction. The server sends `description`, in the format of End.junction."""

    def __init__(self, message: str, description: str) -> None:
        super().__init__(message, errno=errno.EXDEV)
        match = _JUNCTION.fullmatch(description)
        self.volume, self.target, self.path = (match[1], match[2], bytes.fromhex(match[3])) if match else ("", "", b"")

    def follow(self, url: VolumeUrl) -> VolumeUrl | None:
        """Translate `url` into a URL of the attached volume. Return None if its path does not reach this junction."""
        rest = url.subdir[len(self.path) :]
        if url.volume != self.volume or not url.subdir.startswith(self.path) or rest[:1] not in b"/@":
            return None
        return replace(url, volume=self.target, subdir=b".snapshots/" + rest[1:] if rest[:1] == b"@" else rest[1:])

    def translate(self, word: str) -> str:
        """Apply `follow` to a command-line argument. Return it unchanged unless it is a URL that reaches this junction."""
        try:
            return str(self.follow(VolumeUrl.parse(word)) or word)
        except ClientError:
            return word


async def follow_junctions[T](url: VolumeUrl, attempt: Callable[[VolumeUrl], Awaitable[T]]) -> T:
    """Call `attempt` with the URL. Whenever it reaches a junction, retry with the URL of the attached volume.

    The loop ends because the path gets shorter each time.
    """
    while True:
        try:
            return await attempt(url)
        except BelowJunction as junction:
            if (next_url := junction.follow(url)) is None:
                raise
            url = next_url


def escaped_path(path: bytes) -> str:
    """Spell a path as a part of a volume's URL."""
    return quote_from_bytes(path, safe=_PLAIN_PATH)


def parse_address(text: str) -> Address:
    """Parse `host`, `host:port`, `[v6]` or `[v6]:port`. Raises ClientError."""
    match = _HOST.match(text)
    if match is None:
        raise ClientError(
            f"{text!r} is not an address. Write host:port, for example 127.0.0.1:{DEFAULT_PORT}.", exit_code=ExitCode.USAGE
        )
    host, rest = match["v6"] or match["name"], text[match.end() :]
    if not rest:
        return Address(host)
    digits = rest[1:]
    if rest[0] != ":" or not digits.isascii() or not digits.isdigit() or len(digits) > 5 or not 0 < int(digits) < 65536:
        raise ClientError(f"{text!r} is not an address: the port must be a number from 1 to 65535.", exit_code=ExitCode.USAGE)
    return Address(host, int(digits))


def _addresses(url: str, authority: str) -> tuple[Address, ...]:
    if not authority:
        raise _invalid_url(url, "it names no server")
    try:
        addresses = tuple(parse_address(part) for part in authority.split(","))
    except ClientError as error:
        raise _invalid_url(url, str(error)) from None
    return tuple(dict.fromkeys(addresses))


def _subdir(url: str, text: str) -> bytes:
    if _BAD_ESCAPE.search(text):
        raise _invalid_url(url, "a '%' in it is not followed by two hexadecimal digits (a plain '%' is written %25)")
    parts = [unquote_to_bytes(part.encode(errors="surrogateescape")) for part in text.split("/") if part]
    for part in parts:
        if part in {b".", b".."} or b"/" in part or b"\0" in part or len(part) > NAME_MAX:
            raise _invalid_url(url, f"{part[:NAME_MAX]!r} cannot be the name of a directory")
    subdir = b"/".join(parts)
    if len(subdir) > SUBDIR_MAX:
        raise _invalid_url(url, f"its subdirectory is longer than {SUBDIR_MAX} bytes")
    return subdir


def _redacted(url: str) -> str:
    authority, slash, path = url[len(SCHEME) :].partition("/")
    return f"{SCHEME}***@{authority.rpartition('@')[2]}{slash}{path}"


def _invalid_url(url: str, reason: str) -> ClientError:
    return ClientError(f"{url!r} is not the URL of a volume: {reason}. Write it like {_EXAMPLE}.", exit_code=ExitCode.USAGE)
