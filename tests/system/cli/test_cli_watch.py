"""The options of `keelfs watch`. The examples of docs/reference/changelog.md test what it shows."""

from __future__ import annotations

import pytest

from keelfs.base.exit_codes import ExitCode
from tests.kit.real.cluster import keelfs


@pytest.mark.full
@pytest.mark.parametrize("option", ["--history", "--all", "--after=3"])
def test_keelfs_watch_with_range_refuses_options_that_would_have_no_effect(option: str) -> None:
    process = keelfs("watch", "127.0.0.1:1", "--range", option, check=False)
    assert process.returncode == ExitCode.USAGE
    assert "--range shows no changes" in process.stderr
