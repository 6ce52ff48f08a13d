"""Each recorded table names the commit that it measured."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

from bench import recording


def git(checkout: Path, *words: str) -> str:
    command = ["git", "-c", "user.name=test", "-c", "user.email=test@localhost", *words]
    return subprocess.run(command, cwd=checkout, capture_output=True, text=True, check=True).stdout.strip()


def test_a_benchmark_table_records_its_commit_and_any_uncommitted_code_changes(tmp_path: Path) -> None:
    (tmp_path / "docs").mkdir()
    (document := tmp_path / "docs/benchmarks.md").write_text(recording.page_of("data").read_text())
    (tmp_path / "code.py").write_text("")
    for command in ("init -q", "add .", "commit -qm first"):
        git(tmp_path, *command.split())
    before, commit = recording.commits(document), git(tmp_path, "rev-parse", "--short=8", "HEAD")

    recording.record("data", "new", document)
    recording.record("small files", "new", document)
    (tmp_path / "code.py").write_text("changed")
    recording.record("models", "new", document)

    assert recording.commits(document) == before | {"data": commit, "small files": commit, "models": f"{commit}, with changes"}
    assert recording.recorded("data", document) == "new"


def test_every_benchmark_table_names_the_commit_that_was_measured() -> None:
    for page in recording.PAGES:
        tables = set(re.findall(r"<!-- (.+): begin -->", page.read_text())) - {"commits"}
        assert set(recording.commits(page)) == tables
        assert {*map(recording.page_of, tables)} == {page}
