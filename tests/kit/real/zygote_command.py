"""The `keelfs` command for shell scripts in tests. It passes its arguments to the zygote, and exits with the command's code.

The command gets this process's namespaces, directory, umask, environment and descriptors. This file imports only built-in
modules, because it exists to start fast.
"""

import _signal
import _socket
import marshal
import posix
import sys

#: The variable with the descriptor of the zygote's socket.
SOCKET = "KEELFS_TEST_ZYGOTE"
OWN_NAMESPACES = ("/proc/self/ns/pid", "/proc/self/ns/mnt", "/proc/self/ns/net", "/proc/self/ns/uts")


def send(requests: int, namespaces: tuple[str, ...], streams: list[int], extra_fds: list[int], **request: object) -> int:
    """Ask the zygote to start a command; see `Zygote.start`. Returns a pipe that delivers the PID and then the exit code."""
    reports, write_fd = posix.pipe()
    owned_fds = [write_fd, *(posix.open(path, posix.O_RDONLY) for path in namespaces)]
    message = marshal.dumps(request | {"directory": posix.getcwd(), "namespaces": len(namespaces), "more": extra_fds})
    rights = b"".join(fd.to_bytes(4, sys.byteorder) for fd in (*owned_fds, *streams, *extra_fds))
    socket = _socket.socket(fileno=requests)
    try:
        socket.sendmsg([message], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, rights)])
    finally:
        socket.detach()
        for fd in owned_fds:
            posix.close(fd)
    return reports


def is_open(fd: int) -> bool:
    try:
        posix.fstat(fd)
    except OSError:
        return False
    return True


def main() -> int:
    env = {name.decode(): value.decode() for name, value in posix.environ.items()}
    extra_fds = [fd for fd in map(int, posix.listdir("/proc/self/fd")) if fd > 2 and is_open(fd)]  # skips the fd of listdir
    forwarded_signals = (_signal.SIGHUP, _signal.SIGINT, _signal.SIGTERM)
    _signal.pthread_sigmask(_signal.SIG_BLOCK, forwarded_signals)  # until there is a process to pass them to
    reports = send(
        int(env[SOCKET]), OWN_NAMESPACES, [0, 1, 2], extra_fds, arguments=sys.argv[1:], env=env, umask=posix.umask(0)
    )

    def report() -> int:
        if not (number := posix.read(reports, 4)):
            sys.exit("the zygote did not run the command; see the test's standard error")
        return int.from_bytes(number, sys.byteorder, signed=True)

    pid = report()
    for number in forwarded_signals:
        _signal.signal(number, lambda number, _: posix.kill(pid, number))
    _signal.pthread_sigmask(_signal.SIG_UNBLOCK, forwarded_signals)
    code = report()
    return code if code >= 0 else 128 - code


if __name__ == "__main__":
    sys.exit(main())
