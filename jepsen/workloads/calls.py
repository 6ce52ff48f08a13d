"""The operations of the `register` workload, sent directly to the metadata service instead of through the kernel.

Each process has its own session. A mount is needed only to create the files.
"""

from __future__ import annotations

import asyncio
import errno
import functools
import os
import threading
from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path
from typing import Any, Final

from jepsen.checkers import linearizable
from jepsen.checkers.models import Register
from jepsen.checkers.verdict import Violation
from jepsen.history import Operation
from jepsen.workloads.workload import Recorder
from keelfs.base.errors import FsError
from keelfs.client.session.meta_client import MetaClient
from keelfs.config.settings import settings
from keelfs.protos import meta_pb2 as pb
from keelfs.rpc.changes import target_url

FILES: Final = 4
_NAME: Final = b"user.value"
_ROOT: Final = pb.Cred(uid=0, gid=0, skip_checks=True)
_OPS: Final = ("get", "get", "get", "set", "set", "create", "replace", "remove")
_FLAGS: Final = {"set": 0, "create": os.XATTR_CREATE, "replace": os.XATTR_REPLACE}
_REFUSALS: Final = {"create": errno.EEXIST, "replace": errno.ENODATA, "remove": errno.ENODATA}


class CallsWorkload:
    name = "calls"
    promise = "Attributes are linearizable, too, for programs that use the metadata service without a mount."

    def prepare(self, root: Path) -> None:
        for number in range(FILES):
            (root / f"f{number}").touch()

    def program(self, root: Path, recorder: Recorder) -> Callable[[], None]:
        inodes = _inodes(root)
        client = _connected(root)
        reader = recorder.process == 0

        def step() -> None:
            file = recorder.rng.choice(sorted(inodes))
            op = "get" if reader else recorder.rng.choice(_OPS)
            value = recorder.name() if op in _FLAGS else None
            recorder.invoke(op, file, value, lambda: call(client, inodes[file], op, value), changes=op != "get")

        return step

    def finish(self, root: Path, recorder: Recorder) -> None:
        client = _connected(root)
        for file, ino in _inodes(root).items():
            recorder.invoke("get", file, None, functools.partial(call, client, ino, "get", None), changes=False)

    def check(self, operations: Sequence[Operation]) -> list[Violation]:
        return linearizable.check(operations, Register())


def _inodes(root: Path) -> dict[str, int]:
    return {path.name: path.stat().st_ino for path in root.iterdir()}


@functools.cache
def _loop() -> asyncio.AbstractEventLoop:
    """Return the event loop that all clients in this process share. It runs in its own thread."""
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="calls", daemon=True).start()
    return loop


def _wait(work: Coroutine[Any, Any, Any]) -> Any:
    return asyncio.run_coroutine_threadsafe(work, _loop()).result()


def _connected(root: Path) -> MetaClient:
    url = target_url(os.fspath(root))
    client: MetaClient = _wait(MetaClient.connect(url, "calls", access=settings().access(url.addresses)))
    return client


def call(client: MetaClient, ino: int, op: str, value: str | None) -> Any:
    """Run a register operation. A failed precondition is a result, not an error, as in `register`. Raises OSError."""
    if op == "get":
        request = pb.Request(getxattr=pb.GetXattr(ino=ino, name=_NAME, cred=_ROOT))
    elif op == "remove":
        request = pb.Request(removexattr=pb.RemoveXattr(ino=ino, name=_NAME, cred=_ROOT))
    else:
        assert value is not None
        change = pb.SetXattr(ino=ino, name=_NAME, value=value.encode(), flags=_FLAGS[op], cred=_ROOT)
        request = pb.Request(setxattr=change)

    async def send() -> str:
        """Send the request, and copy the data at once, because a response shares its frame's memory."""
        response = await (client.read(request) if op == "get" else client.change(request))
        return response.data.decode()

    try:
        data = _wait(send())
    except FsError as error:
        if error.errno == _REFUSALS.get(op):
            return False
        if op == "get" and error.errno == errno.ENODATA:
            return None
        raise OSError(error.errno, str(error)) from error
    return data if op == "get" else None if op == "set" else True
