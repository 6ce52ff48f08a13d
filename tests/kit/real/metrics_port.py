"""Reads the metrics of another process."""

from __future__ import annotations

import contextlib
import http.client

from tests.kit.waiting import DEADLINE_S


def scrape(address: str) -> dict[str, float]:
    with contextlib.closing(http.client.HTTPConnection(address, timeout=DEADLINE_S)) as connection:
        connection.request("GET", "/metrics")
        lines = connection.getresponse().read().decode().splitlines()
    return {line.split()[0]: float(line.split()[1]) for line in lines if not line.startswith("#")}
