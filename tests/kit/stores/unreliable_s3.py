"""An S3 server in memory that injects a fault into one request in twenty and refuses expired keys."""

from __future__ import annotations

import base64
import hashlib
import random
import re
import select
import socket
import struct
import threading
import zlib
from collections import Counter
from collections.abc import Callable
from http import HTTPStatus
from typing import Final

import anycrc
from crc32c import crc32c

from bench.s3_server import Answer
from tests.kit.stores.fake_store import Call, FakeStore
from tests.kit.waiting import let_pass

FAULT_RATE: Final = 0.05
#: Each fault, and the methods that it can hit.
FAULTS: Final = {
    "cut": ("GET", "PUT", "POST", "DELETE", "HEAD"),  # the store acts, and the connection is reset in the middle of the answer
    "stall": ("GET", "PUT", "POST", "DELETE", "HEAD"),  # like "cut", after a long silence
    "delay": ("GET", "PUT", "POST", "DELETE", "HEAD"),
    "throttle": ("GET", "PUT", "POST", "DELETE", "HEAD"),  # 503 SlowDown
    "trickle": ("GET",),  # the answer comes at a low rate
    "damaged answer": ("GET",),
    "damaged request": ("PUT",),
}
_TRICKLES: Final = 16
_CRC64: Final = anycrc.Model("CRC64-NVME")
_CHECKSUMS: Final[dict[str, Callable[[bytes], bytes]]] = {
    "content-md5": lambda body: hashlib.md5(body, usedforsecurity=False).digest(),
    "x-amz-checksum-crc32": lambda body: zlib.crc32(body).to_bytes(4),
    "x-amz-checksum-crc32c": lambda body: crc32c(body).to_bytes(4),
    "x-amz-checksum-crc64nvme": lambda body: _CRC64.calc(body).to_bytes(8),
    "x-amz-checksum-sha256": lambda body: hashlib.sha256(body).digest(),
}


class UnreliableS3(FakeStore):
    """A store that injects faults once `disturb` has been called.

    `faults` counts them by name. `used` and `refused` count requests by access key.
    """

    def __init__(self, seed: int, stall_s: float) -> None:
        """Create the server. A stall lasts up to `stall_s`, and a delay up to a tenth of that."""
        super().__init__()
        self.url = f"s3://bucket?endpoint={self.endpoint}"
        self.stall_s, self.chance = stall_s, random.Random(seed)
        self.lock = threading.Lock()
        self.expired: set[str] = set()
        self.faults: Counter[str] = Counter()
        self.used: Counter[str] = Counter()
        self.refused: Counter[str] = Counter()
        self._share = 0.0

    def disturb(self, share: float = FAULT_RATE) -> None:
        self._share = share

    def fault_for(self, method: str) -> str:
        """Choose a request's fault, or "" for none. Faults that have not occurred yet come first, so a short run covers all."""
        if self.chance.random() >= self._share:
            return ""
        possible = [fault for fault, methods in FAULTS.items() if method in methods]
        unseen = [fault for fault in possible if not self.faults[fault]]
        fault = unseen[-1] if unseen else self.chance.choice(possible)
        self.faults[fault] += 1
        return fault

    def damaged(self, data: bytes) -> bytes:
        if not data:
            return data
        position = self.chance.randrange(len(data))
        return data[:position] + bytes([data[position] ^ 1 << self.chance.randrange(8)]) + data[position + 1 :]

    def answer(self, call: Call) -> None:
        self.seen.clear()  # it would grow throughout a long run
        if len(call.body) == int(call.headers.get("Content-Length", 0)):
            with self.lock:
                fault, answer = self._decide(call)
            self._send(call, fault, answer)

    def _decide(self, call: Call) -> tuple[str, Answer]:
        headers, body = call.fields, call.body
        key = headers["authorization"].partition("Credential=")[2].partition("/")[0]
        if key in self.expired:
            self.refused[key] += 1
            return "", _refusal(HTTPStatus.BAD_REQUEST, "ExpiredToken")
        self.used[key] += 1
        fault = self.fault_for(call.command)
        if fault == "throttle":
            return fault, _refusal(HTTPStatus.SERVICE_UNAVAILABLE, "SlowDown")
        if fault == "damaged request":
            body = self.damaged(body)
        if code := mismatch(headers, body):
            return fault, _refusal(HTTPStatus.BAD_REQUEST, code)
        answer = self.bucket.answer(call.command, call.path, headers, body)
        return fault, answer._replace(body=self.damaged(answer.body)) if fault == "damaged answer" else answer

    def _send(self, call: Call, fault: str, answer: Answer) -> None:
        response, pause_s = b"".join(answer.encoded(call.command)), self.chance.random() * self.stall_s / 10
        if fault in ("cut", "stall"):
            call.wfile.write(response[: len(response) // 2])
            if fault == "stall":  # ends early if the client hangs up
                select.select([call.connection], [], [], self.stall_s)
            call.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            call.connection.close()
            call.close_connection = True
            return
        step = len(response) // (_TRICKLES if fault == "trickle" else 1)
        for start in range(0, len(response), step):
            if fault in ("delay", "trickle"):
                let_pass(pause_s * step / len(response), "the fault")
            call.wfile.write(response[start : start + step])


def _refusal(status: HTTPStatus, code: str) -> Answer:
    return Answer(status, f"<Error><Code>{code}</Code><Message>{code}</Message></Error>".encode())


def mismatch(headers: dict[str, str], body: bytes) -> str:
    """Return S3's error code if the body does not match a checksum in the headers, or else "".

    S3 stores a body without a checksum as it arrives.
    """
    signed = headers.get("x-amz-content-sha256", "")
    if re.fullmatch("[0-9a-f]{64}", signed) and signed != hashlib.sha256(body).hexdigest():
        return "XAmzContentSHA256Mismatch"
    is_wrong = any(base64.b64decode(headers[name]) != digest(body) for name, digest in _CHECKSUMS.items() if name in headers)
    return "BadDigest" if is_wrong else ""
