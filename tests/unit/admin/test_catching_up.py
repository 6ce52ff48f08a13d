"""What `keelfs mirror wait` says while it waits."""

from __future__ import annotations

from contextlib import nullcontext

from keelfs.admin.mirror import catching_up
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode


def test_it_names_each_new_obstacle_once(monkeypatch, capsys):
    lacks = ["", "index 2 of 3", "index 1 of 3", None, None]

    def lack(*_):
        if (text := lacks.pop()) is None:
            raise ClientError("no server listens there", exit_code=ExitCode.UNAVAILABLE)
        return text

    monkeypatch.setattr(catching_up._Goals, "lack", lack)
    monkeypatch.setattr(catching_up, "_POLL_S", 0)
    catching_up.wait(nullcontext, 3600, asks_source=True)
    assert capsys.readouterr() == ("", "waiting: no server listens there\nwaiting: index 1 of 3\n")
