"""An S3 server in a thread that verifies presigned URLs, with botocore's signer."""

from __future__ import annotations

import asyncio
import calendar
import contextlib
import threading
import time
from collections.abc import Iterator
from http import HTTPStatus
from urllib.parse import parse_qsl, urlsplit

from botocore.auth import S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from bench.s3_server import Answer, Bucket
from tests.integration.object_servers import KEY, SECRET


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


class StrictBucket(Bucket):
    """`failures`: the statuses of the next presigned requests, which are executed all the same. `flaw`: of a bad store."""

    def __init__(self) -> None:
        super().__init__()
        self.port = 0
        self.flaw = ""
        self.failures: list[int] = []
        self.presigned: list[str] = []  # methods

    def answer(self, method: str, target: str, headers: dict[str, str], body: bytes) -> Answer:
        if f"credential={KEY}/" in headers.get("authorization", ""):
            return super().answer(method, target, headers, body)
        source = headers.get("x-amz-copy-source")
        if not is_signed(method, f"http://{headers['host']}{target}", headers) or (source and self.flaw != "copy"):
            return Answer(HTTPStatus.FORBIDDEN, f"<Error><Code>AccessDenied</Code><Message>{target}</Message></Error>".encode())
        self.presigned.append(method)
        body = super().answer("GET", source, {}, b"").body if source else body
        answer = super().answer(method, target, {} if self.flaw == "replace" else headers, body)
        return Answer(HTTPStatus(self.failures.pop(0))) if self.failures else answer


@contextlib.contextmanager
def strict_s3() -> Iterator[StrictBucket]:
    bucket, stop = StrictBucket(), asyncio.Event()
    runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)
    loop, ready = runner.get_loop(), threading.Event()

    async def connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(asyncio.CancelledError):
            await bucket.serve(reader, writer)

    def serve() -> None:
        with runner, contextlib.closing(runner.run(asyncio.start_server(connection, "127.0.0.1", 0))) as server:
            bucket.port = server.sockets[0].getsockname()[1]
            ready.set()
            runner.run(stop.wait())

    thread = threading.Thread(target=serve)
    thread.start()
    ready.wait()
    try:
        yield bucket
    finally:
        loop.call_soon_threadsafe(stop.set)
        thread.join()
