"""A stand-in for the name servers of this process. Tests under tests/unit get one as the fixture `name_service`."""

from __future__ import annotations

import socket
import threading
from collections import Counter

from keelfs.base.addresses import ip_of
from tests.kit.waiting import let_pass

_getaddrinfo = socket.getaddrinfo


class NameService:
    """Answers from `records`, after `delay_s`. Lookups fail while `is_down`, and hang while `answering` is clear."""

    def __init__(self) -> None:
        self.records: dict[str, list[str]] = {}
        self.is_down = False
        self.delay_s = 0.0
        self.answering = threading.Event()
        self.answering.set()
        self.asked = Counter[str]()

    def getaddrinfo(self, host, port, *arguments, **options):
        """Replaces socket.getaddrinfo."""
        if not isinstance(host, str) or ip_of(host) is not None or host in ("", "localhost", socket.gethostname()):
            return _getaddrinfo(host, port, *arguments, **options)
        self.asked[host] += 1
        self.answering.wait()
        let_pass(self.delay_s, "a slow name server")
        if self.is_down:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        if not (ips := self.records.get(host.lower().removesuffix("."))):
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [info for ip in ips for info in _getaddrinfo(ip, port, *arguments, **options)]
