"""The training program of docs/guides/for-users.md: it saves its state at SIGUSR1 or SIGTERM, and exits after resuming."""

from __future__ import annotations

import hashlib
import os
import signal
import socket
import sys
from pathlib import Path

import lmdb

WARNINGS = {signal.SIGUSR1, signal.SIGTERM}
REQUEUE = 99


def report(event: str, state: bytes) -> None:
    print(event, socket.gethostname(), hashlib.sha256(state).hexdigest(), flush=True)


def main(checkpoint: Path) -> int:
    signal.pthread_sigmask(signal.SIG_BLOCK, WARNINGS)
    with lmdb.open("/shared/projects/speech/data", readonly=True, lock=False) as data, data.begin() as samples:
        state = os.urandom(16) + samples.get(b"sample")
    if checkpoint.exists():
        report("resumed", checkpoint.read_bytes())
        return 0
    report("started", state)
    warning = signal.sigwait(WARNINGS)
    (unfinished := checkpoint.with_suffix(".tmp")).write_bytes(state)
    unfinished.rename(checkpoint)
    report(signal.Signals(warning).name, state)
    return REQUEUE


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
