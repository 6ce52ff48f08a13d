"""Shows the sessions on the documentation site, with a button that copies only the commands.

Pygments' own lexer would mistake a here-document for output, and output that begins with `#` for a command.
"""

from __future__ import annotations

import html
import sys
from pathlib import Path

from pygments import highlight
from pygments.formatters import HtmlFormatter
from pygments.lexers import BashLexer

sys.path.insert(0, str(Path(__file__).resolve().parents[3]))  # mkdocs loads this file by its path

from tests.kit.examples.blocks import PROMPT, steps_of


def on_config(config) -> None:
    fence = {"name": "console", "class": "highlight", "format": html_of, "validator": lambda *_: True}
    config.mdx_configs["pymdownx.superfences"]["custom_fences"] = [fence]


def html_of(session: str, *_: object, **__: object) -> str:
    steps, parts = steps_of(session), []
    for step in steps:
        parts += [f'<span class="gp">{PROMPT}</span>', highlight(step.command, BashLexer(), HtmlFormatter(nowrap=True))]
        parts += [f'<span class="go">{html.escape(line)}</span>\n' for line in step.shown]
    commands = html.escape("\n".join(step.command for step in steps))
    return f'<div class="highlight" data-copy="{commands}"><pre><code>{"".join(parts)}</code></pre></div>'
