"""Real scrapes, parsed by prometheus-client, and the tables of docs/reference/metrics.md."""

from __future__ import annotations

import asyncio
import re
import urllib.request
from pathlib import Path
from typing import NamedTuple

from prometheus_client.parser import text_string_to_metric_families

from keelfs.metaserver.server import Server
from keelfs.metrics import catalog, endpoint

DOCUMENT = Path(__file__).resolve().parents[3] / "docs" / "reference" / "metrics.md"


class Row(NamedTuple):
    kind: str
    labels: frozenset[str]
    meaning: str


class Scrape:
    def __init__(self, text: str) -> None:
        self.text = text
        self.families = list(text_string_to_metric_families(text))
        self.samples = [sample for family in self.families for sample in family.samples]
        names = [family.name for family in self.families]
        assert len(names) == len(set(names)), "Prometheus refuses a metric that is declared twice"

    def values(self, name: str, /, **labels: str) -> list[float]:
        return [sample.value for sample in self.samples if sample.name == name and labels.items() <= sample.labels.items()]

    def __call__(self, name: str, /, **labels: str) -> float | None:
        """Return the value of the only series with these labels, or None if there is none."""
        (value,) = self.values(name, **labels) or [None]
        return value

    def rows(self) -> dict[str, Row]:
        return {
            family.name + "_total" * (family.type == "counter"): Row(
                family.type, frozenset(family.samples[0].labels) - {"le"}, family.documentation
            )
            for family in self.families
        }


def scrape_at(address: str) -> Scrape:
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{address}/metrics", timeout=60) as answer:
        return Scrape(answer.read().decode())


async def scrape(server: Server) -> Scrape:
    """Scrape a server in this process."""
    async with endpoint.serving("127.0.0.1:0", catalog.SERVER, server) as port:
        return await asyncio.to_thread(scrape_at, f"127.0.0.1:{port}")


def documented(*headings: str) -> dict[str, Row]:
    """Return the metrics that are documented below these headings.

    A table row describes one metric. A list item names the leader's sum of a mount's metric.
    """
    sections = {section.partition("\n")[0]: section for section in DOCUMENT.read_text().split("\n## ")}
    text = "\n".join(map(sections.__getitem__, headings))
    rows = re.findall(r"^\| `(\w+)` \|(?:(.*?)\|)? (.*) \|$", text, re.MULTILINE)
    metrics = {name: Row(_kind(name), frozenset(re.findall(r"`(\w+)`", labels)), meaning) for name, labels, meaning in rows}
    return metrics | {name: _sum(name) for name in re.findall(r"^- `(\w+)`$", text, re.MULTILINE)}


def _kind(name: str) -> str:
    """A metric's type, by the rule that the page states."""
    if name.endswith("_total"):
        return "counter"
    return "histogram" if name.endswith("_duration_seconds") else "gauge"


def _sum(name: str) -> Row:
    row = documented("A mount")[name.replace("_mounts_", "_mount_")]
    return row._replace(labels=row.labels | {"volume"})
