"""Computes which entries of the model a policy removes, from docs/concepts/policies.md and without the product's code."""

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

#: The pattern for rules with keep=N. Each name ends in a number that increases in order of arrival.
CHECKPOINTS: Final = "ckpt-*"
#: The verdicts for entries that expire. Any other verdict is a reason to keep the entry.
OLD, UNUSED, SUPERSEDED = EXPIRING = ("unmodified", "unused", "keep")


@dataclass(frozen=True, slots=True)
class Conditions:
    """The conditions of an age rule or of `keelfs find`.

    A file must be older than the era `before`. If `unused` is set, reads count as well as changes.
    """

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

    def matches(self, path: Path) -> bool:
        """Return whether a file meets all conditions other than the age."""
        info = path.lstat()
        return (
            any(map(path.match, self.names or ["*"]))
            and (self.larger is None or info.st_size > self.larger)
            and (self.smaller is None or info.st_size < self.smaller)
            and self.user in (None, info.st_uid)
            and self.group in (None, info.st_gid)
        )


@dataclass(frozen=True, slots=True)
class Policy:
    """An age rule, a rule that keeps the newest `keep` CHECKPOINTS, or both."""

    directory: Place
    aged: Conditions | None = None
    keep: int = 0

    def words(self, ages: Ages) -> list[str]:
        by_age = ["remove", *self.aged.words(ages)] if self.aged else []
        return by_age + ["remove", f"name={CHECKPOINTS}", f"keep={self.keep}", "unmodified=0s"] * bool(self.keep)


def is_real_directory(path: Path) -> bool:
    return stat.S_ISDIR(path.lstat().st_mode)


def is_regular(path: Path) -> bool:
    return stat.S_ISREG(path.lstat().st_mode)


def entries(model: Model, directory: Place) -> list[Place]:
    """List all entries below a directory that are in the same volume. A directory comes after its entries."""
    return [place for place in reversed(model.below([directory])) if JUNCTION not in place.relative_to(directory).parts]


def arrival(checkpoint: Path | Place) -> int:
    return int(checkpoint.name.rpartition("-")[2])


def saving_order(checkpoint: Path | Place) -> tuple[int, int]:
    """Return the sort key by which the verbs rewrite checkpoints before a pass. Some come late, as if a job had rewound."""
    return arrival(checkpoint) + 3 * (arrival(checkpoint) % 5 == 4), arrival(checkpoint)


def eras_of(model: Model, file: Place) -> list[int]:
    """Return the era of a file's last change, followed by the eras in which its ancestors moved."""
    ages = model.ages
    moves = [ages.of(model.top / ancestor).moved for ancestor in file.parents]
    return [ages.era_at(ages.ctime_ns(model.top / file)), *(era for era in moves if era is not None)]


def verdicts(model: Model, policies: Sequence[Policy]) -> dict[Place, str]:
    """Return a verdict for each entry below `policies`, which are listed outermost first.

    In the result, a directory comes after its entries.
    """
    by_place: dict[Place, str] = {}
    for policy in policies:
        by_place |= _verdicts(model, policy, {other.directory for other in policies})
    return by_place


def _verdicts(model: Model, policy: Policy, with_policies: set[Place]) -> Iterator[tuple[Place, str]]:
    open_inodes = {os.fstat(file.modelled).st_ino for file in model.open_files}
    for place in entries(model, policy.directory):
        lineage = [ancestor for ancestor in (*reversed(place.parents), place) if policy.directory in ancestor.parents]
        checkpoint = next((ancestor for ancestor in lineage if policy.keep and ancestor.match(CHECKPOINTS)), None)
        if checkpoint and not _is_superseded(model, checkpoint, policy.keep):
            verdict = "among the newest"
        elif checkpoint:
            verdict = _obstacle_in(model, checkpoint, open_inodes) or SUPERSEDED
        elif policy.aged and not is_real_directory(model.top / place) and policy.aged.matches(model.top / place):
            verdict = _by_age(model, place, policy.aged)
        else:
            verdict = "not selected"
        if verdict in EXPIRING and any(
            ancestor in with_policies or model.ages.of(model.top / ancestor).policy for ancestor in lineage
        ):
            verdict = "a nearer policy"
        yield place, "open" if verdict in EXPIRING and (model.top / place).lstat().st_ino in open_inodes else verdict


def _by_age(model: Model, file: Place, rule: Conditions) -> str:
    """Return the verdict of an age rule on a file.

    The file's true age decides. A wrong clock can only delay the expiry, for as long as a younger file could have the same
    timestamp.
    """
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


def unit_of(model: Model, checkpoint: Place) -> list[Place]:
    return [*(entries(model, checkpoint) if is_real_directory(model.top / checkpoint) else ()), checkpoint]


def _obstacle_in(model: Model, checkpoint: Place, open_inodes: set[int]) -> str:
    """Return the reason why a superseded checkpoint is kept, or an empty string if there is none."""
    for path in (model.top / place for place in unit_of(model, checkpoint)):
        if (model.top / checkpoint).lstat().st_uid not in (0, path.lstat().st_uid, path.parent.lstat().st_uid):
            return "a neighbour's files"
        if model.ages.of(path).policy:
            return "a nearer policy"
        if path.lstat().st_ino in open_inodes:
            return "open"
    return ""


def _is_superseded(model: Model, place: Place, keep: int) -> bool:
    """Return whether at least `keep` newer checkpoints of the same series supersede the checkpoint at `place`.

    This assumes that the verbs have rewritten all checkpoints, so that all ways to order them agree, and that no symlink points
    to a checkpoint.
    """

    def data_files(checkpoint: Path) -> list[Path]:
        paths = (model.top / part for part in unit_of(model, place.parent / checkpoint.name))
        return [part for part in paths if is_regular(part) and part.stat().st_size]

    def parts(checkpoint: Path) -> int:
        return len({file.stat().st_ino for file in data_files(checkpoint) if len(file.relative_to(checkpoint).parts) <= 2})

    path = model.top / place
    siblings = path.parent.glob(path.name.rpartition("-")[0] + "-*")
    series = [other for other in siblings if other.lstat().st_uid == path.lstat().st_uid and data_files(other)]
    newer = [other for other in series if saving_order(other) > saving_order(path) and parts(other) >= parts(path)]
    return (is_regular(path) or is_real_directory(path)) and len(newer) >= keep and path != max(series, key=arrival)


def remove(model: Model, place: Place) -> None:
    """Remove an expired entry from the model. Its directory keeps its mtime, and its other hard links keep their ctime."""
    path = model.top / place
    parent_stat = path.parent.stat()
    if is_real_directory(path):
        path.rmdir()
    else:
        notes, ctime_ns, fd = model.ages.note(path), model.ages.ctime_ns(path), os.open(path, os.O_PATH | os.O_NOFOLLOW)
        path.unlink()
        notes.former_ctimes = {os.fstat(fd).st_ctime_ns: ctime_ns}
        os.close(fd)
    os.utime(path.parent, ns=(parent_stat.st_atime_ns, parent_stat.st_mtime_ns))
