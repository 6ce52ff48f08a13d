"""An S3 server in a thread that verifies presigned URLs, with botocore's signer."""

from __future__ import annotations

import calendar
import os
import threading
import time
from http import HTTPStatus
from urllib.parse import parse_qsl, urlsplit

from botocore.auth import S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from bench.s3_server import Answer
from tests.kit.stores.fake_store import Call, FakeStore
from tests.kit.stores.object_servers import KEY, SECRET

NO_KEYS = {"AWS_ACCESS_KEY_ID": "", "AWS_SECRET_ACCESS_KEY": "", "AWS_SHARED_CREDENTIALS_FILE": os.devnull}


def is_signed(method: str, url: str, headers: dict[str, str], region: str = "us-east-1") -> bool:
    unsigned, _, signature = url.partition("&X-Amz-Signature=")
    query = dict(parse_qsl(urlsplit(unsigned).query))
    if not signature:
        return False
    names = query["X-Amz-SignedHeaders"].split(";")
    request = AWSRequest(method, unsigned, {name: headers[name] for name in names if name in headers})
    request.context["timestamp"] = stamp = query["X-Amz-Date"]
    auth = S3SigV4QueryAuth(Credentials(KEY, SECRET), "s3", region)
    is_valid = time.time() < calendar.timegm(time.strptime(stamp, "%Y%m%dT%H%M%SZ")) + int(query["X-Amz-Expires"])
    return is_valid and signature == auth.signature(auth.string_to_sign(request, auth.canonical_request(request)), request)


class StrictS3(FakeStore):
    """A store that verifies presigned requests.

    `failures` lists HTTP statuses to return for the next presigned requests, which are still executed. `flaw` simulates an
    unsafe store: "copy" accepts a copy source in a presigned request, and "replace" ignores conditional headers.
    """

    def __init__(self) -> None:
        super().__init__()
        self.flaw = ""
        self.failures: list[int] = []
        self.presigned: list[str] = []  # methods
        self._lock = threading.Lock()

    def answer(self, call: Call) -> None:
        if len(call.body) < int(call.headers.get("Content-Length", 0)):  # the client has hung up
            return
        with self._lock:
            answer = self._decide(call.command, call.path, call.fields, call.body)
        call.relay(answer, {"Last-Modified": "Thu, 01 Jan 2026 00:00:00 GMT"})

    def _decide(self, method: str, target: str, headers: dict[str, str], body: bytes) -> Answer:
        if f"Credential={KEY}/" in headers.get("authorization", ""):
            return self.bucket.answer(method, target, headers, body)
        source = headers.get("x-amz-copy-source")
        if not is_signed(method, f"http://{headers['host']}{target}", headers) or (source and self.flaw != "copy"):
            return Answer(HTTPStatus.FORBIDDEN, f"<Error><Code>AccessDenied</Code><Message>{target}</Message></Error>".encode())
        self.presigned.append(method)
        body = self.bucket.answer("GET", source, {}, b"").body if source else body
        answer = self.bucket.answer(method, target, {} if self.flaw == "replace" else headers, body)
        return Answer(HTTPStatus(self.failures.pop(0))) if self.failures else answer


def place(s3: StrictS3, prefix: str = "first") -> str:
    """Return the store URL for a prefix in the server's bucket."""
    return f"s3://bucket/{prefix}?endpoint=http://127.0.0.1:{s3.port}"
