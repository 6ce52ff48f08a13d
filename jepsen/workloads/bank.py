"""The bank workload: coins, which are files of equal size, move between directories with quotas."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from jepsen.checkers import accounts, linearizable
from jepsen.checkers.models import Place
from jepsen.checkers.verdict import Violation
from jepsen.history import Operation
from jepsen.workloads.renames import move
from jepsen.workloads.workload import Recorder

BANK: Final = "bank"
ACCOUNTS: Final = ("a", "b", "c", "d")
COINS: Final = 20
COIN_BYTES: Final = 8192
LIMIT_BYTES: Final = 7 * COIN_BYTES  # the accounts have room for 28
_USED: Final = "keel.rsize"


class BankWorkload:
    name = "bank"
    promise = "Moving files between directories with quotas preserves the total usage, and never exceeds a quota."

    def prepare(self, root: Path) -> None:
        for account in ACCOUNTS:
            (root / account).mkdir()
            command = [sys.executable, "-m", "keelfs", "quota", "set", str(root / account), "--bytes", f"{LIMIT_BYTES}B"]
            subprocess.run(command, check=True, capture_output=True, timeout=60)
        for number in range(COINS):
            (root / ACCOUNTS[number % len(ACCOUNTS)] / f"c{number}").write_bytes(b"." * COIN_BYTES)

    def program(self, root: Path, recorder: Recorder) -> Callable[[], None]:
        def step() -> None:
            if recorder.rng.random() < 0.3:
                balance(root, recorder.rng.choice((BANK, *ACCOUNTS)), recorder)
                return
            coin = f"c{recorder.rng.randrange(COINS)}"
            source, target = recorder.rng.sample(ACCOUNTS, 2)
            refusals = errno.ENOENT, errno.EEXIST, errno.EDQUOT
            recorder.invoke(
                "move",
                coin,
                [source, target],
                lambda: move(root / source / coin, root / target / coin),
                refusals,
                one_call=True,
            )

        return step

    def finish(self, root: Path, recorder: Recorder) -> None:
        balance(root, BANK, recorder)
        for account in ACCOUNTS:
            balance(root, account, recorder)
            recorder.invoke("count", account, None, partial(count_bytes, root / account), changes=False)

    def check(self, operations: Sequence[Operation]) -> list[Violation]:
        violations = accounts.check(operations, BANK, COINS * COIN_BYTES, dict.fromkeys(ACCOUNTS, LIMIT_BYTES))
        for number in range(COINS):
            moves = [operation for operation in operations if operation.key == f"c{number}"]
            violations += linearizable.check(moves, Place(ACCOUNTS[number % len(ACCOUNTS)]))
        return violations


def count_bytes(account: Path) -> int:
    """Return the bytes in an account, by counting its coins."""
    return len(os.listdir(account)) * COIN_BYTES


def balance(root: Path, key: str, recorder: Recorder) -> None:
    path = root if key == BANK else root / key
    recorder.invoke("balance", key, None, lambda: int(os.getxattr(path, _USED)), changes=False)
