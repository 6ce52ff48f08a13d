"""Users share and hide secrets, and then look for those of the others by every path. twin.py says what they may find.

An owner always keeps the rights to their own file, because they could give them back to themselves at any time.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import shutil
import stat
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from tests.kit import acl_text
from tests.kit.outcomes import errno_of
from tests.kit.real.user_commands import keelfs_as
from tests.kit.real.users import USERS, User
from tests.system.whole.identities import being
from tests.system.whole.model import AREAS
from tests.system.whole.plan import Kind, verb
from tests.system.whole.step import Skip, Step
from tests.system.whole.tree import GUARDED, Tree, build, differences, scan
from tests.system.whole.twin import NAME, Kept, Removed, contents_of
from tests.system.whole.verbs import files
from tests.system.whole.world import FAR, MOUNTS

ROOT: Final = User(0, 0)
#: The titles of the summary's lines. The first shows that the searches reach each kind of place.
FOUND, WITHHELD = "secrets that users may know, found in", "secrets withheld in"
UNCHANGED, COMMANDS = "paths that nobody could change in", "commands among secrets"
TRASH, SNAPSHOTS, LIVE = "the trash", "snapshots", "live files"

_GROUPS: Final = sorted({group for user in USERS for group in (user.gid, *user.groups)})
_ENTRIES_MAX: Final = 24
_DEPTH_MAX: Final = 4
_SNAPSHOTS_MAX: Final = 2  # of one directory
_CHANGES_PER_STEP: Final = 10
_TARGETS_PER_RAID: Final = 2
#: What a search skips, because the other verbs put thousands of files there: their directories, and their part of the trash.
_UNRELATED: Final = re.compile(
    "|".join([*(area.parts[0] for area in AREAS), r"(flood|busy)\d+", r"\d+-\d+-(?!hush|\d+-\d+$).*"])
)


# -- choices -------------------------------------------------------------------------------------------------------------------


def _entry(step: Step) -> Path:
    return step.pick(step.world.twin.paths()[1:])


def _file(step: Step) -> Path:
    return step.pick([path for path in step.world.twin.paths() if path.is_file()])


def _directory(step: Step) -> Path:
    return step.pick([path for path in step.world.twin.paths()[1:] if path.is_dir()])


def _may(user: User, path: Path, rights: int = os.W_OK | os.X_OK) -> bool:
    with being(user):
        return os.access(path, rights)


def _new_path(step: Step, user: User = ROOT) -> Path:
    """Pick a new name in a directory that `user` can change."""
    twin = step.world.twin
    if len(paths := twin.paths()) >= _ENTRIES_MAX:
        raise Skip
    parents = [path for path in paths if path.is_dir() and len(path.relative_to(twin.top).parts) < _DEPTH_MAX]
    return step.pick([parent for parent in parents if _may(user, parent)]) / twin.new_name()


def _copy_path(step: Step, user: User) -> Path:
    """Pick a name for a copy, often in the top, where no directory protects it."""
    twin = step.world.twin
    if len(twin.paths()) >= 2 * _ENTRIES_MAX:
        raise Skip
    return (
        _new_path(step, user) if len(twin.paths()) < _ENTRIES_MAX and step.pick([True, False]) else twin.top / twin.new_name()
    )


def _actor(step: Step, path: Path, rights: int = os.W_OK | os.X_OK) -> User:
    """Pick root or a user, usually one who has these rights."""
    return step.pick([user for user in (*USERS, ROOT) if _may(user, path, rights)] * 4 + [*USERS])


def _owner_or_root(step: Step, path: Path) -> User:
    return step.pick([*(user for user in USERS if user.uid == path.stat().st_uid), ROOT])


# -- system calls --------------------------------------------------------------------------------------------------------------


def _call(step: Step, user: User, act: Callable[..., object], *arguments: object) -> bool:
    """Call a function in the twin and on the mount, and require the same errno. Returns whether it has succeeded."""
    twin = step.world.twin
    on_mount = [twin.on(step.top, argument) if isinstance(argument, Path) else argument for argument in arguments]
    step.log(f"{act.__name__}({', '.join(map(str, on_mount))}) as {user.uid}")
    with being(user):
        expected, actual = errno_of(act, *arguments), errno_of(act, *on_mount)
    assert actual == expected, f"the mount gives {errno.errorcode.get(actual)}, and the twin {errno.errorcode.get(expected)}"
    twin.learn(step.top)
    return not actual


def _mkdir(step: Step) -> None:
    path = _new_path(step)
    _call(step, _actor(step, path.parent), os.mkdir, path)


def _create(step: Step) -> None:
    path = _new_path(step)
    _call(step, _actor(step, path.parent), files.replace, path, step.world.twin.new_content())


def _append(step: Step, path: Path | None = None) -> None:
    path = path or _file(step)
    _call(step, _actor(step, path, os.W_OK), files.write, path, step.world.twin.new_content(), 0, os.O_APPEND)


def _save(step: Step, path: Path | None = None) -> None:
    """Replace a file as an editor does."""
    twin, path = step.world.twin, path or _file(step)
    user, temporary = _actor(step, path.parent), path.with_name(twin.new_name())
    if _call(step, user, files.replace, temporary, twin.new_content()):
        _call(step, user, os.rename, temporary, path)


def _rename(step: Step) -> None:
    old, new = _entry(step), _new_path(step)
    _call(step, _actor(step, old.parent), os.rename, old, new)


def _link(step: Step) -> None:
    old, new = _file(step), _new_path(step)
    _call(step, _actor(step, new.parent), os.link, old, new)


def _removed(step: Step, path: Path) -> Removed:
    return Removed(step.world.twin.on(step.top, path.parent).stat().st_ino, path.name, scan(path))


def _unlink(step: Step, path: Path | None = None) -> None:
    path = path or _file(step)
    removed = _removed(step, path)
    if _call(step, _actor(step, path.parent), os.unlink, path):
        step.world.twin.removed.append(removed)


def _remove_tree(step: Step) -> None:
    """Remove a tree name by name, in a fixed order, so that both sides stop at the same refusal."""
    top = _directory(step)
    user, removed = _actor(step, top.parent), _removed(step, top)
    if all(_call(step, user, os.rmdir if path.is_dir() else os.unlink, path) for path in sorted([top, *top.rglob("*")])[::-1]):
        step.world.twin.removed.append(removed)


def _chmod(step: Step) -> None:
    path = step.pick([_entry, _directory])(step)
    modes = (0o777, 0o1777, 0o2770, 0o755, 0o711, 0o707, 0o700) if path.is_dir() else (0o666, 0o644, 0o660, 0o606, 0o600)
    _call(step, _owner_or_root(step, path), os.chmod, path, step.pick(modes))


def _chown(step: Step) -> None:
    _call(step, ROOT, os.chown, _entry(step), step.pick([*USERS, *USERS, ROOT]).uid, step.pick(_GROUPS))


def setfacl(path: Path, kind: str, text: str) -> None:
    os.setxattr(path, kind, acl_text.to_bytes(text))


def _set_acl(step: Step) -> None:
    path = step.pick([_entry, _directory])(step)
    named_users = [f"u:{user.uid}" for user in USERS if step.pick([True, False])]
    entries = [*named_users, "g:", f"g:{step.pick(_GROUPS)}", "m:", "o:"]
    text = ",".join(["u::rwx", *(f"{entry}:{step.pick(['rwx', 'rwx', 'r-x', '--x', '---', '---'])}" for entry in entries)])
    kind = step.pick([acl_text.ACCESS, acl_text.ACCESS, acl_text.DEFAULT]) if path.is_dir() else acl_text.ACCESS
    _call(step, _owner_or_root(step, path), setfacl, path, kind, text)


def _expel(step: Step) -> None:
    """Shut a file's owner out of a directory above it, by name or by group. The others go on working with the file."""
    path = _file(step)
    directory = step.pick([parent for parent in path.parents if step.world.twin.top in parent.parents])
    user = step.pick([user for user in USERS if user.uid == path.stat().st_uid != directory.stat().st_uid])
    entries = [f"u:{user.uid}:---,g::rwx", *(f"g::---,g:{group}:---" for group in (user.gid, *user.groups))]
    _call(step, ROOT, setfacl, directory, acl_text.ACCESS, f"u::rwx,{step.pick(entries)},m::rwx,o::rwx")
    _append(step, path)
    step.pick([_save, _unlink, _append])(step, path)


_CHANGES: Final = {
    _expel: 4,
    _mkdir: 4,
    _create: 9,
    _append: 3,
    _save: 2,
    _rename: 3,
    _link: 1.5,
    _unlink: 3,
    _remove_tree: 0.7,
    _chmod: 3,
    _chown: 4,
    _set_acl: 4,
}


def _plant(step: Step) -> None:
    """Let each user create an open directory in that of the last one, and the next user a file in it."""
    twin, directory = step.world.twin, step.world.twin.top
    for owner, guest in zip(USERS, (*USERS[1:], USERS[0]), strict=True):
        _call(step, owner, os.mkdir, directory := directory / twin.new_name())
        _call(step, owner, os.chmod, directory, 0o777)
        _call(step, guest, files.replace, directory / twin.new_name(), twin.new_content())


@verb(Kind.FILES, weight=6)
def change_secrets(step: Step) -> None:
    if len(step.world.twin.paths()) < _DEPTH_MAX:
        _plant(step)
    elif len(step.world.twin.paths()) >= _ENTRIES_MAX:
        with contextlib.suppress(Skip):
            _remove_tree(step)
    for change in step.rng.choices(list(_CHANGES), list(_CHANGES.values()), k=_CHANGES_PER_STEP):
        with contextlib.suppress(Skip):
            change(step)
    _search(step, step.top)


# -- programs and commands -----------------------------------------------------------------------------------------------------


def _seeing(step: Step) -> Path:
    """Return a mount that can identify users, without its submounts."""
    world = step.world
    return step.pick([world.submounts[name].bare for name in MOUNTS if not world.cluster.mounts[name].pid_namespace])


def _run(step: Step, user: User, *words: object) -> bool:
    """Run a command, and return whether it has succeeded. It may refuse, but it may not print a name that is new to a user."""
    twin = step.world.twin
    if user == ROOT:
        process = step.world.cluster.keelfs(*words, check=False)
    else:
        process = keelfs_as(user, *words, check=False)
        told = set(NAME.findall(process.stdout + process.stderr)) - set(NAME.findall(str(words)))
        assert told <= twin.known[user], f"{words} tells {user.uid} of {told - twin.known[user]}:\n{process.stdout}"
    assert "Traceback" not in process.stderr, process.stderr
    title = " ".join(word for word in words[:2] if isinstance(word, str))
    step.model.tally[COMMANDS][title + " by a user" * (user != ROOT) + ", refused" * bool(process.returncode)] += 1
    return not process.returncode


def _command(step: Step, user: User, *words: object) -> bool:
    """Run a command whose paths are those of the twin."""
    mount = step.top if user == ROOT else _seeing(step)
    words = tuple(step.world.twin.on(mount, word) if isinstance(word, Path) else word for word in words)
    step.log(f"keelfs {' '.join(map(str, words))} as {user.uid}")
    return _run(step, user, *words)


def _adopt(step: Step) -> None:
    """Take over the result of a command. It may reveal nothing beyond what the verb has done in the twin."""
    gains = step.world.twin.adopt(step.top)
    assert not gains, f"the command reveals {gains}"


def _sed(step: Step) -> None:
    path = _file(step)
    _append(step, path)
    user, twin = _actor(step, path.parent), step.world.twin
    step.log(f"sed -i {twin.on(step.top, path)} as {user.uid}")
    ids = {"user": user.uid, "group": user.gid, "extra_groups": user.groups}
    expected, actual = (
        subprocess.run(["sed", "-i", "$d", file], capture_output=True, check=False, cwd="/", **ids).returncode
        for file in (path, twin.on(step.top, path))
    )
    assert actual == expected, f"sed exits with {actual}, and in the twin with {expected}"
    twin.learn(step.top)


def _snapshot(step: Step) -> None:
    twin, directory = step.world.twin, step.pick([step.world.twin.top, _directory(step), _directory(step)])
    ino, name = twin.on(step.top, directory).stat().st_ino, twin.new_name().replace("hush", "kept")
    for old in [snapshot for snapshot in twin.snapshots if snapshot.directory == ino][: 1 - _SNAPSHOTS_MAX]:
        step.command("snapshot", "delete", twin.on(step.top, directory), old.name, is_logged=False)
        twin.snapshots.remove(old)
    if _command(step, _owner_or_root(step, directory), "snapshot", "create", directory, name):
        twin.keep(step.top, directory, name)


def _clone(step: Step) -> None:
    """Clone a file or its directory. Mostly it is one that only the directories above it keep from somebody."""
    twin = step.world.twin
    readable = [path for path in twin.paths() if path.is_file() and path.stat().st_mode & stat.S_IROTH]
    hidden = [path for path in readable if any(contents_of(path) - known for known in twin.known.values())]
    file = step.pick([*hidden * 3, _file(step)])
    source = file if file.parent == twin.top else step.pick([file, file.parent])
    user = step.pick([_actor(step, source, os.R_OK), ROOT])
    _command(step, user, "file", "clone", source, _copy_path(step, user))
    _adopt(step)


def _some_snapshot(step: Step) -> tuple[Path, Kept]:
    directories = step.world.twin.directories(step.top)
    named = [snapshot for snapshot in step.world.twin.snapshots if snapshot.name.startswith("kept")]
    return step.pick([(directories[snapshot.directory], snapshot) for snapshot in named if snapshot.directory in directories])


def _copy_from_snapshot(step: Step) -> None:
    directory, snapshot = _some_snapshot(step)
    user, file = _actor(step, directory, os.X_OK), step.pick(list(snapshot.tree)[1:])
    _command(step, user, "snapshot", "restore", directory, snapshot.name, file, "--to", _copy_path(step, user))
    _adopt(step)


def _restore_snapshot(step: Step) -> None:
    twin, (directory, snapshot) = step.world.twin, _some_snapshot(step)
    listed = twin.on(step.top, directory) / ".snapshots"
    before = set(os.listdir(listed))
    assert _command(step, ROOT, "snapshot", "restore", directory, snapshot.name), "root cannot restore a snapshot"
    for undo in set(os.listdir(listed)) - before:
        twin.keep(step.top, directory, undo)
    shutil.rmtree(directory)
    build(snapshot.tree, directory)
    twin.learn(step.top)
    _adopt(step)


def _remove_at_once(step: Step) -> None:
    top = _directory(step)
    removed = _removed(step, top)
    if _command(step, _owner_or_root(step, top), "file", "remove", top):
        step.world.twin.removed.append(removed)
    _adopt(step)


def _restore_from_trash(step: Step) -> None:
    """Restore an entry. In the twin, it comes back to its old place, and `--to` may reveal no more than that.

    Only root restores a directory, which also brings back what was removed from it earlier.
    """
    twin, directories = step.world.twin, step.world.twin.directories(step.top)
    removed = step.pick([removed for removed in twin.removed if removed.directory in directories])
    twin.removed.remove(removed)
    old, entry = directories[removed.directory] / removed.name, removed.tree["."]
    if old.exists():
        raise Skip
    if not entry.size:
        _command(step, ROOT, "trash", "restore", old.parent, old.name)
        twin.adopt(step.top)
        return
    user = step.pick([*(user for user in USERS if user.uid == entry.owner[0]), step.pick(list(USERS)), ROOT])
    elsewhere = step.pick([(), (), ("--to", _directory(step))])
    may_write = _may(user, old.parent)
    if _command(step, user, "trash", "restore", old.parent, old.name, *elsewhere):
        assert elsewhere or may_write, f"{user.uid} has restored a file into a directory that they cannot change"
        build(removed.tree, old)
        gains = twin.learn(step.top)
        assert not gains.get(user), f"{user.uid} has restored {gains[user]}, which they could never read"
    _adopt(step)


_COMMANDS: Final = (
    _snapshot,
    _sed,
    _clone,
    _clone,
    _copy_from_snapshot,
    _remove_at_once,
    _restore_from_trash,
    _restore_from_trash,
    _restore_snapshot,
)


@verb(Kind.ALONE, weight=10)
def copy_and_restore_secrets(step: Step) -> None:
    for act in (_snapshot, *step.rng.sample(_COMMANDS, 3)):
        with contextlib.suppress(Skip):
            act(step)
            step.world.twin.learn(step.top)
    _search(step, step.pick([step.world.home / mount for mount in MOUNTS]))


# -- searches ------------------------------------------------------------------------------------------------------------------


def _walk(directory: Path) -> Iterator[Path]:
    """Yield all that the caller can list below a directory, also in its hidden directories."""
    entries: list[os.DirEntry[str]] = []
    with contextlib.suppress(PermissionError, FileNotFoundError):
        entries = list(os.scandir(directory))
    for entry in entries:
        if not _UNRELATED.fullmatch(entry.name):
            yield Path(entry.path)
            if entry.is_dir(follow_symlinks=False):
                yield from _walk(Path(entry.path))
    if ".snapshots" not in directory.parts and os.path.isdir(directory / ".snapshots"):
        yield from _walk(directory / ".snapshots")


def _all_paths(mount: Path) -> list[Path]:
    return [path for top in (mount, mount / ".trash") for path in _walk(top) if NAME.search(str(path))]


def _kind(path: Path) -> str:
    return SNAPSHOTS if ".snapshots" in path.parts else TRASH if ".trash" in path.parts else LIVE


def _search(step: Step, mount: Path) -> dict[Path, set[str]]:
    """Let each user list what they can, and open every path that root finds. Returns the contents of those paths.

    Root goes first, so the kernel has the names and the pages in its cache.
    """
    twin, tally = step.world.twin, step.model.tally
    everything = {path: contents_of(path) for path in _all_paths(mount)}
    for user, known in twin.known.items():
        with being(user):
            listed = _all_paths(mount)
            found = {path: contents_of(path) for path in {*listed, *filter(everything.get, everything)}}
        for path in listed:
            found[path].update(NAME.findall(path.name))
        leaks = {str(path): secrets - known for path, secrets in found.items() if secrets - known}
        assert not leaks, f"{user.uid} finds what they could never read on a local disk: {leaks}"
        tally[FOUND].update(_kind(path) for path, secrets in found.items() if secrets & everything.get(path, set()))
        tally[WITHHELD].update(_kind(path) for path, secrets in everything.items() if secrets - known)
    return everything


def _require_unchangeable(step: Step, path: Path) -> None:
    attempts: list[tuple[Any, ...]] = [
        (os.chmod, path, 0o777),
        (os.chown, path, -1, _GROUPS[0]),
        (os.utime, path, (1, 1)),
        (os.setxattr, path, "user.forged", b"forged"),
        (setfacl, path, acl_text.ACCESS, f"u::rwx,u:{USERS[0].uid}:rwx,g::rwx,m::rwx,o::rwx"),
    ]
    if path.is_dir():
        attempts += [(os.mkdir, path / "forged"), (files.replace, path / "forged", b"forged")]
    else:
        attempts += [(files.write, path, b"forged"), (files.replace, path, b"forged"), (os.truncate, path, 1)]
    for user in (*USERS, ROOT):
        with being(user):
            changes = [attempt[0].__name__ for attempt in attempts if not errno_of(*attempt)]
        assert not changes, f"{user.uid} has changed {path} in the trash with {changes}"
    step.model.tally[UNCHANGED][TRASH] += 1


def _without_link_counts(tree: Tree) -> Tree:
    """A tree that is removed at once takes its names to the trash, and the twin has none."""
    return {path: replace(entry, links=1) for path, entry in tree.items()}


@verb(Kind.ALONE, weight=3)
def search_for_secrets(step: Step) -> None:
    """Search on both mounts and at the mirror, and try to change what is in the trash."""
    world = step.world
    step.log("on all mounts")
    for mount in (world.home / name for name in MOUNTS):
        lines = differences(_without_link_counts(scan(mount / GUARDED)), _without_link_counts(scan(world.twin.top)))
        assert not lines, "\n  ".join([f"{mount / GUARDED} differs from its twin:", *lines])
        for path in _search(step, mount):
            if mount == step.top and _kind(path) == TRASH:
                _require_unchangeable(step, path)
    _search(step, world.home / FAR)


@verb(Kind.ALONE, weight=2)
def raid(step: Step) -> None:
    """Let the user who knows least ask for reports, and try to fetch the others' secrets into a directory of their own."""
    twin, mount = step.world.twin, _seeing(step)
    user = step.pick(sorted(USERS, key=lambda user: len(twin.known[user]))[:2])
    step.log(f"by {user.uid}")
    everything, top, loot = _search(step, mount), mount / GUARDED, mount / GUARDED / "loot"
    loot.mkdir(0o700)
    os.chown(loot, user.uid, user.gid)
    for report in (("trash", "list", top, "--all"), ("find", top), ("file", "summary", top, "--depth", _DEPTH_MAX)):
        _run(step, user, *report)
    for kind in (LIVE, SNAPSHOTS, TRASH):
        wanted = [path for path, secrets in everything.items() if _kind(path) == kind and secrets - twin.known[user]]
        for number, path in enumerate(step.readers_rng.sample(wanted, min(len(wanted), _TARGETS_PER_RAID))):
            _fetch(step, user, path, loot / f"{kind}-{number}")
    _run(step, user, "trash", "restore", top, ".", "--to", loot)
    _search(step, mount)
    step.command("file", "remove", loot, "--skip-trash", "--wait", is_logged=False)
    twin.removed.clear()
    _adopt(step)


def _fetch(step: Step, user: User, path: Path, target: Path) -> None:
    """Try to link, move, clone and restore a file, or the directory that has it, to names that begin with `target`."""
    source = step.readers_rng.choice([path, path.parent])
    if _kind(path) == TRASH:
        with being(user):
            errno_of(os.link, path, f"{target}-link-hush")
            errno_of(os.rename, source, f"{target}-moved-hush")
    _run(step, user, "file", "clone", source, Path(f"{target}-clone-hush"))
    if _kind(path) == SNAPSHOTS:
        at = path.parts.index(".snapshots")
        directory, name, file = Path(*path.parts[:at]), path.parts[at + 1], "/".join(path.parts[at + 2 :])
        _run(step, user, "snapshot", "diff", directory, name)
        _run(step, user, "snapshot", "restore", directory, name, file, "--to", Path(f"{target}-restored-hush"))


#: The verbs that take too long for `make test`.
SLOW: Final = (raid,)
