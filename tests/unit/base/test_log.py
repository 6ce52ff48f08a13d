"""Where log records go."""

from __future__ import annotations

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import structlog

from keelfs.base.log import get_logger
from tests.kit.logs import capture_logs

LOGGING_SCRIPT = """
import logging
from keelfs.base.log import configure_logs, get_logger
configure_logs("info", "console")
for _ in range(1000):
    get_logger("server").info("a line that finds no room", filler="x" * 100)
logging.getLogger("library").warning("another one")
print("alive")
"""


@pytest.mark.full
def test_logging_to_a_full_disk_does_not_kill_the_process() -> None:
    with open("/dev/full", "w") as full:
        process = subprocess.run(
            [sys.executable, "-c", LOGGING_SCRIPT], stdout=subprocess.PIPE, stderr=full, text=True, check=False
        )
    assert process.stdout == "alive\n"


@pytest.mark.full
def test_logging_to_a_broken_pipe_does_not_kill_the_process() -> None:
    with subprocess.Popen(["true"], stdin=subprocess.PIPE) as reader:
        reader.wait()
        process = subprocess.run(
            [sys.executable, "-c", LOGGING_SCRIPT], stdout=subprocess.PIPE, stderr=reader.stdin, text=True, check=False
        )
    assert process.stdout == "alive\n"


def _stderr_of(setup: str) -> str:
    program = f"""
import logging, sys
from keelfs.base.log import *
{setup}
log = get_logger("keelfs.test")
log.debug("hidden")
log.warning("%d%% full", 99, disk="sda")
print("structlog" in sys.modules)
"""
    process = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert process.stdout == f"{'configure_logs' in setup}\n"
    return process.stderr


@pytest.mark.full
@pytest.mark.parametrize(
    ("setup", "expected"),
    [
        ("", "99% full disk='sda'\n"),
        ("log_as_library()", ""),
        ("log_as_library(); logging.basicConfig()", "WARNING:keelfs.test:99% full disk='sda'\n"),
    ],
)
def test_log_records_go_to_stdlib_logging_until_structlog_is_configured(setup: str, expected: str) -> None:
    assert _stderr_of(setup) == expected


def test_a_program_may_use_the_generic_wrapper_of_structlog() -> None:
    structlog.configure(wrapper_class=structlog.BoundLogger)  # noqa: TID251  # as that program does
    with structlog.testing.capture_logs() as records:
        get_logger("keelfs.test").warning("%d%% full", 99, disk="sda")
    assert records == [{"event": "99% full", "disk": "sda", "log_level": "warning"}]


def test_the_json_log_format_has_the_event_and_level() -> None:
    record = json.loads(_stderr_of("configure_logs('info', 'json')"))
    assert (record["event"], record["level"]) == ("99% full", "warning")


def test_capture_logs_ignores_threads_of_earlier_tests() -> None:
    with ThreadPoolExecutor(1) as earlier:
        earlier.submit(bool).result()
        with capture_logs() as records:
            earlier.submit(get_logger("keelfs.test").debug, "no node accepts the session").result()
            get_logger("keelfs.test").debug("own")
    assert [record["event"] for record in records] == ["own"]
