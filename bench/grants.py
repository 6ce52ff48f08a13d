"""What grants cost a mount: this checkout against one from before grants.

    python -m bench.grants OLD_CHECKOUT [--rounds N]

side_by_side.py explains the figures. `old-again` shows the noise.
"""

from __future__ import annotations

import argparse
from pathlib import Path

from bench.side_by_side import System, compare


def main() -> None:
    parser = argparse.ArgumentParser(description="the cost of grants for a mount")
    parser.add_argument("old", type=Path, help="a checkout from before grants")
    parser.add_argument("--rounds", type=int, default=4, help="each starts all systems anew")
    given = parser.parse_args()
    old = System(given.old.resolve())
    compare({"old": old, "old-again": old, "plain": System(granted=""), "subdirectory": System(granted="/team")}, given.rounds)


if __name__ == "__main__":
    main()
