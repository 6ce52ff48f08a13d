"""Features that are exempt from the compatibility promises are marked as experimental in their help and their pages."""

from __future__ import annotations

import re
from pathlib import Path

from tests.command_reference import COMMANDS

PAGE = Path(__file__).resolve().parents[2] / "docs/reference/compatibility.md"
SECTION = PAGE.read_text().partition("## Experimental features")[2]


def test_exactly_the_listed_commands_and_options_say_experimental() -> None:
    marked = {name for name, command in COMMANDS.items() if "experimental" in command.help}
    for name, command in COMMANDS.items():
        for parameter in command.params:
            if "experimental" in (parameter.help or ""):
                marked.add(f"{name} {parameter.opts[0]}" if parameter.param_type_name == "option" else name)
    assert marked == set(re.findall(r"`(keelfs .*?)`", SECTION))


def test_the_docs_page_of_each_experimental_feature_says_so() -> None:
    pages = re.findall(r"\]\((.*?\.md)", SECTION)
    assert pages
    for page in pages:
        assert "[experimental](../reference/compatibility.md#experimental-features)" in (PAGE.parent / page).read_text(), page
