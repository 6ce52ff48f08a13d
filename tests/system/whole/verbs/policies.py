"""Policies, the clocks that they depend on, and the reports that select files in the same way.

The leader may start a pass at any time, so a policy that removes anything exists only within one step. Idle policies, which
remove nothing, stay in place.
"""

from __future__ import annotations

import contextlib
import json
import os
import stat
from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Final

from keelfs.core.tree.trash import GATES
from tests.kit.waiting import wait_for
from tests.system.whole import expiry
from tests.system.whole.ages import DAY_NS, SKIP_NS
from tests.system.whole.expiry import CHECKPOINTS, EXPIRING, Conditions, Policy, is_real_directory, is_regular
from tests.system.whole.model import AREAS, VOLUMES, Model, Place, is_directory, volume_of
from tests.system.whole.plan import Kind, verb
from tests.system.whole.step import ROOT, SIZES, USER, Skip, Step
from tests.system.whole.tree import require_equal
from tests.system.whole.verbs import faults, files, upkeep
from tests.system.whole.world import MOUNTS, RECOVERY_S

_IDLE: Final = ("exempt", "exempt", "remove unused=3650d")
_IDLE_MAX: Final = 4
#: Each jump is larger than the last by this, which is more than all skips of a run.
_JUMP_NS: Final = 30 * DAY_NS


# -- what policies work on -----------------------------------------------------------------------------------------------------


def checkpoint_name(step: Step, directory: Place) -> Place:
    """Return a new checkpoint path in `directory`. The letter in its name selects one of two series."""
    return directory / f"ckpt-{step.pick('xxxxxy')}-{next(step.model.arrivals)}"


def _checkpoints(model: Model, directory: Place) -> list[Place]:
    """List the checkpoints, the deepest first, because renaming a checkpoint changes its directory's mtime."""
    checkpoints = (place for place in expiry.entries(model, directory) if place.match(CHECKPOINTS))
    return sorted(checkpoints, key=lambda place: (-len(place.parts), expiry.arrival(place)))


def move_in(step: Step, old: Place, new: Place, user: int | None = None) -> None:
    """Rename an entry so that it is its directory's latest arrival.

    A plain rename within a directory would keep the old order.
    """
    files.move(step, old, new, user)
    if old.parent == new.parent and os.path.lexists(step.model.top / new):
        _move_out_and_back(step, new)


def _move_out_and_back(step: Step, place: Place) -> None:
    files.move(step, place, aside := VOLUMES[volume_of(place)] / "aside", ROOT)
    files.move(step, aside, place, ROOT)


@verb(Kind.FILES, weight=6)
def save_checkpoints(step: Step) -> None:
    """Create checkpoints as files and directories, some of them empty, or by renaming or linking older entries."""
    directory, owner = step.parent(), step.pick([ROOT, USER])
    for _ in range(step.pick([3, 6])):
        place, kind = checkpoint_name(step, directory), step.pick(["file", "tree"] * 3 + ["empty", "rename", "link"])
        if kind == "rename":
            move_in(step, step.entry(directory), place)
        elif kind == "link":
            step.call(os.link, step.file(directory), place, user=ROOT)
        elif kind == "empty":
            step.call(step.pick([os.mkdir, os.mknod]), place, user=owner)
        elif kind == "file" or step.call(os.mkdir, place, user=owner):
            for file in [place] if kind == "file" else [checkpoint_name(step, place) for _ in range(2)]:
                step.call(files.replace, file, step.data(step.pick(SIZES[:3])), user=owner)


def _with_idle_policies(model: Model, directory: Place) -> dict[Place, str]:
    return {place: text for place in expiry.entries(model, directory) if (text := model.ages.of(model.top / place).policy)}


def _remove_policy(step: Step, directory: Place) -> None:
    step.command("policy", "remove", step.target(directory), "--yes", done="no policy")
    step.model.ages.note(step.model.top / directory).policy = ""


@verb(Kind.COMMAND, weight=4)
def set_idle_policy(step: Step) -> None:
    """Set a policy that removes nothing, but shields its directory from outer policies, wherever the directory moves."""
    directory, text = step.directory(), step.pick(_IDLE)
    if len(others := _with_idle_policies(step.model, VOLUMES[volume_of(directory)])) >= _IDLE_MAX:
        _remove_policy(step, step.pick(list(others)))
    step.command("policy", "set", step.target(directory), text, "--yes")
    step.model.ages.note(step.model.top / directory).policy = text


def remove_idle_policies(step: Step, area: Place) -> None:
    for directory in _with_idle_policies(step.model, area):
        _remove_policy(step, directory)


def renew(step: Step, area: Place) -> None:
    """Give all files of an area a new ctime, and its checkpoints a new order of arrival."""

    def change_ctimes(top: Path) -> None:
        for place in step.model.below([area]):
            os.lchown(top / place.relative_to(area), (step.model.top / place).lstat().st_uid, -1)

    step.call(change_ctimes, area, user=ROOT)
    for place in _checkpoints(step.model, area):
        move_in(step, place, checkpoint_name(step, place.parent), ROOT)


# -- clocks --------------------------------------------------------------------------------------------------------------------


def _set_clocks(step: Step, skip_ns: int = 0, wrong_ns: int = 0) -> None:
    """Begin an era. A change from each mount in each volume makes all of them see the new time."""
    world = step.world
    world.sync(MOUNTS)
    era = step.model.ages.begin_era(skip_ns, wrong_ns)
    world.clocks.set(era.skipped_ns, era.wrong_ns)
    for mount in MOUNTS:
        for top in VOLUMES.values():
            os.utime(world.home / mount / top)
        world.sync([mount])


@verb(Kind.ALONE, weight=5)
def skip_time(step: Step) -> None:
    """Advance the servers' clocks.

    Near the end of a day, skip into the next day, so that the day does not change between a step's reads and its checks.
    """
    step.log(f"begins era {len(step.model.ages.eras)}")
    is_late = -step.model.ages.now_ns() % DAY_NS < 3 * SKIP_NS
    _set_clocks(step, SKIP_NS * (4 if is_late else 1))


@verb(Kind.ALONE, weight=2)
def expire_around_clock_jump(step: Step) -> None:
    """Make the time of day wrong by months while programs work. Run policies before and after correcting it."""
    model, ages = step.model, step.model.ages
    wrong_ns = step.pick([1, 1, -1]) * _JUMP_NS * (1 + sum(bool(era.wrong_ns) for era in ages.eras))
    skip_time(step)
    _work(step)
    step.log(f"the clocks jump by {wrong_ns // DAY_NS} days")
    _set_clocks(step, wrong_ns=wrong_ns)
    ages.record_event("a clock jump", *VOLUMES)
    model.has_future_log |= wrong_ns > 0
    _work(step)
    step.pick([expire, expire, expire_after_failover])(step)
    step.log("the clocks are corrected")
    _set_clocks(step)
    expire(step)
    # The model does not know whether a restore keeps the time of a directory's move, so none may stay in the future.
    for place in reversed(model.below(AREAS, is_directory)):
        if ages.of(model.top / place).moved == len(ages.eras) - 2:
            _move_out_and_back(step, place)


def _work(step: Step) -> None:
    """Run ten random file operations."""
    for act in step.rng.choices([files.create, files.append, files.rename, files.link, files.chmod], k=10):
        with contextlib.suppress(Skip):
            act(step)


# -- passes --------------------------------------------------------------------------------------------------------------------


def _conditions(step: Step) -> Conditions:
    filters = {
        "names": step.pick([("[a-d]",), ("many*", "?"), ("*e*",)]),
        "larger": step.pick([0, *SIZES[:2]]),
        "smaller": step.pick(SIZES[1:4]),
        "user": step.pick([ROOT, USER]),
        "group": step.pick([ROOT, USER]),
    }
    chosen = step.rng.sample(list(filters.items()), step.pick([0, 0, 1, 1, 2]))
    return Conditions(step.pick(step.model.ages.after_skips()[-3:]), **dict(chosen))


def _policies(step: Step) -> list[Policy]:
    """Pick one policy, or two nested policies.

    The inner policy is never inside a checkpoint, where the order of their passes would matter.
    """
    model, outer = step.model, step.pick([*AREAS, *VOLUMES.values()])
    inner = [
        place for place in expiry.entries(model, outer) if is_real_directory(model.top / place) and "ckpt-" not in str(place)
    ]
    policies = []
    for directory in [outer, *step.rng.sample(inner, min(len(inner), step.pick([0, 1])))]:
        keep = step.pick([0, 1, 1, 2])
        policies.append(Policy(directory, None if keep and step.rng.random() < 0.25 else _conditions(step), keep))
    return policies


def _save_again(step: Step, checkpoint: Place) -> None:
    """Write all files of a checkpoint in place, and update all its times.

    Hard-linked files are unlinked instead, because a write to them would count for several checkpoints.
    """

    def rewrite(path: Path) -> None:
        if is_regular(path) and path.stat().st_size:
            with path.open("r+b", buffering=0) as file:
                file.write(b"!")
                os.fsync(file.fileno())
        os.utime(path, follow_symlinks=False)

    for place in expiry.unit_of(step.model, checkpoint):
        is_linked = not is_real_directory(path := step.model.top / place) and path.lstat().st_nlink > 1
        step.call(os.unlink if is_linked else rewrite, place, user=ROOT)


@verb(Kind.COMMAND, weight=6)
def expire(step: Step) -> None:
    enforce(step, _policies(step))


@verb(Kind.ALONE, weight=1)
def expire_after_failover(step: Step) -> None:
    """Run policies after a failover. The new leader must know the policies, the clock's history, and the open files."""
    enforce(step, _policies(step), fails_over=True)


@verb(Kind.ALONE, weight=1.5)
def expire_unread(step: Step) -> None:
    """Check that a rule with `unused=` removes only the files that were not read.

    It uses new files, because the comparisons read all others. The reads use a temporary mount, which reports them as soon as
    it is unmounted.
    """
    world, directory = step.world, step.new_name()
    accesses = ["unread", "read", *step.rng.choices(["unread", "stat", "read", "snapshot", "link"], k=6)]
    places = {directory / f"{access}{number}": access for number, access in enumerate(accesses)}
    skip_time(step)
    step.call(os.mkdir, directory, user=ROOT)
    for place, access in places.items():
        step.call(files.replace, place, step.data(), user=ROOT)
        if access == "link":
            step.call(os.link, place, place.with_suffix(".other"), user=ROOT)
    step.command("snapshot", "create", step.target(directory), "read")
    skip_time(step)
    with world.fresh_mount() as top:
        for place, access in places.items():
            if access == "stat":
                (top / place).stat()
            elif access != "unread":
                (top / directory / (".snapshots/read" if access == "snapshot" else "") / place.name).read_bytes()
                step.model.ages.note(step.model.top / place).is_read = True
    step.command("snapshot", "delete", step.target(directory), "read")
    if step.pick([True, False, False]):
        upkeep.move_volume(step)
    unused = Conditions(step.model.ages.after_skips()[-1], unused=True)
    _compare_find(step, directory, unused)
    enforce(step, [Policy(directory, unused)], fails_over=step.pick([True, False, False]))


def _gates(entry: Path) -> dict[str, bytes]:
    """Return the attribute that the trash may add to an entry that is not root's. access.py checks what it admits."""
    names = os.listxattr(entry, follow_symlinks=False) if entry.lstat().st_uid else []
    return {name: os.getxattr(entry, name, follow_symlinks=False) for name in names if name == GATES.decode()}


def enforce(step: Step, policies: list[Policy], *, fails_over: bool = False) -> None:
    """Set policies, run them, and remove them. Require that exactly the model's entries have gone to the trash."""
    model, outer = step.model, policies[0].directory
    checkpoints = set(_checkpoints(model, outer) if any(policy.keep for policy in policies) else ())
    for place in sorted((place for place in checkpoints if checkpoints.isdisjoint(place.parents)), key=expiry.saving_order):
        _save_again(step, place)
    verdicts, volume = expiry.verdicts(model, policies), volume_of(outer)
    due = {place: (step.top / place).lstat().st_ino for place, verdict in verdicts.items() if verdict in EXPIRING}
    step.world.sync([step.mount])
    for policy in reversed(policies):
        step.log(f"in era {len(model.ages.eras) - 1}: {policy}")
        step.command("policy", "set", step.target(policy.directory), *policy.words(model.ages), "--yes", is_logged=False)
    if fails_over:
        faults.kill_leader_of(step, model.groups[volume])
    step.log(f"must expire: {' '.join(map(str, due))}")
    _run_passes(step, outer, list(due))
    for policy in policies:
        _remove_policy(step, policy.directory)
    lost = {
        str(place): verdict for place, verdict in verdicts.items() if place not in due and not os.path.lexists(step.top / place)
    }
    assert not lost, f"these have expired, but had a reason to stay: {lost}"
    _count(step, verdicts)
    trash = {int(path.name.split("-")[1]): path for path in (step.top / VOLUMES[volume] / ".trash").glob("*/*/*")}
    for place, ino in reversed(due.items()):  # a checkpoint's part has its own trash entry only if its owner has a quota
        if place.parent in due and due[place.parent] in trash:
            trash.setdefault(ino, trash[due[place.parent]] / place.name)
    for place, ino in due.items():
        if (entry := model.tree(place)["."]).links == 1:
            assert ino in trash, f"{place} has expired, but is not in the trash"
            if stat.S_ISDIR(entry.mode):
                assert trash[ino].lstat().st_ino == ino
            else:
                links = int(trash[ino].name == place.name)
                require_equal(trash[ino], {".": replace(entry, links=links, xattrs=entry.xattrs | _gates(trash[ino]))})
        expiry.remove(model, place)
    for top in VOLUMES.values():
        step.compare(top)
    for name, (directory, tree) in model.snapshots.items():
        if any(directory in place.parents for place in due):
            require_equal(step.top / directory / ".snapshots" / name, tree)


def _run_passes(step: Step, directory: Place, due: list[Place]) -> None:
    """Run passes until all `due` entries have expired.

    One pass must suffice, unless it reports skipped entries, which happens when the leader learns late that a file was closed.
    """

    remaining, passes = list(map(str, due)), []

    def have_expired() -> bool:
        nonlocal remaining, passes
        passes = json.loads(step.command("policy", "run", step.world.url(directory), "--json", is_logged=False))
        remaining = [str(place) for place in due if os.path.lexists(step.top / place)]
        assert not remaining or any(policy["last_pass"]["skipped"] for policy in passes), "the pass has skipped nothing"
        return not remaining

    try:
        wait_for(have_expired, "a pass that skips none of the due entries", RECOVERY_S, every_s=0.5)
    except AssertionError as error:
        raise AssertionError(f"{error}; these have not expired: {remaining}; {passes}") from error


def _count(step: Step, verdicts: dict[Place, str]) -> None:
    """Add the files to the run's summary."""
    model, ages, tally = step.model, step.model.ages, step.model.tally
    in_snapshots = {snapshot.directory / name for snapshot in model.snapshots.values() for name in snapshot.tree}
    for place, verdict in verdicts.items():
        if is_real_directory(path := model.top / place):
            continue
        tally["expired by" if verdict in EXPIRING else "stayed"][verdict] += 1
        if verdict in EXPIRING:
            events = {event for ancestor in (place, *place.parents) for event in ages.of(model.top / ancestor).events}
            events |= {
                name
                for (volume, name), time_ns in ages.events.items()
                if volume == volume_of(place) and time_ns > ages.ctime_ns(path)
            }
            states = {
                "hard links": path.lstat().st_nlink > 1,
                "a snapshot": place in in_snapshots,
                "a wrong clock": ages.eras[-1].wrong_ns,
                "a fault meanwhile": step.is_disturbed,
            }
            tally["expired after"].update(events)
            tally["expired with"].update(name for name, holds in states.items() if holds)


# -- reports -------------------------------------------------------------------------------------------------------------------


def _files(model: Model, directory: Place) -> list[Place]:
    return [place for place in expiry.entries(model, directory) if not is_real_directory(model.top / place)]


def _compare_find(step: Step, directory: Place, conditions: Conditions) -> None:
    """Compare the output of `keelfs find` with the model.

    Unlike a policy, `keelfs find` trusts the timestamps of files. The model cannot judge files that changed while the clock was
    behind, because it does not know whether a clone or a restore has moved a directory above them.
    """
    model, ages = step.model, step.model.ages
    step.log(f"find in {directory}: {conditions}")
    options = [f"--{word}" for word in conditions.words(ages)]
    lines = step.command("find", step.top / directory, *options, "--json", is_logged=False).splitlines()
    actual = Counter((row["path"], row["size"]) for row in map(json.loads, lines))
    expected = Counter(
        (str(step.top / file), (model.top / file).lstat().st_size)
        for file in _files(model, directory)
        if conditions.matches(model.top / file)
        and all((ages.eras[era].wrong_ns, era) < (0, conditions.before) for era in expiry.eras_of(model, file))
        and not (conditions.unused and ages.of(model.top / file).is_read)
    )
    for file in _files(model, directory):
        if ages.eras[expiry.eras_of(model, file)[0]].wrong_ns < 0:
            key = str(step.top / file), (model.top / file).lstat().st_size
            expected[key] = min(expected[key], actual[key])
    assert actual == expected, f"find lists {list(actual - expected)} too, and lacks {list(expected - actual)}"
    model.tally["compared in"]["find"] += expected.total()


def _compare_usage(step: Step, area: Place) -> None:
    """Compare `keelfs usage` with the files of the model, and with the blocks that `stat` shows for them on the mount."""
    model, (by, key) = step.model, step.pick([("user", "st_uid"), ("group", "st_gid")])
    inodes = {(model.top / place).lstat().st_ino: place for place in (area, *model.below([area]))}
    counts, sizes = Counter[int](), Counter[int]()
    for place in inodes.values():
        info = (model.top / place).lstat()
        counts[getattr(info, key)] += not stat.S_ISDIR(info.st_mode)
        sizes[getattr(info, key)] += 512 * (step.top / place).lstat().st_blocks
    rows = json.loads(step.command("usage", step.target(area), "--by", by, "--json"))["rows"]
    assert Counter({row["id"]: row["files"] for row in rows}) == counts, f"usage has {rows}, and the model {counts} files"
    assert Counter({row["id"]: row["bytes"] for row in rows}) == sizes, f"usage has {rows}, and stat {sizes} bytes"
    model.tally["compared in"]["usage"] += counts.total()


@verb(Kind.COMMAND, weight=4)
def compare_reports(step: Step) -> None:
    """Compare `keelfs find`, `keelfs usage` and `keelfs policy list` with the model, after syncing the mounts."""
    step.world.sync([] if step.is_disturbed else MOUNTS)  # a round with a fault begins with a sync
    area = step.pick(AREAS)
    _compare_find(step, area, _conditions(step))
    _compare_usage(step, area)
    rows = json.loads(step.command("policy", "list", step.target(area), "--json"))
    actual = {VOLUMES[volume_of(area)] / row["path"].lstrip("/"): row["policy"] for row in rows}
    assert actual == (expected := _with_idle_policies(step.model, area)), f"the policies are {actual}, not {expected}"


#: The verbs that take too long for `make test`.
SLOW: Final = (set_idle_policy, compare_reports, expire_around_clock_jump, expire_after_failover, expire_unread)
