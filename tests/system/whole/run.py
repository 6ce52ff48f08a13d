"""Runs a plan, and reports the step at which it failed."""

from __future__ import annotations

import itertools
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from pathlib import Path
from typing import Final

from tests.kit.real.pod_traits import CHOICE, Trait
from tests.kit.waiting import let_pass
from tests.system.whole.plan import Kind, Round, Verb, has_bucket
from tests.system.whole.step import Skip, Step
from tests.system.whole.verbs import checks, commands, files, policies
from tests.system.whole.world import MOUNTS, World

_ROUND_S: Final = 400.0
_SHOWN_STEPS: Final = 60


class Failure(AssertionError):
    """Raised when a run fails. Its `__cause__` is the failed check."""


class Run:
    """One run of the system test.

    `used` counts the steps of each verb, without the skipped steps. `lines` maps each step's number to its log. If
    `watches_backups` is set, the listed backups are checked after each step, and not only at the end.
    """

    def __init__(self, home: Path, seed: int, defect: str = "", *, watches_backups: bool = True) -> None:
        CHOICE.seed, CHOICE.allowed = str(seed), Trait.ALL
        self._world = World(
            home, is_encrypted=is_encrypted(seed), has_bucket=has_bucket(seed), has_few_watches=seed % 5 >= 2, defect=defect
        )
        self._seed = seed
        self._watches_backups = watches_backups
        self._numbers = itertools.count(1)
        self.used: Counter[str] = Counter()
        self.lines: dict[int, list[str]] = {}

    def play(self, rounds: Iterable[Round]) -> None:
        """Start the system, play the rounds, and check everything. Raises Failure."""
        first, last = _alone(files.populate, commands.create_snapshot, policies.skip_time), _alone(checks.final_check)
        with (
            ThreadPoolExecutor(3, "lane") as pool,
            self._world,
        ):  # the world closes first, which unblocks threads that wait for a mount
            self._world.start()
            try:
                for round_ in itertools.chain([first], rounds, [last]):
                    self._play(round_, pool)
            except Exception as error:
                steps = "\n".join(self.history()[-_SHOWN_STEPS:])
                raise Failure(f"the last steps:\n{steps}\nseed {self._seed} has failed: {error}") from error
            finally:
                (self._world.home / "steps.txt").write_text("\n".join([*self.history(), ""]))

    def count(self, title: str) -> int:
        """Return the total of the summary line with this title."""
        return self._world.model.tally[title].total()

    def counts(self, title: str) -> Counter[str]:
        """Return the parts of the summary line with this title."""
        return self._world.model.tally[title]

    def summary(self) -> list[str]:
        """Return lines that report how many files policies removed, after which events, and why the other files were kept."""
        tally = self._world.model.tally
        lines = [f"{tally['expired by'].total()} files have expired, as in the model"]
        for title, counts in sorted(tally.items()):
            lines.append(f"  {title}: {'; '.join(f'{name} {count}' for name, count in counts.most_common())}")
        return lines

    def history(self) -> list[str]:
        return [f"{number} {line}" for number, lines in sorted(self.lines.items()) for line in lines]

    def _play(self, round_: Round, pool: ThreadPoolExecutor) -> None:
        """Run the lanes of one round concurrently.

        If a fault delays a mount's unsent changes for 5 s, they arrive late, and until then other mounts see an old state,
        which the model cannot represent. So before a fault or a move, all mounts but the working one are synced.
        """
        world, kinds = self._world, round_.kinds
        working = [round_.mount] if kinds.isdisjoint({Kind.COMMAND, Kind.ALONE}) else []
        idle = [mount for mount in MOUNTS if mount not in working]
        may_interrupt = not kinds.isdisjoint({Kind.UPKEEP, Kind.FAULT})
        lanes = [[(next(self._numbers), verb) for verb in lane] for lane in round_.lanes]

        def run_concurrently(*tasks: tuple[object, ...]) -> None:
            done, running = wait([pool.submit(*task) for task in tasks], _ROUND_S, FIRST_EXCEPTION)
            for future in done:
                future.result()
            assert not running, f"a step hangs for {_ROUND_S} s"

        run_concurrently((world.sync if may_interrupt else world.publish, idle))
        run_concurrently(*((self._play_lane, round_, lane) for lane in lanes))
        if may_interrupt:
            run_concurrently((world.sync, MOUNTS))

    def _play_lane(self, round_: Round, lane: list[tuple[int, Verb]]) -> None:
        for number, verb in lane:
            lines = self.lines[number] = []
            label = f"{'|' if len(round_.lanes) > 1 else ' '} {round_.mount} {verb.name}"

            def log(text: str, lines: list[str] = lines, label: str = label) -> None:
                lines.append(f"{label}: {self._normalized(text)}")

            step = Step(self._world, self._seed, number, round_.mount, log, Kind.FAULT in round_.kinds)
            if len(round_.lanes) > 1:
                let_pass(step.rng.uniform(0, 0.6 if verb.kind is Kind.FAULT else 0.1), "the lanes overlap at any point")
            try:
                verb.act(step)
                if self._watches_backups:
                    self._world.listed.check()
            except Skip:
                continue
            except Exception as error:
                raise AssertionError(f"step {number}, {verb.name}: {error}") from error
            self.used[verb.name] += 1

    def _normalized(self, text: str) -> str:
        """Return `text` without the paths and ports that differ from run to run."""
        return text.replace(f"{self._world.home}/", "").replace(self._world.cluster.address, "cluster")


def is_encrypted(seed: int) -> bool:
    """Return whether the volumes are encrypted, as they are for three seeds in four."""
    return seed % 4 != 0


def for_seconds(rounds: Iterable[Round], seconds: float) -> Iterator[Round]:
    """Yield rounds until `seconds` have passed since the first round."""
    end_s = time.monotonic() + seconds
    yield from itertools.takewhile(lambda _: time.monotonic() < end_s, rounds)


def _alone(*acts: Callable[[Step], None]) -> Round:
    return Round(MOUNTS[0], [[Verb(act.__name__, Kind.ALONE, 0, act) for act in acts]])
