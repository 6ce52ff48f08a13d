"""Runs a `keelfs mount` whose workers die at chosen steps. A prefix for Cluster.mount:

    python mortal.py COUNTERS python -m keelfs mount ...

A step is any externally visible action: a request read, a record written or dropped, a reply, a frame to the servers.
COUNTERS is a file with two numbers. Each step counts down the first that is not 0, and the worker dies when that reaches 0.

Every worker dies at a lookup of POISON.
The service refuses a batch with a file named REFUSED, but not its single changes.
With HIDDEN in the environment, the mount cannot see programs' system calls, and every worker dies at a write of POISON.
"""

from __future__ import annotations

import mmap
import os
import signal
import sys
from collections.abc import Callable
from typing import Any, Final

POISON: Final = "poison"
REFUSED: Final = "refused"
HIDDEN: Final = "KEEL_TEST_HIDDEN"


def main() -> None:
    import keelfs.cli.main
    from jepsen import pods
    from keelfs.client.files.file_io import FileIo
    from keelfs.client.files.namespace import Namespace
    from keelfs.client.session.sender import RequestSender
    from keelfs.fuseclient.kernel import callers, loop
    from keelfs.fuseclient.takeover.driver import RecordingDriver
    from keelfs.fuseclient.takeover.slots import Slots
    from keelfs.protocol.client_stream import ClientStream

    with open(sys.argv[1], "r+b") as file:
        counters = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")

    def step(*_: Any) -> None:
        index = 0 if counters[0] else 1
        if counters[index]:
            counters[index] -= 1
            if not counters[index]:
                os.kill(os.getpid(), signal.SIGKILL)

    def die_on_poison(names: Namespace, parent: int, name: bytes, caller: Any) -> None:
        if name == POISON.encode():
            os.kill(os.getpid(), signal.SIGKILL)

    def corrupt_run(sender: RequestSender, request: Any) -> None:
        for file in [step.create_file for step in request.run.steps]:
            if file.name == REFUSED.encode():
                file.name = b""

    wrap(RequestSender, "write_back", before=corrupt_run)
    for owner, name in ((Slots, "put"), (Slots, "drop"), (loop, "_write"), (ClientStream, "write")):
        wrap(owner, name, after=step)
    wrap(RecordingDriver, "_receive", before=step)
    wrap(Namespace, "lookup", before=die_on_poison)
    pods.patch()
    if os.environ.get(HIDDEN):
        vars(callers)["_syscall_of"] = lambda pid: ""
        wrap(FileIo, "write", before=lambda io, ino, fh, offset, data, *_: die_on_poison(io, ino, data, None))
    sys.argv = ["keelfs", *sys.argv[5:]]
    keelfs.cli.main.main()


def wrap(
    owner: object, name: str, *, before: Callable[..., None] = lambda *_: None, after: Callable[[], None] = lambda: None
) -> None:
    original = getattr(owner, name)

    def wrapped(*arguments: Any) -> Any:
        before(*arguments)
        result = original(*arguments)
        after()
        return result

    setattr(owner, name, wrapped)


if __name__ == "__main__":
    main()
