"""Text from other machines is printed without control characters that a terminal would obey; JSON keeps it unchanged."""

from __future__ import annotations

import errno
import io
import json
import logging
import os
import subprocess
import sys
from pathlib import Path

import pytest
from rich.console import Console

from keelfs.base import console, terminal, wording
from keelfs.base.log import configure_logs, get_logger
from keelfs.tls.certificates import make_ca

#: This text sets the window title, clears the screen, reverses the text direction, and is invalid UTF-8. It also contains
#: rich's markup, an emoji code and a format field.
HOSTILE = "a\x1b]0;x\x07\x1b[2J\u202eb\udcff\r\n[red][/] :smile: {task}"
SAFE = r"a\x1b]0;x\x07\x1b[2J\u202eb\udcff\r"


@pytest.mark.parametrize(
    "write",
    [
        lambda: console.fail(HOSTILE),
        lambda: console.say(HOSTILE),
        lambda: console.show(HOSTILE),
        lambda: console.emit_fields([("name", HOSTILE)]),
        lambda: console.emit_table("", ("name",), [(HOSTILE,)]),
        lambda: console.emit_table(HOSTILE, ("name",), [("x",)]),
    ],
    ids=("fail", "say", "show", "fields", "table", "title"),
)
def test_control_characters_are_escaped_in_all_text_output(write: object, capsys: pytest.CaptureFixture[str]) -> None:
    assert callable(write)
    write()
    output = "".join(capsys.readouterr())
    assert SAFE in output
    assert "[red][/] :smile: {task}" in output
    assert not set(output) & set("\x1b\x07\r\u202e\udcff")


def test_a_table_in_a_pipe_is_not_wrapped(capsys: pytest.CaptureFixture[str]) -> None:
    console.emit_table("", ("name", "note"), [("x" * 200, "does not answer")])
    assert f"{'x' * 200}  does not answer" in capsys.readouterr().out


def test_a_duration_has_at_least_two_digits() -> None:
    seconds = (0, 0.000025, 0.00025, 0.000999, 0.00999, 0.04, 0.9999, 12.3, 3600)
    expected = ["0 ms", "0.025 ms", "0.25 ms", "1.0 ms", "10 ms", "40 ms", "1.0 s", "12 s", "3,600 s"]
    assert list(map(wording.duration_text, seconds)) == expected


def test_a_suggested_command_is_quoted_for_the_shell() -> None:
    assert console.command("umount", Path("/mnt/my files")) == "keelfs umount '/mnt/my files'"


def test_a_progress_title_is_escaped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(terminal, "err", Console(file=(screen := io.StringIO()), force_terminal=True, width=1000))
    with terminal.progress(HOSTILE, 1):
        assert SAFE in screen.getvalue()


def test_json_output_preserves_every_byte_of_a_file_name(capsys: pytest.CaptureFixture[str]) -> None:
    name = os.fsencode(HOSTILE.replace("\udcff", "")) + b"\xff"
    console.emit_json({"name": name})
    output = capsys.readouterr().out
    assert "\x1b" not in output
    assert os.fsencode(json.loads(output)["name"]) == name


def test_console_logs_escape_control_characters(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logging, "basicConfig", lambda **_: None)
    configure_logs("info", "console")
    try:
        raise ValueError(HOSTILE)
    except ValueError:
        get_logger("test").exception(HOSTILE, client="\x1b[2J")
    output = capsys.readouterr().err
    assert output.count(SAFE) == 2
    assert r"client=\x1b[2J" in output
    assert not set(output) & set("\x1b\x07\r\u202e")


@pytest.mark.parametrize(
    ("seconds", "shown"),
    [
        (0, "1970-01-01 00:00:00"),
        (951782400, "2000-02-29 00:00:00"),
        (253402300800, "10000-01-01 00:00:00"),
        (-62135596801, "0000-12-31 23:59:59"),
        (2**63 - 1, "292277026596-12-04 15:30:07"),
        (-(2**63), "-292277022657-01-27 08:29:52"),
    ],
)
def test_every_possible_timestamp_is_formatted_as_a_date(seconds: int, shown: str) -> None:
    assert wording.time_text(seconds * 10**9 + 5) == f"{shown}.000000005 UTC"


@pytest.mark.full
@pytest.mark.parametrize("options", [(), ("--json",)])
def test_a_full_disk_on_stdout_is_reported(options: tuple[str, ...], tmp_path: Path) -> None:
    make_ca(tmp_path)
    command = (sys.executable, "-m", "keelfs", "cluster", "certs", "show", str(tmp_path), *options)
    with open("/dev/full", "w") as full:
        process = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, text=True, check=False)
        assert process.returncode == 1
        assert "cannot write the output: [Errno 28] No space left on device; free some space" in process.stderr
        assert len(process.stderr.splitlines()) == 1
        assert subprocess.run(command, stdout=subprocess.DEVNULL, stderr=full, check=False).returncode == 0


class FullStream(io.StringIO):
    def write(self, text: str) -> int:
        raise OSError(errno.ENOSPC, "no space left on device")


def test_a_full_disk_on_stderr_is_ignored(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr(sys, "stderr", FullStream())
    console.say("a node has ended")
    console.fail("it failed")
    monkeypatch.undo()
    console.say("there is room again")
    assert capsys.readouterr().err == "there is room again\n"


def test_a_terminal_shows_the_progress_of_an_unknown_total(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(terminal, "err", Console(file=(screen := io.StringIO()), force_terminal=True, width=100))
    with terminal.progress("comparing keys", None) as update:  # as in `keelfs cluster verify`
        update(completed=7)
    assert "7/?" in screen.getvalue()


@pytest.mark.parametrize("count", [1, 501])
def test_a_table_wraps_at_80_columns_without_splitting_a_value(monkeypatch: pytest.MonkeyPatch, count: int) -> None:
    monkeypatch.setattr(
        terminal,
        "out",
        Console(file=(screen := io.StringIO()), force_terminal=True, width=80, height=24, color_system=None, soft_wrap=True),
    )
    store, when = "s3://lab-data/" + "x" * 50, "2026-12-30 17:45:00 UTC"
    rows = [("main", store, "1.5 GiB", when, "does not answer"), ("b", "-", "0 B", "", "")]
    console.emit_table("", ("name", "store", "used", "created", "note"), rows * count)
    assert screen.getvalue().splitlines()[:4] == [
        f"name  {'store':64}  used",
        f"main  {store}  1.5 GiB",
        f"    created: {when}  note: does not answer",
        f"b     {'-':64}  0 B",
    ]
