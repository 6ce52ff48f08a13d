"""Lets an unprivileged mount use passthrough. A *broker* in the process that called mount(2) registers the backing files.

Each request is a new connection to a socket in the state directory. To register a file, the mount sends 0 with the file's
descriptor. To unregister a file, it sends the file's number. The answer is the number of the backing file, or a negative errno.

The kernel opens a backing file with the broker's privileges, for reading and writing. So the broker does not trust the mount:
it accepts only a new file that the mount's user owns and may write.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import socket
import stat
import struct
import threading
from pathlib import Path
from typing import Final

from keelfs.fuseclient.passthrough.backing import Registrar
from keelfs.fuseclient.passthrough.copy_file import FOR_KERNEL
from keelfs.fuseclient.takeover import descriptors

BROKER_SOCKET: Final = "backing.sock"
_NUMBER: Final = struct.Struct("<i")
_PEER: Final = struct.Struct("iII")  # process, user, group
_FILES_MAX: Final = 8192
_REQUEST_S: Final = 2.0
_ANSWER_S: Final = 60.0  # unregistering a large file may have to free its blocks


class BrokerClient:
    """A Registrar that sends its requests to the broker in the state directory `directory`."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / BROKER_SOCKET

    def register(self, fd: int) -> int:
        return self._request(0, fd)

    def unregister(self, number: int) -> None:
        with contextlib.suppress(OSError):  # if the request fails, the kernel keeps the file until the mount ends
            self._request(number)

    def _request(self, number: int, *fds: int) -> int:
        with descriptors.connect(self._path, _ANSWER_S) as connection:
            socket.send_fds(connection, [_NUMBER.pack(number)], fds)
            answer = connection.recv(_NUMBER.size)
        result: int = _NUMBER.unpack(answer)[0] if len(answer) == _NUMBER.size else -errno.ECONNRESET
        if result < 0:
            raise OSError(-result, os.strerror(-result))
        return result


class Broker:
    """Registers the backing files of one mount.

    It runs in its own thread, because a hostile mount could send a descriptor on which any system call blocks.
    """

    def __init__(self, directory: Path, registrar: Registrar, user: int) -> None:
        """Start to listen. Only `user` and root may connect. Raises OSError."""
        self._registrar = registrar
        self._numbers: set[int] = set()
        self._closed = threading.Event()
        self._listener = descriptors.listen(directory / BROKER_SOCKET, owner=(user, user))
        self._listener.setblocking(True)
        threading.Thread(target=self._run, name="backing-broker", daemon=True).start()

    def close(self) -> None:
        self._closed.set()
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)

    def _run(self) -> None:
        with self._listener:
            while not self._closed.is_set():
                try:
                    connection, _ = self._listener.accept()
                except OSError:  # without free descriptors, accept fails at once, and this loop would spin
                    self._closed.wait(descriptors.ACCEPT_PAUSE_S)
                else:
                    self._serve(connection)

    def _serve(self, connection: socket.socket) -> None:
        with contextlib.suppress(OSError, struct.error), connection, contextlib.ExitStack() as stack:
            connection.settimeout(_REQUEST_S)
            request, fds, _, _ = socket.recv_fds(connection, _NUMBER.size, 1, socket.MSG_CMSG_CLOEXEC)
            for fd in fds:
                stack.callback(os.close, fd)
            _, user, _ = _PEER.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER.size))
            connection.sendall(_NUMBER.pack(self._answer(_NUMBER.unpack(request)[0], fds, user)))

    def _answer(self, number: int, fds: list[int], user: int) -> int:
        """Execute a request. Returns the number of the backing file, or a negative errno."""
        if number > 0:
            self._numbers.discard(number)
            self._registrar.unregister(number)
            return number
        if len(self._numbers) >= _FILES_MAX:
            return -errno.EMFILE
        try:
            if len(fds) != 1 or not _is_own(fds[0], user):
                return -errno.EACCES
            number = self._registrar.register(fds[0])
        except OSError as error:
            return -(error.errno or errno.EIO)
        self._numbers.add(number)
        return number


def _is_own(fd: int, user: int) -> bool:
    """Return whether `fd` is an empty regular file that the user owns, and may read and write.

    The descriptor must also have O_DIRECT, which rules out the kernel's control files.
    """
    file_stat = os.fstat(fd)
    is_new = stat.S_ISREG(file_stat.st_mode) and file_stat.st_uid == user and not file_stat.st_size
    is_writable = fcntl.fcntl(fd, fcntl.F_GETFL) & FOR_KERNEL == FOR_KERNEL and not os.statvfs(fd).f_flag & os.ST_RDONLY
    return is_new and is_writable
