"""Which entries of the model a policy removes, as docs/concepts/policies.md says. It uses none of the product's code."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.system.whole.ages import Ages
from tests.system.whole.model import Model, Place
from tests.system.whole.tree import JUNCTION

#: The names for keep=N. Each ends in a number, which rises in the order of their arrival.
CHECKPOINTS: Final = "ckpt-*"
#: The verdicts on entries that expire. Each other verdict is a reason to stay.
OLD, UNUSED, SUPERSEDED = EXPIRING = ("unmodified", "unused", "keep")


@dataclass(frozen=True, slots=True)
class Conditions:
    """Of an age rule, or of `keelfs find`. `before`: the era that a file must be older than. `unused`: reads count too."""

    before: int
    unused: bool = False
    names: tuple[str, ...] = ()
    larger: int | None = None
    smaller: int | None = None
    user: int | None = None
    group: int | None = None

    def words(self, ages: Ages) -> list[str]:
        larger = None if self.larger is None else f"{self.larger}B"
        numbers = {"larger": larger, "smaller": self.smaller, "user": self.user, "group": self.group}
        return [
            f"{UNUSED if self.unused else OLD}={ages.age_s(self.before)}s",
            *(f"name={name}" for name in self.names),
            *(f"{key}={value}" for key, value in numbers.items() if value is not None),
        ]

    def select(self, path: Path) -> bool:
        """Whether a file meets all but the age."""
        found = path.lstat()
        return (
            any(map(path.match, self.names or ["*"]))
            and (self.larger is None or found.st_size > self.larger)
            and (self.smaller is None or found.st_size < self.smaller)
            and self.user in (None, found.st_uid)
            and self.group in (None, found.st_gid)
        )


@dataclass(frozen=True, slots=True)
class Policy:
    """An age rule, a rule that keeps so many CHECKPOINTS, or both."""

    directory: Place
    aged: Conditions | None = None
    keep: int = 0

    def words(self, ages: Ages) -> list[str]:
        by_age = ["remove", *self.aged.words(ages)] if self.aged else []
        return by_age + ["remove", f"name={CHECKPOINTS}", f"keep={self.keep}"] * bool(self.keep)


def is_real_directory(path: Path) -> bool:
    return stat.S_ISDIR(path.lstat().st_mode)


def is_regular(path: Path) -> bool:
    return stat.S_ISREG(path.lstat().st_mode)


def entries(model: Model, directory: Place) -> list[Place]:
    """All below a directory in the same volume. A directory comes after its entries."""
    return [one for one in reversed(model.below([directory])) if JUNCTION not in one.relative_to(directory).parts]


def arrival(checkpoint: Path | Place) -> int:
    return int(checkpoint.name.rpartition("-")[2])


def eras_of(model: Model, file: Place) -> list[int]:
    """The era of a file's last change, followed by those in which directories above it have moved."""
    ages = model.ages
    moves = [ages.of(model.top / above).moved for above in file.parents]
    return [ages.era_at(ages.ctime_ns(model.top / file)), *(era for era in moves if era is not None)]


def verdicts(model: Model, policies: Sequence[Policy]) -> dict[Place, str]:
    """Judge all entries below these policies, which are given from the outside in. A directory comes after its entries."""
    found: dict[Place, str] = {}
    for policy in policies:
        found |= _verdicts(model, policy, {one.directory for one in policies})
    for place in (one for one, verdict in found.items() if verdict in EXPIRING):
        if any(other.parent == place and verdict not in EXPIRING for other, verdict in found.items()):
            found[place] = "not empty"
    return found


def _verdicts(model: Model, policy: Policy, with_policies: set[Place]) -> Iterator[tuple[Place, str]]:
    held = {os.fstat(file.modelled).st_ino for file in model.open_files}
    for place in entries(model, policy.directory):
        way = [one for one in (*reversed(place.parents), place) if policy.directory in one.parents]
        checkpoint = next((one for one in way if policy.keep and one.match(CHECKPOINTS)), None)
        owners = {0, *((model.top / one).lstat().st_uid for one in (place, place.parent))}
        if checkpoint and not _is_superseded(model, checkpoint, policy.keep):
            verdict = "among the newest"
        elif checkpoint and (model.top / checkpoint).lstat().st_uid in owners:
            verdict = SUPERSEDED
        elif policy.aged and not is_real_directory(model.top / place) and policy.aged.select(model.top / place):
            verdict = _by_age(model, place, policy.aged)
        else:
            verdict = "not selected"
        if verdict in EXPIRING and any(one in with_policies or model.ages.of(model.top / one).policy for one in way):
            verdict = "a nearer policy"
        yield place, "open" if verdict in EXPIRING and (model.top / place).lstat().st_ino in held else verdict


def _by_age(model: Model, file: Place, rule: Conditions) -> str:
    """A file's true age decides. A wrong clock can only delay it: while a younger file could have the same time."""
    ages, eras = model.ages, eras_of(model, file)
    errors = [era.wrong_ns for era in ages.eras]
    if eras[0] >= rule.before:
        return "young, but old by the clock" if errors[-1] > errors[eras[0]] else "young"
    if max(eras) >= rule.before:
        return "moved with a directory"
    if rule.unused and ages.of(model.top / file).is_read:
        return "read"
    if max(errors[era] for era in eras) > min(errors[rule.before :]):
        return "delayed by a jump"
    return UNUSED if rule.unused else OLD


def _is_superseded(model: Model, place: Place, keep: int) -> bool:
    """The verbs set mtimes that are before any creation, so the order by creation is that by mtime."""

    def by_mtime(one: Path) -> tuple[int, int]:
        return one.lstat().st_mtime_ns, arrival(one)

    path = model.top / place
    siblings = [one for one in path.parent.iterdir() if one.match(CHECKPOINTS)]
    rivals = [one for one in siblings if one.lstat().st_uid == path.lstat().st_uid and _has_data(one)]
    return not path.is_symlink() and all(sum(rank(one) > rank(path) for one in rivals) >= keep for rank in (by_mtime, arrival))


def _has_data(path: Path) -> bool:
    return any(map(_has_data, path.iterdir())) if is_real_directory(path) else is_regular(path) and path.stat().st_size > 0


def remove(model: Model, place: Place) -> None:
    """Let an entry of the model expire. Its directory keeps its mtime, and its other names their ctime."""
    path = model.top / place
    above = path.parent.stat()
    if is_real_directory(path):
        path.rmdir()
    else:
        notes, ctime_ns, fd = model.ages.note(path), model.ages.ctime_ns(path), os.open(path, os.O_PATH | os.O_NOFOLLOW)
        path.unlink()
        notes.former_ctimes = {os.fstat(fd).st_ctime_ns: ctime_ns}
        os.close(fd)
    os.utime(path.parent, ns=(above.st_atime_ns, above.st_mtime_ns))
