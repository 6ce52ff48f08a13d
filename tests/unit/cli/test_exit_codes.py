"""Every exit code is defined in keelfs/base/exit_codes.py."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
_LITERAL = re.compile(r"(exit_code(=| [=!]= |: int = )|\b(_exit|exit|Exit|SystemExit)\()\d")


@pytest.mark.full
def test_no_exit_code_is_a_literal() -> None:
    files = {path.resolve() for top in ("keelfs", "fuseclient", "metaserver", "raft") for path in (ROOT / top).rglob("*.py")}
    assert len(files) > 100
    assert [path for path in sorted(files) if _LITERAL.search(path.read_text())] == []
