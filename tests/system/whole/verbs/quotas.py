"""Quotas on the directories and the users of the other verbs, and the comparison of their use with du.py.

The limits are so high that they refuse nothing. `commands.exceed_quota` runs into one.
"""

from __future__ import annotations

import contextlib
import json
import operator
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from jepsen.pods import COLLEAGUE, TEAM
from tests.kit.waiting import wait_for
from tests.system.whole import du
from tests.system.whole.model import AREAS, VOLUMES, OpenFile, Place, is_directory, is_file, volume_of
from tests.system.whole.plan import Kind, verb
from tests.system.whole.step import ROOT, USER, Skip, Step
from tests.system.whole.verbs import commands, files
from tests.system.whole.world import MOUNTS, TRASH_DAYS

_Row = dict[str, Any]

#: The title of the summary's line.
COMPARED: Final = "quotas equal to du"
WITH_LINKS, WITH_NAMELESS = "with hard links", "with open files without a name"

_QUOTAS_MAX: Final = 6
_USERS: Final = (("--user", USER), ("--user", COLLEAGUE), ("--default-user",))
_GROUPS: Final = (("--group", USER), ("--group", TEAM), ("--default-group",))
#: The files of a killed mount stay open until its session has expired, and a failover starts that time again.
SETTLED_S: Final = 90.0


# -- quotas --------------------------------------------------------------------------------------------------------------------


def _with_quotas(step: Step) -> list[Place]:
    directories = (*AREAS, *step.model.below(AREAS, is_directory))
    return [directory for directory in directories if step.model.ages.of(step.model.top / directory).has_quota]


def _limit(step: Step) -> str:
    """Return a limit that is lower than the earlier ones, so that `df` gets to show each quota."""
    return f"{10**6 - 10 * step.number - step.rng.randrange(10)}GiB"


def _set(step: Step, directory: Place) -> None:
    if len(others := _with_quotas(step)) >= _QUOTAS_MAX:
        step.command("quota", "unset", step.target(other := step.pick(others)))
        step.model.ages.note(step.model.top / other).has_quota = False
    step.command("quota", "set", step.target(directory), "--bytes", _limit(step))
    step.model.ages.note(step.model.top / directory).has_quota = True


@verb(Kind.COMMAND, weight=6)
def set_quota(step: Step) -> None:
    """Set a quota on a tree that exists, and unset another one if there are many."""
    _set(step, step.pick([step.pick(AREAS), step.directory(), step.directory()]))


@verb(Kind.COMMAND, weight=1)
def set_owner_quota(step: Step) -> None:
    """Set a quota for a user and for a group, and sometimes unset another."""
    url = step.world.url(step.pick(list(VOLUMES.values())))
    if step.pick([True, False, False]):
        step.command("quota", "unset", url, *step.pick([*_USERS, *_GROUPS]))
    for owner in (step.pick(_USERS), step.pick(_GROUPS)):
        step.command("quota", "set", url, *owner, "--bytes", "2000000GiB")


# -- what is hard to count -----------------------------------------------------------------------------------------------------


@verb(Kind.FILES, weight=4)
def remove_open_file(step: Step) -> None:
    """Take all names from an open file, by removing them or by renaming another file over them."""
    for place in step.model.names_of(files.some_open_file(step)):
        if step.pick([True, False]):
            step.call(files.replace, new := place.parent / f"over{step.number}", step.data(), user=ROOT)
            files.move(step, new, place, ROOT)
        else:
            step.call(os.unlink, place, user=ROOT)


@verb(Kind.COMMAND, weight=1)
def remove_open_file_without_trash(step: Step) -> None:
    files.keep_open(step)
    url = step.world.url(VOLUMES[volume_of((file := step.model.open_files[-1]).place)])
    step.command("volume", "set", url, "--trash-days", 0)
    for place in step.model.names_of(file):
        step.call(os.unlink, place, user=ROOT)
    step.world.sync([step.mount])
    step.command("volume", "set", url, "--trash-days", TRASH_DAYS)


@verb(Kind.FILES, weight=3)
def open_unnamed(step: Step) -> None:
    """Write to a file from O_TMPFILE, and keep it open."""
    directory, data, owner = step.parent(), step.data(), step.pick([ROOT, USER])
    file = files.hold(step, directory, os.O_TMPFILE | os.O_RDWR)
    file.is_linkable = file.is_dirty = True
    step.model.note_directories(file, [directory])
    for fd in (file.real, file.modelled):
        assert os.write(fd, data) == len(data)
        os.fchown(fd, owner, -1)


@verb(Kind.FILES, weight=2)
def link_unnamed(step: Step) -> None:
    if not any(file.is_linkable for file in step.model.open_on(step.mount)):
        open_unnamed(step)
    file = step.pick([file for file in step.model.open_on(step.mount) if file.is_linkable])

    def linkat(path: Path) -> None:
        fd = file.modelled if path.is_relative_to(step.model.top) else file.real
        os.link(f"/proc/self/fd/{fd}", path, src_dir_fd=fd)  # only with a descriptor does Python follow the link

    file.is_linkable = not step.call(linkat, step.new_name(file.place), user=ROOT)


@verb(Kind.FILES, weight=3)
def link_tree(step: Step) -> None:
    """Link the files of a directory into a new one, as conda and `cp -al` do."""
    source = step.file().parent
    linked = step.model.below([source], is_file)[:4]
    if step.call(os.mkdir, target := step.new_name(source), user=ROOT):
        for number, file in enumerate(linked):
            step.call(os.link, file, target / str(number), user=ROOT)


@verb(Kind.FILES, weight=4)
def move_directory(step: Step) -> None:
    files.move(step, old := step.directory(), step.new_name(old), ROOT)


_CHANGES: Final = (
    *(set_quota, link_tree, move_directory, files.link) * 2,
    *(remove_open_file, open_unnamed, link_unnamed, files.write_open_file, commands.remove_tree, files.remove_recursively),
    *(files.append, files.truncate, files.allocate_or_punch, files.chown, files.rename, files.unlink),
)


@verb(Kind.ALONE, weight=4)
def strain_quotas(step: Step) -> None:
    """Make only changes that are hard to count, and compare after each few."""
    for _ in range(2):
        for change in step.rng.sample(_CHANGES, 6):
            with contextlib.suppress(Skip):
                change(step)
        compare_quotas(step)


# -- comparisons ---------------------------------------------------------------------------------------------------------------


@verb(Kind.ALONE, weight=6)
def compare_quotas(step: Step) -> None:
    """Compare what `keelfs quota` and `df` report.

    Files with a name must count at once. The rest may take a while: the servers learn in the background which removed files are
    open, and `df` has a cache.
    """
    step.log("with du")
    step.world.sync(MOUNTS)
    lines: list[str] = []

    def agree() -> bool:
        lines.clear()
        for volume in VOLUMES:
            url, in_use = step.world.url(VOLUMES[volume]), step.model.open_files
            rows = json.loads(step.command("quota", "list", url, "--all", "--json", is_logged=False))
            nameless = [file for file in in_use if volume_of(file.place) == volume and not step.model.names_of(file)]
            lines.extend([*_of_owners(step, volume, rows, nameless), *_of_directories(step, volume, rows, nameless)])
        return not lines

    try:
        wait_for(agree, "the quotas to agree with du", SETTLED_S, every_s=0.2)
    except AssertionError as error:
        raise AssertionError("\n  ".join([str(error), *lines])) from error


def _mismatch(what: str, row: _Row, bounds: du.Bounds) -> Iterator[str]:
    use = du.Use(row["bytes_used"], row["inodes_used"])
    text = f"{what} has {use}, but {bounds}"
    assert all(map(operator.ge, use, bounds.named, strict=True)), text
    if not bounds.admit(use):
        yield text


def _of_owners(step: Step, volume: str, rows: list[_Row], nameless: list[OpenFile]) -> Iterator[str]:
    """Yield the mismatches of users and groups that have a quota. Root is left out, because it also owns the trash."""
    owners = du.of_owners(step.world.submounts[step.mount].bare / VOLUMES[volume])
    for row in rows:
        if row["kind"] != "directory" and row["number"] != ROOT:
            key, named = {"user": "st_uid", "group": "st_gid"}[row["kind"]], owners.pop((row["kind"], row["number"]), du.Use())
            use = named.plus(info for file in nameless if getattr(info := os.fstat(file.real), key) == row["number"])
            if row["limits"]:
                step.model.tally[COMPARED][f"of {row['kind']}s"] += 1
                yield from _mismatch(f"the {row['kind']} {row['number']} of {volume}", row, du.Bounds(named, use, use))
    assert {number for _, number in owners} <= {ROOT}, f"the quotas of {volume} lack {owners}"


def _of_directories(step: Step, volume: str, rows: list[_Row], nameless: list[OpenFile]) -> Iterator[str]:
    """Yield the mismatches of directories. The size in `df` tells which quota it shows."""
    mount = step.world.submounts[step.mount].bare
    quotas = {VOLUMES[volume] / row["path"].lstrip("/"): row for row in rows if row["kind"] == "directory" and row["path"]}
    quotas = {directory: row for directory, row in quotas.items() if ".trash" not in directory.parts}
    lost = [str(place) for place in _with_quotas(step) if volume_of(place) == volume and place not in quotas]
    assert not lost, f"these have lost their quotas: {lost}"
    bounds = {directory: _bounds(step, mount, directory, nameless) for directory in quotas}
    for directory, row in quotas.items():
        yield from _mismatch(f"the quota of {directory}", row, bounds[directory])
        df = os.statvfs(mount / directory)
        size, used = df.f_blocks * df.f_frsize, (df.f_blocks - df.f_bfree) * df.f_frsize
        above = [place for place in quotas if directory.is_relative_to(place)]
        shown = [bounds[place] for place in above if quotas[place]["limits"]["bytes"] == size]
        if not any(bound.least.bytes <= used <= bound.most.bytes for bound in shown):
            yield f"df of {directory} has {used} of {size} bytes, but {[*map(str, shown)] or 'no quota has that size'}"


def _bounds(step: Step, mount: Path, directory: Place, nameless: list[OpenFile]) -> du.Bounds:
    """Return a directory's bounds. They differ only if a file has lost several names at once, so that none was the last."""
    model, named = step.model, du.of_directory(mount / directory)
    ino = (model.top / directory).stat().st_ino
    inside = [(os.fstat(file.real), [ino in _lineage(fd) for fd in file.directories]) for file in nameless]
    least, most = (named.plus(info for info, answers in inside if rule(answers)) for rule in (all, any))
    inodes = [entry.st_ino for file in model.below([directory], is_file) if (entry := (model.top / file).stat()).st_blocks]
    kinds = {"of directories": True, WITH_LINKS: len(set(inodes)) < len(inodes), WITH_NAMELESS: least.bytes > named.bytes}
    model.tally[COMPARED].update(kind for kind, applies in kinds.items() if applies)
    return du.Bounds(named, least, most)


def _lineage(directory: int) -> set[int]:
    """Return the inode numbers of an open directory and of those above it. Linux knows them even after it was removed."""
    numbers, path = set(), "."
    while (ino := os.stat(path, dir_fd=directory).st_ino) not in numbers:
        numbers.add(ino)
        path += "/.."
    return numbers
