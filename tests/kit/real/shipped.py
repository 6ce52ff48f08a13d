"""Reads the shipped alerts, runbook and Grafana dashboard."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any, Final

import yaml

ROOT: Final = Path(__file__).resolve().parents[3]
CONFIG: Final = ROOT / "packaging/prometheus/prometheus.yml"
RULES: Final = ROOT / "packaging/prometheus/keelfs-alerts.yml"
RUNBOOK: Final = ROOT / "docs/operations/runbook"

ALERTS: Final[dict[str, Any]] = {
    rule["alert"]: rule for group in yaml.safe_load(RULES.read_text())["groups"] for rule in group["rules"] if "alert" in rule
}
BOARD: Final = json.loads((ROOT / "packaging/grafana/keelfs.json").read_text())
#: The title of the panel, and the expression.
QUERIES: Final = [(panel["title"], target["expr"]) for panel in BOARD["panels"] for target in panel.get("targets", ())]


def metrics_in(text: str) -> set[str]:
    """The metrics of KeelFS that an expression names. `a_(b_)?c` names two."""
    names = re.findall(r"(?<![\w:])(?:keelfs|process)_\w*(?:\(\w+\)\?\w+)?", text)
    return {re.sub(r"\((\w+)\)\?", part, name) for name in names for part in ("", r"\1")}


def commands(page: str, heading: str) -> str:
    """The shell blocks of a page from this heading to the next one."""
    [_, rest] = re.split(rf"^#+ {re.escape(heading)}\n", page, flags=re.MULTILINE)
    section = re.split(r"^#+ ", rest, maxsplit=1, flags=re.MULTILINE)[0]
    blocks = re.findall(r"^```sh\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)
    assert blocks, f"no commands under {heading!r}"
    return "".join(blocks)
