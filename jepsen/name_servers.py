"""The lab's two name servers, which can be made slow or silent. They run in this process, on the hub.

All processes of the run use the C library's own resolver with its default timeouts. A private mount namespace points it at
these servers, and leaves the machine's files as they are. The harness itself always gets an answer at once.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import select
import socket
import struct
import threading
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from jepsen.network import HUB_ADDRESSES, run

DOMAIN: Final = "lab.test"
DEAD: Final = float("inf")
_CLONE_NEWNS: Final = 0x20000  # unshare(2)
_PORT: Final = 53
_POLL_S: Final = 0.02
_HEADER: Final = struct.Struct(">HHHHHH")  # RFC 1035, section 4.1.1
_ANSWER: Final = struct.Struct(">HHHIH4s")
_AUTHORITATIVE: Final = 0x8580
_NO_SUCH_NAME: Final = 3
_A: Final = 1
_NAME_OF_QUESTION: Final = 0xC000 | _HEADER.size
_OWN_NAMESPACE: Final = "/proc/thread-self/ns/mnt"
_private: Final[set[str]] = set()  # the namespaces that `isolate` has made


def isolate() -> None:
    """Move the calling thread into a private mount namespace for good. Its later threads and children follow it."""
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNS):
        raise OSError(ctypes.get_errno(), "unshare")
    run("mount", "--make-rprivate", "/")
    _private.add(os.readlink(_OWN_NAMESPACE))


def answer(query: bytes, records: Mapping[str, str]) -> bytes:
    """Return the response to a query. `records` maps names to IPv4 addresses. Raises IndexError, struct.error."""
    labels, offset = [], _HEADER.size
    while size := query[offset]:
        labels.append(query[offset + 1 : offset + 1 + size].decode("latin-1").lower())
        offset += 1 + size
    (kind,) = struct.unpack_from(">H", query, offset + 1)
    ip = records.get(".".join(labels))
    found = [_ANSWER.pack(_NAME_OF_QUESTION, _A, 1, 0, 4, socket.inet_aton(ip))] if ip and kind == _A else []
    header = _HEADER.pack(_HEADER.unpack_from(query)[0], _AUTHORITATIVE | (0 if ip else _NO_SUCH_NAME), 1, len(found), 0, 0)
    return header + query[_HEADER.size : offset + 5] + b"".join(found)


class NameServers:
    """`delays_s` says how late each server answers, and `affected` counts the queries that got no prompt answer."""

    def __init__(self, addresses: Mapping[str, str]) -> None:
        """`addresses` has the IP address of each of the lab's hosts."""
        self.delays_s = (0.0, 0.0)
        self.affected = 0
        self._records = {f"{host}.{DOMAIN}": ip for host, ip in addresses.items()}
        self._ending = threading.Event()

    def heal(self) -> None:
        self.delays_s = (0.0, 0.0)

    @contextlib.contextmanager
    def serving(self, home: Path) -> Iterator[None]:
        """Serve during the block. The calling thread must be in the hub, and must have called `isolate`."""
        assert os.readlink(_OWN_NAMESPACE) in _private, "the machine's own files must stay as they are"
        settings = {
            "resolv.conf": "".join(f"nameserver {ip}\n" for ip in HUB_ADDRESSES) + f"search {DOMAIN}\n",
            "nsswitch.conf": "passwd: files\ngroup: files\nhosts: files dns\n",  # no daemon of the machine may answer
        }
        with contextlib.ExitStack() as stack:
            ports = [stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)) for _ in HUB_ADDRESSES]
            for port, ip in zip(ports, HUB_ADDRESSES, strict=True):
                port.bind((ip, _PORT))
            for name, text in settings.items():
                (home / name).write_text(text)
                (home / name).chmod(0o644)
                run("mount", "--bind", home / name, f"/etc/{name}")
                stack.callback(run, "umount", "-l", f"/etc/{name}")
            thread = threading.Thread(target=self._serve, args=(ports,), name="name servers")
            thread.start()
            stack.callback(thread.join)
            stack.callback(self._ending.set)
            yield

    def _serve(self, ports: list[socket.socket]) -> None:
        waiting: list[tuple[float, socket.socket, bytes, tuple[str, int]]] = []
        while not self._ending.is_set():
            for port in select.select(ports, [], [], _POLL_S)[0]:
                query, sender = port.recvfrom(512)
                delay_s = 0.0 if sender[0] in HUB_ADDRESSES else self.delays_s[ports.index(port)]
                self.affected += delay_s > 0
                if delay_s != DEAD:
                    waiting.append((time.monotonic() + delay_s, port, query, sender))
            now_s = time.monotonic()
            for _, port, query, sender in [item for item in waiting if item[0] <= now_s]:
                with contextlib.suppress(OSError, IndexError, struct.error):
                    port.sendto(answer(query, self._records), sender)
            waiting = [item for item in waiting if item[0] > now_s]
