"""The log of a long-running process."""

from __future__ import annotations

import subprocess
import sys

TALKS = """
import logging, structlog
from keelfs.base.logs import configure_logs
configure_logs("info", "console", None)
for _ in range(1000):
    structlog.get_logger("server").info("a line that finds no room", filler="x" * 100)
logging.getLogger("library").warning("another one")
print("alive")
"""


def test_a_log_that_cannot_be_written_ends_nothing() -> None:
    with open("/dev/full", "w") as full:
        done = subprocess.run([sys.executable, "-c", TALKS], stdout=subprocess.PIPE, stderr=full, text=True, check=False)
    assert done.stdout == "alive\n"


def test_a_log_whose_reader_is_gone_ends_nothing() -> None:
    with subprocess.Popen(["true"], stdin=subprocess.PIPE) as reader:
        reader.wait()
        done = subprocess.run(
            [sys.executable, "-c", TALKS], stdout=subprocess.PIPE, stderr=reader.stdin, text=True, check=False
        )
    assert done.stdout == "alive\n"
