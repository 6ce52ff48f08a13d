"""A load or a restore that lacks data names the files, and does not exit with 0."""

from __future__ import annotations

from collections import Counter

import pytest
import typer

from keelfs.admin.fsck.findings import Findings
from keelfs.base.exit_codes import ExitCode
from keelfs.cli.commands import loaded_data

URL = "keel://host/copy"


def test_each_file_that_lacks_data_is_named_once(capsys: pytest.CaptureFixture[str]) -> None:
    loaded_data.report(Findings(), URL)
    assert capsys.readouterr().err == ""
    findings = Findings(left=Counter(O1=2))
    findings.add("O1", "object 1 is missing", ["/model", "/clone"])
    findings.add("O1", "object 2 is missing", ["/model"])
    with pytest.raises(typer.Exit) as raised:
        loaded_data.report(findings, URL)
    output = capsys.readouterr()
    assert (raised.value.exit_code, output.out) == (ExitCode.PARTIAL, "")
    assert (output.err.count("/model"), output.err.count("/clone")) == (1, 1)


def test_a_data_check_that_cannot_run_exits_as_partial(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(typer.Exit) as raised:
        loaded_data.report(Findings(trouble=["the store is away"]), URL)
    assert raised.value.exit_code == ExitCode.PARTIAL
    assert "the store is away" in capsys.readouterr().err
