"""Runs a plan, and says where it has failed."""

from __future__ import annotations

import itertools
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from pathlib import Path
from typing import Final

from tests.kit.waiting import let_pass
from tests.system.whole.plan import Kind, Round, Verb, has_bucket
from tests.system.whole.step import Skip, Step
from tests.system.whole.verbs import checks, commands, files, policies
from tests.system.whole.world import MOUNTS, World

_ROUND_S: Final = 400.0
_SHOWN_STEPS: Final = 60


class Failure(AssertionError):
    """A run has found something. Its cause is the check that failed."""


class Run:
    """`used` counts the steps of each verb, without the skipped ones. `lines` tell what each step did, by its number.
    `watches_backups`: check the listed backups after each step, and not only at the end."""

    def __init__(self, home: Path, seed: int, defect: str = "", *, watches_backups: bool = True) -> None:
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
        ):  # the world ends first, which frees threads that wait for a mount
            self._world.start()
            try:
                for one in itertools.chain([first], rounds, [last]):
                    self._play(one, pool)
            except Exception as error:
                steps = "\n".join(self.history()[-_SHOWN_STEPS:])
                raise Failure(f"the last steps:\n{steps}\nseed {self._seed} has failed: {error}") from error
            finally:
                (self._world.home / "steps.txt").write_text("\n".join([*self.history(), ""]))

    def count(self, title: str) -> int:
        """The sum of one line of the summary."""
        return self._world.model.tally[title].total()

    def summary(self) -> list[str]:
        """How many files policies have removed, under which events, and why the others have stayed."""
        tally = self._world.model.tally
        lines = [f"{tally['expired by'].total()} files have expired, as in the model"]
        for title, counts in sorted(tally.items()):
            lines.append(f"  {title}: {'; '.join(f'{name} {count}' for name, count in counts.most_common())}")
        return lines

    def history(self) -> list[str]:
        return [f"{number} {line}" for number, lines in sorted(self.lines.items()) for line in lines]

    def _play(self, one: Round, pool: ThreadPoolExecutor) -> None:
        """Changes that a mount has not sent arrive late if a fault delays them for 5 s, and until then others see an old state.
        The model has no such state. So only the mount that is at work has unsent changes during a fault, or during a move."""
        world, kinds = self._world, one.kinds
        working = [one.mount] if kinds.isdisjoint({Kind.COMMAND, Kind.ALONE}) else []
        idle = [mount for mount in MOUNTS if mount not in working]
        may_interrupt = not kinds.isdisjoint({Kind.UPKEEP, Kind.FAULT})
        lanes = [[(next(self._numbers), verb) for verb in lane] for lane in one.lanes]

        def at_once(*tasks: tuple[object, ...]) -> None:
            done, running = wait([pool.submit(*task) for task in tasks], _ROUND_S, FIRST_EXCEPTION)
            for future in done:
                future.result()
            assert not running, f"a step hangs for {_ROUND_S} s"

        at_once((world.sync if may_interrupt else world.publish, idle))
        at_once(*((self._play_lane, one, lane) for lane in lanes))
        if may_interrupt:
            at_once((world.sync, MOUNTS))

    def _play_lane(self, one: Round, lane: list[tuple[int, Verb]]) -> None:
        for number, verb in lane:
            lines = self.lines[number] = []
            label = f"{'|' if len(one.lanes) > 1 else ' '} {one.mount} {verb.name}"

            def tell(text: str, lines: list[str] = lines, label: str = label) -> None:
                lines.append(f"{label}: {self._neutral(text)}")

            step = Step(self._world, self._seed, number, one.mount, tell, Kind.FAULT in one.kinds)
            if len(one.lanes) > 1:
                let_pass(step.chance.uniform(0, 0.6 if verb.kind is Kind.FAULT else 0.1), "the lanes overlap at any point")
            try:
                verb.act(step)
                if self._watches_backups:
                    self._world.listed.check()
            except Skip:
                continue
            except Exception as error:
                raise AssertionError(f"step {number}, {verb.name}: {error}") from error
            self.used[verb.name] += 1

    def _neutral(self, text: str) -> str:
        """Without the paths and ports that differ from run to run."""
        return text.replace(f"{self._world.home}/", "").replace(self._world.cluster.address, "cluster")


def is_encrypted(seed: int) -> bool:
    """Three seeds in four have encrypted volumes."""
    return seed % 4 != 0


def for_seconds(rounds: Iterable[Round], seconds: float) -> Iterator[Round]:
    """The time counts from the first round."""
    end_s = time.monotonic() + seconds
    yield from itertools.takewhile(lambda _: time.monotonic() < end_s, rounds)


def _alone(*acts: Callable[[Step], None]) -> Round:
    return Round(MOUNTS[0], [[Verb(act.__name__, Kind.ALONE, 0, act) for act in acts]])
