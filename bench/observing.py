"""What statistics cost small operations.

    python -m bench.observing [--seconds N]

Two starts of the same code differ by up to 4%, which would hide the cost. So one server and its mounts run all batches, and
signals turn their counting off and on in between (switched.py). `off-again` shows the noise. Scrapes are timed separately.
"""

from __future__ import annotations

import argparse
import itertools
import os
import random
import statistics
import time
import urllib.request
from collections import defaultdict

from bench import switched
from bench.side_by_side import OPTIONS, Running, System, batch_s, mounted, print_ratio

_SIGNALS = {"off": switched.OFF, "off-again": switched.OFF, "on": switched.ON}
_FILES = 5
_SCRAPE_INTERVAL_S = 15.0


def compare(running: Running, option: str, seconds: float) -> None:
    times: dict[str, list[float]] = defaultdict(list)
    rng, numbers, until_s = random.Random(0), itertools.count(), time.monotonic() + seconds
    while time.monotonic() < until_s:
        for name in rng.sample(list(_SIGNALS), len(_SIGNALS)):
            for pid in running.pids:
                os.kill(pid, _SIGNALS[name])
            time.sleep(0.001)
            times[name].append(batch_s(running.home / option / f"{option}{next(numbers)}", _FILES))
    for name in ("off-again", "on"):
        print_ratio(option, name, times[name], "off", times["off"])


def scrape_s(address: str) -> float:
    time.sleep(0.2)  # a scrape right after another one has to wait
    began_s = time.perf_counter()
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{address}/metrics", timeout=30) as answer:
        answer.read()
    return time.perf_counter() - began_s


def main() -> None:
    parser = argparse.ArgumentParser(description="the cost of statistics for small operations")
    parser.add_argument("--seconds", type=float, default=120.0, help="for each mount option")
    seconds = parser.parse_args().seconds
    with mounted(System(granted="", module="bench.switched", has_metrics=True)) as running:
        for option in OPTIONS:
            compare(running, option, seconds)
        for name, address in zip(("server", "mount"), running.metrics, strict=False):
            took_s = statistics.median(scrape_s(address) for _ in range(7))
            share = took_s / _SCRAPE_INTERVAL_S
            print(f"a scrape of the {name}: {took_s * 1000:.1f} ms, {share:.2%} of {_SCRAPE_INTERVAL_S:.0f} s")


if __name__ == "__main__":
    main()
