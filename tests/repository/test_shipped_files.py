"""Alerts, runbook, board and metrics fit together."""

from __future__ import annotations

import re
import shlex

import pytest

from keelfs.admin.node.problems import ProblemKind
from keelfs.metrics import catalog, health
from tests.command_reference import COMMANDS, options
from tests.kit.real.prometheus import faster, promtool
from tests.kit.real.rule_cases import STORIES
from tests.kit.real.shipped import ALERTS, BOARD, CONFIG, QUERIES, ROOT, RULES, RUNBOOK, metrics_in

INDEX = (RUNBOOK / "README.md").read_text()


@pytest.mark.needs("promtool")
def test_promtool_accepts_configuration_and_rules() -> None:
    promtool("check", "config", CONFIG)
    promtool("check", "rules", "--lint-fatal", RULES)


def test_alerts_pages_and_index_agree() -> None:
    pages = {name: ROOT / alert["annotations"]["runbook"] for name, alert in ALERTS.items()}
    assert sorted(pages.values()) == sorted(set(RUNBOOK.iterdir()) - {RUNBOOK / "README.md"})
    listed = re.findall(r"^\| \[(\w+)\]\((.*?)\) \| (\w+) \|", INDEX, re.MULTILINE)
    assert listed == [(name, pages[name].name, alert["labels"]["severity"]) for name, alert in ALERTS.items()]


def test_the_reference_lists_every_finding_and_every_problem_has_an_alert() -> None:
    rows = re.findall(
        r"^\| `([a-z-]+)` \| ([a-z, ]+) \| (\w*) ?\|", (ROOT / "docs/reference/health.md").read_text(), re.MULTILINE
    )
    assert sorted(kind for kind, _, _ in rows) == sorted(ProblemKind)
    alert_of = {
        kind: name.removeprefix("KeelFS")
        for name, alert in ALERTS.items()
        for kinds in re.findall(r'kind=~?"(.*?)"', alert["expr"])
        for kind in kinds.split("|")
    }
    assert {kind: alert for kind, level, alert in rows if alert or level != "warning"} == alert_of


def test_every_alert_fires_in_a_story() -> None:
    assert {f"KeelFS{one.alert}" for story in STORIES.values() for one in story.fires if one.summary} == set(ALERTS)


@pytest.mark.parametrize("name", ALERTS)
def test_the_page_of(name: str) -> None:
    """It has all parts, explains its variables, and uses commands and options that exist."""
    page = (ROOT / ALERTS[name]["annotations"]["runbook"]).read_text()
    assert re.findall(r"^##? (.*)$", page, re.MULTILINE) == [name, "Impact", "Find the cause", "Fix", "Check"]
    assert [one for one in re.findall(r"\$([A-Z]+)", page) if f"`{one}`" not in page + INDEX] == []
    for line in re.findall(r"^keelfs .*$", page, re.MULTILINE):
        [command] = [one for one in COMMANDS if f"{line} ".startswith(f"{one} ")]
        assert {word for word in shlex.split(line) if word.startswith("-")} <= options(command), line


def test_rules_and_board_use_metrics_of_the_catalog() -> None:
    metrics = [one for group in catalog.SERVER for one in group.metrics] + list(health.METRICS)
    known = {one.name + end for one in metrics for end in (("_bucket", "_count") if one.kind == "histogram" else ("",))}
    used = metrics_in(" ".join([RULES.read_text(), *(query for _, query in QUERIES), str(BOARD["templating"])]))
    assert "keelfs_session_certificate_expiry_timestamp_seconds" in used
    assert used - known == set()


def test_panels_follow_the_variables() -> None:
    assert [one["name"] for one in BOARD["templating"]["list"]] == ["datasource", "cluster", "volume"]
    assert {panel["datasource"]["uid"] for panel in BOARD["panels"] if panel["type"] != "row"} == {"$datasource"}
    selectors = [(title, found) for title, query in QUERIES for found in re.findall(r"keelfs_\w+(\{.*?\})?", query)]
    assert {title for title, labels in selectors if labels and 'cluster="$cluster"' not in labels} == set()


def test_the_live_test_scales_every_duration() -> None:
    rules = re.sub(r"#.*", "", faster(RULES.read_text()))
    assert set(re.findall(r"\b\d+(ms|[smhdwy])\b", rules)) == {"ms"}
