"""How a command reaches the servers through a mount, as the calling user and without credentials.

`mount_for` decides whether a command does that. docs/internals/user-commands.md describes each step.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from keelfs.base.console import say
from keelfs.base.errors import ClientError, FsError, failing_as, ignoring
from keelfs.base.exit_codes import ExitCode
from keelfs.base.printable import plain
from keelfs.client.commands import attributes
from keelfs.client.commands.attributes import REPLY_PIECE_BYTES, REQUEST_PIECE_BYTES, ChannelCall
from keelfs.client.session.terms import Terms
from keelfs.client.volume_url import SCHEME, VolumeUrl
from keelfs.config import target as targets
from keelfs.config.target import InodeLocation, MountTableEntry
from keelfs.protocol.cursors import refusal_of
from keelfs.protocol.file_calls import REPLIES, FileCalls
from keelfs.protos import admin_pb2, changelog_pb2, command_pb2
from keelfs.protos import meta_pb2 as pb

#: How long a command waits for other commands to end, or for a new leader.
_RETRY_TIMEOUT_S: Final = 45.0
_RETRY_DELAY_S: Final = 0.2
_NOT_OFFERED: Final = "it does not accept commands, or runs an older release; ask an administrator", ExitCode.DENIED
_REFUSALS: Final = {
    attributes.NO_CHANNEL: (
        "it was restarted, a mount inside it was moved, or the command was paused for too long; "
        "check what has been done, and repeat the command",
        ExitCode.UNAVAILABLE,
    ),
    attributes.TOO_MANY: ("too many commands are running; stop some, such as `keelfs watch`", ExitCode.UNAVAILABLE),
    attributes.UNKNOWN_CALLER: (
        "it cannot tell who you are; run the command where the mount can see your process, without an overlay or an ID map "
        "in between. A pod with a sidecar needs shareProcessNamespace",
        ExitCode.DENIED,
    ),
    attributes.LIMITED_ROOT: (
        "it acts for root only with the capabilities CHOWN, DAC_OVERRIDE, FOWNER and FSETID; add them, or run as another user",
        ExitCode.DENIED,
    ),
    errno.ENODATA: _NOT_OFFERED,
    errno.EOPNOTSUPP: _NOT_OFFERED,
}
_EXIT_CODES: Final = {
    errno.EACCES: ExitCode.DENIED,
    errno.EPERM: ExitCode.DENIED,
    errno.ENOENT: ExitCode.NO_VOLUME,
    errno.EAGAIN: ExitCode.UNAVAILABLE,
    errno.ENOTDIR: ExitCode.USAGE,
}


def mount_for(target: str, admin_at: str = "", *, takes_token: bool = False) -> MountTableEntry | None:
    """Return the mount through which a command accesses `target`, or None if it connects to the servers directly.

    A command connects directly for a URL, with --admin, or if it has its own credentials (see `has_credentials`). Below a
    junction, the result describes the attached volume as if it were mounted there. Raises ClientError.
    """
    if admin_at or target.startswith(SCHEME):
        return None
    mount = targets.mount_of(path := targets.located(target))
    if mount is None or targets.has_credentials(mount, takes_token=takes_token):
        return None
    return targets.cross_junctions(mount, path).narrowed(path)


def calls_for(target: str, admin_at: str = "") -> FileCalls:
    """Return a client for queries about a path or a URL. The caller must close it. Raises ClientError."""
    if (mount := mount_for(target, admin_at)) is not None:
        return MountCalls(mount)
    from keelfs.rpc.admin_client import client_for  # slow to import

    # Without the prefix "./", the name of a missing file would be parsed as a host name.
    target = target if target.startswith(SCHEME) else os.path.join(os.curdir, target)
    return client_for(targets.server_admin_addresses(target, admin_at), target=target)


def location_for(client: FileCalls, place: InodeLocation, target: str) -> InodeLocation:
    """Convert `place` to the form that `client` needs. Through a mount, files can be addressed only by path."""
    if not isinstance(client, MountCalls):
        return place
    return InodeLocation(place.volume, client.path_of(targets.located(target)), 0)


class MountChannel:
    """The command's end of a channel to a mount.

    The mount opens a session for the command at `path`, which is relative to the volume's root.

    Blocking, and not thread-safe. Raises ClientError, with the exit code NO_VOLUME if the directory does not exist.
    """

    def __init__(self, mount: MountTableEntry, path: bytes) -> None:
        self._mountpoint = mount.mountpoint
        self._name = os.urandom(16).hex()
        self._numbers = itertools.count(1)
        self._why_waiting = ""
        with failing_as(f"cannot ask the mount on {mount.mountpoint}"):
            self._fd = os.open(mount.mountpoint, os.O_PATH)
        self._directory = f"/proc/self/fd/{self._fd}"
        try:
            place = os.fsencode(os.path.join(mount.place, ""))
            reply = self._open(command_pb2.OpenSession(top=mount.top, path=path, place=place))
        except BaseException:
            self.close()
            raise
        self.root: Final = reply.root
        self.terms: Final = Terms.parse(reply.terms_json)

    def close(self) -> None:
        with contextlib.suppress(ClientError):
            self._call("close")
        os.close(self._fd)

    def ask(self, request: pb.Request) -> pb.Response:
        """Send a request, and wait for its response. Raises FsError or ClientError."""
        return self._wait(self.send(request)).response

    def send(self, request: pb.Request) -> int:
        """Send a request, and return its number for `poll`."""
        return self._put(command_pb2.CommandRequest(request=request))

    def poll(self, number: int) -> command_pb2.CommandReply | None:
        """Wait briefly for a request's reply, and return None if it has not arrived. Raises FsError or ClientError."""
        raw = bytearray()
        with ignoring(attributes.NOT_YET, of=ClientError):
            while len(piece := self._call("get", number, len(raw))) == REPLY_PIECE_BYTES:
                raw += piece
            return _check_reply(command_pb2.CommandReply.FromString(bytes(raw + piece)))
        self._explain_wait()
        return None

    def _explain_wait(self) -> None:
        with contextlib.suppress(ClientError):  # a mount of 0.5.0 does not know the call
            if not self._why_waiting and (why := self._call("why")):
                self._why_waiting = why.decode(errors="replace")
                say(f"waiting: {plain(self._why_waiting)}")

    def _open(self, request: command_pb2.OpenSession) -> command_pb2.CommandReply:
        for _ in _attempts():
            with ignoring(attributes.TOO_MANY, of=ClientError):
                self._call("open", 1, self._fd)
                break
        else:
            self._call("open", 1, self._fd)
        with contextlib.suppress(OSError):  # if this fails, the servers refuse changes with EROFS
            os.setxattr(self._directory, ChannelCall(self._name, "writable").encode(), b"")
        return self._wait(self._put(command_pb2.CommandRequest(open=request)))

    def _put(self, request: command_pb2.CommandRequest) -> int:
        number, raw = next(self._numbers), request.SerializeToString()
        for offset in range(0, len(raw), REQUEST_PIECE_BYTES):
            self._call("put", number, offset, raw[offset : offset + REQUEST_PIECE_BYTES])
        return number

    def _wait(self, number: int) -> command_pb2.CommandReply:
        while (reply := self.poll(number)) is None:
            pass
        return reply

    def _call(self, verb: str, number: int = 0, offset: int = 0, data: bytes = b"") -> bytes:
        try:
            return os.getxattr(self._directory, ChannelCall(self._name, verb, number, offset, data).encode())
        except OSError as error:
            reason, code = _REFUSALS.get(error.errno or 0, (f"{error.strerror}; check that it still works", ExitCode.FAILURE))
            raise ClientError(
                f"cannot ask the mount on {self._mountpoint}: {reason}", exit_code=code, errno=error.errno or 0
            ) from error


def _attempts() -> Iterator[None]:
    """Yield once per retry, until the timeout. The caller then makes a last attempt, and lets its error propagate."""
    until_s = time.monotonic() + _RETRY_TIMEOUT_S
    while time.monotonic() < until_s:
        yield
        time.sleep(_RETRY_DELAY_S)


def _check_reply(reply: command_pb2.CommandReply) -> command_pb2.CommandReply:
    response = reply.response
    if reply.exit_code:
        raise ClientError(response.detail, exit_code=reply.exit_code)
    if response.errno:
        raise FsError(response.errno, response.detail)
    return reply


class MountCalls(FileCalls):
    """Makes admin calls through a mount.

    A call may name the mount's own volume, or any attached volume that `junctions` or `path_of` has found before.
    """

    def __init__(self, mount: MountTableEntry) -> None:
        self._volumes = {VolumeUrl.parse(mount.source).volume: mount}
        self._idle: tuple[str, MountChannel] | None = None  # the volume and channel of the last finished call, for reuse

    def close(self) -> None:
        if self._idle is not None:
            self._idle[1].close()
        self._idle = None

    def path_of(self, path: Path) -> bytes:
        """Convert a resolved local path to a path from its volume's root, and remember how to reach that volume."""
        mount = targets.cross_junctions(targets.require_mount(path, "name one"), path).narrowed(path)
        self._volumes[VolumeUrl.parse(mount.source).volume] = mount
        return mount.in_volume(path)

    def uid_in(self, volume: str) -> int:
        """Return the uid that the mount uses for this process. Squashing or a user namespace can change it."""
        channel = self._take_channel(volume)
        self._release_channel(volume, channel)
        return channel.terms.users[0]

    def junctions(self, volume: str, path: bytes = b"") -> list[admin_pb2.Junction]:
        junctions, mount = super().junctions(volume, path), self._volumes[volume]
        for junction in junctions:
            relative_path = os.fsdecode(junction.path.strip(b"/").removeprefix(mount.top).strip(b"/"))
            self._volumes.setdefault(junction.target, mount.attached(junction.target, mount.mountpoint / relative_path))
        return junctions

    def changelog_stat(self, volume: str = "") -> changelog_pb2.StatReply:
        return self._call("Changelog.Stat", changelog_pb2.StatRequest(volume=volume))  # type: ignore[no-any-return]

    def watch(self, request: changelog_pb2.WatchRequest) -> Iterator[changelog_pb2.Changes]:
        trailers: Mapping[str, str] = {}
        try:
            for message in self._pieces("Changelog.Watch", request):
                if message.trailers:
                    trailers = message.trailers
                else:
                    yield message
        except ClientError as error:
            raise refusal_of(error, trailers) from error.__cause__

    def _call(self, method: str, request: Any, timeout_s: float | None = None, *, reads: bool = False) -> Any:
        (reply,) = self._pieces(method, request)
        return reply

    def _pieces(self, method: str, request: Any) -> Iterator[Any]:
        with contextlib.ExitStack() as unfinished:
            channel = unfinished.enter_context(contextlib.closing(self._take_channel(request.volume)))
            try:
                response = _begin(channel, pb.AdminCall(method=method, request=request.SerializeToString()))
                while not response.eof:
                    yield REPLIES[method].FromString(response.data)
                    response = channel.ask(pb.Request(admin_call=pb.AdminCall()))
            except FsError as error:
                raise call_error(error) from error
            unfinished.pop_all()
        self._release_channel(request.volume, channel)

    def _release_channel(self, volume: str, channel: MountChannel) -> None:
        self.close()  # only one channel stays open
        self._idle = volume, channel

    def _take_channel(self, volume: str) -> MountChannel:
        if self._idle is None or self._idle[0] != volume:
            mount = self._volumes[volume]
            return MountChannel(mount, mount.top)
        channel, self._idle = self._idle[1], None
        return channel


def call_error(error: FsError) -> ClientError:
    """Convert the refusal of a session's admin call."""
    exit_code = _EXIT_CODES.get(error.errno, ExitCode.FAILURE)
    return ClientError(error.detail or os.strerror(error.errno), exit_code=exit_code, errno=error.errno)


def _begin(channel: MountChannel, call: pb.AdminCall) -> pb.Response:
    for _ in _attempts():
        with ignoring(errno.EAGAIN):
            return channel.ask(pb.Request(admin_call=call))
    return channel.ask(pb.Request(admin_call=call))
