"""The runner for the examples in the docs detects wrong examples, and refreshes only the output that has changed."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.kit.examples.blocks import Step, blocks_of, pages_with, steps_of
from tests.kit.examples.comparison import matches, refreshed
from tests.kit.examples.mkdocs_hook import html_of
from tests.kit.examples.reader import REFRESH, follow
from tests.kit.repository import lines_with

SHOWN = """ok: n1 leads, 3 of 3 voters work together
ready at 127.0.0.1:7420 and 127.0.0.1:28073 (process 54)
created  2026-12-30 00:53:26 UTC
fetched  20 MiB in 0.6 s, 31.6 MiB/s
uuid     6787f90c31f944a59df7e2c5457d0ae2"""


@pytest.mark.parametrize(
    ("old", "new", "is_same"),
    [
        ("n1", "n3", True),
        ("28073", "13590", True),
        ("process 54", "process 1234", True),
        ("2026-12-30 00:53:26", "2027-01-02 10:00:00", True),
        ("0.6 s, 31.6 MiB/s", "12 ms, 1.6 GiB/s", True),
        ("6787f90c", "0123abcd", True),
        ("created  ", "created      ", True),
        ("ok:", "degraded:", False),
        ("3 of 3", "2 of 3", False),
        ("7420", "7421", False),
        ("20 MiB", "21 MiB", False),
        ("created  2026-12-30 00:53:26 UTC\n", "", False),
        ("created", "warning\ncreated", False),
        ("0ae2", "0ae2\nwarning", False),
    ],
)
def test_example_output_may_differ_only_in_volatile_values(old: str, new: str, is_same: bool) -> None:
    assert old in SHOWN
    assert matches(Step("", tuple(SHOWN.splitlines())), SHOWN.replace(old, new).splitlines()) is is_same


def test_an_ellipsis_in_expected_output_matches_any_lines_at_its_position_only() -> None:
    step = Step("", ("a", "[...]", "b", "c"))
    assert [matches(step, printed) for printed in ("abc", "axybc", "xabc", "abxc", "acb", "ac")] == [True, True, *[False] * 4]


def test_the_example_runner_ignores_output_that_is_declared_as_varying() -> None:
    step = Step("", ("2 files, 648 B",), varies=r"\d+ B$|^waiting.*")
    assert matches(step, ["waiting for n2", "2 files, 700 B"])
    assert not matches(step, ["3 files, 648 B"])
    assert not matches(step, ["waiting for n2"])


def test_refreshing_example_output_updates_the_lines_and_keeps_the_elisions() -> None:
    step = Step("", ("name main", "[...]", "trash_days 7", "[...]"))
    printed = ["name other", "id 1", "root 2", "trash_days 8", "uuid 3"]
    assert refreshed(step, printed) == ("name other", "[...]", "trash_days 8", "[...]")


def test_multiline_commands_are_split_as_the_shell_splits_them() -> None:
    commands = ["cat <<END\n# x\nEND", "echo a \\\n  b", "echo 'a\nb' |\n  cat", "f() {\n  true\n}", "true    # it's done"]
    assert steps_of("".join(f"$ {command}\n# out\n" for command in commands)) == [
        Step(command, ("# out",)) for command in commands
    ]


def run_examples(page: Path, text: str, place: str = "", program: str = "bash") -> str:
    """Write `text` to `page`, run its examples, and return the page's text afterwards."""
    page.write_text(text)

    def run(script: str) -> str:
        return subprocess.run([program, "-c", script], cwd=page.parent, capture_output=True, text=True, check=False).stdout

    follow(blocks_of(str(page), place), run, {"my-host": "localhost"})
    return page.read_text()


@pytest.mark.parametrize(
    ("note", "session", "error"),
    [
        ("", "$ echo a\nb", "-b\n.*[+]a"),
        ("", "$ echo a >&2", "[+]a"),
        ("", "$ false && true", "exit code 1, not 0"),
        ("", "$ false | true", "failed with"),
        ("", "$ for n in 1; do false; true; done", "failed with"),
        ("", "$ true    # exit code 3", "exit code 0, not 3"),
        ("<!-- `true` then: false -->\n", "$ true", "its note failed"),
        ("<!-- `echo` prints: b -->\n", "$ echo a", "b is missing"),
        ("<!-- `gone` then: true -->\n", "$ true", "0 commands"),
    ],
)
def test_the_example_runner_fails_on_an_incorrect_documentation_example(
    tmp_path: Path, note: str, session: str, error: str
) -> None:
    with pytest.raises(AssertionError, match=error):
        run_examples(tmp_path / "page.md", f"{note}```console\n{session}\n```\n")


def test_a_refresh_rewrites_only_the_blocks_that_differ(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(REFRESH, "1")
    page = """<!-- `echo my-host` then: echo unseen | tee file -->
```console
$ echo my-host; (exit 3)    # exit code 3
{}```
```console
$ echo process $$
process 0
```
```console
$ cat file
{}
```
```python run
print(1 + 1)
```

Output:

```text
{}```
"""
    assert run_examples(tmp_path / "page.md", page.format("", "old", "")) == page.format("my-host\n", "unseen", "")
    assert run_examples(tmp_path / "page.md", page.format("", "", ""), "run", sys.executable) == page.format("", "", "2\n")


def test_the_copy_button_copies_commands_without_their_output() -> None:
    assert 'data-copy="cat &lt;&lt;END\nin\nEND\nls"' in html_of("$ cat <<END\nin\nEND\n# out\n$ ls\nfile")


def test_every_docs_example_uses_a_code_fence_that_a_test_runs() -> None:
    assert len(pages_with("```console")) >= 30
    places = "hosts|huggingface|kubernetes|slurm_(admin|all|alice|bob|carol)"
    assert lines_with(rf"# -> |^ +```console|^```sh \w|^```console (?!({places})$)", "*.md") == []
    assert {line.partition(":")[0] for line in lines_with("^```console$", "*.md")} == set(pages_with("```console"))
