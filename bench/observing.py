"""What statistics cost: counting, reports, and a scrape of server and mounts every second, against KEELFS_STATISTICS=0.

    python -m bench.observing [--rounds N] [--batches N]

side_by_side.py explains the figures. `off-again` shows the noise.
"""

from __future__ import annotations

import argparse

from bench.side_by_side import System, compare


def main() -> None:
    parser = argparse.ArgumentParser(description="the cost of statistics for small operations")
    parser.add_argument("--rounds", type=int, default=6, help="each starts all systems anew")
    parser.add_argument("--batches", type=int, default=100, help="in a round, for each system and mount option")
    given = parser.parse_args()
    off = System(granted="", variables=("KEELFS_STATISTICS=0",))
    on = System(granted="", variables=("KEELFS_STATISTICS=1",), scraped=True)
    compare({"off": off, "off-again": off, "on": on}, given.rounds, given.batches)


if __name__ == "__main__":
    main()
