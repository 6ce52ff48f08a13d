"""A program that closes no files and no volume. Its argument is a URL. It must print only "done", and lose no data."""

from __future__ import annotations

import atexit
import logging
import os
import signal
import sys
import threading
from typing import Any

import keelfs

DATA = bytes(range(256)) * 400  # too much to stay inline, so storing it takes a thread


def loaded(*packages: str) -> set[str]:
    return {name.partition(".")[0] for name in sys.modules} & set(packages)


def handlers() -> object:
    return [signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGCHLD)], logging.root.handlers[:]


async def log_a_warning(client: Any) -> None:
    client.meta.connector.reconnect("a test")


def keep_busy(volume: keelfs.Volume) -> None:
    with volume.open("busy", "rb") as file:
        while True:
            volume.listdir()
            file.seek(0)
            file.read()


def write_late(volume: keelfs.Volume) -> None:
    threading.main_thread().join()
    volume.write_bytes("late", DATA)
    print("done")


def write_at_exit() -> None:
    unclosed.write(", at exit")


class Dataset:
    def __init__(self, volume: keelfs.Volume) -> None:
        self.volume, self.file = volume, volume.open("busy")

    def __del__(self) -> None:
        self.file.close()
        self.volume.close()


if __name__ == "__main__":
    assert not loaded("keelfs.client", "asyncio")
    before = handlers()
    atexit.register(write_at_exit)
    volume = keelfs.Volume(sys.argv[1])
    volume.run(log_a_warning)
    volume.write_bytes("busy", DATA)
    assert not loaded("typer", "structlog", "uvloop", "grpc", "boto3")
    assert handlers() == before
    sys.dataset = Dataset(volume)  # type: ignore[attr-defined]  # the daemon threads keep this module's names alive
    unclosed = volume.open("unclosed", "a", encoding="latin-1", newline="")
    unclosed.write(DATA.decode("latin-1"))
    unclosed.write("in the buffer")
    threading.Thread(target=keep_busy, args=(volume,), daemon=True).start()
    if not (child := os.fork()):
        assert volume.read_bytes("busy") == DATA
        atexit.unregister(write_at_exit)
        sys.exit()  # a normal exit, which runs all finalizers
    assert os.waitpid(child, 0)[1] == 0
    threading.Thread(target=list, args=(volume.watch(),), daemon=True).start()
    threading.Thread(target=write_late, args=(volume,)).start()
