"""Lets a long command resume: `--resume DIR` keeps the result of each finished step, and a later run reads it back.

    DIR/keelfs-progress/STEP         one line of JSON for each result. It gets this name when it is complete and durable
    DIR/keelfs-progress/STEP.files/  large files of a step

The results decide what gc deletes, so only the user may have access to them.
"""

from __future__ import annotations

import json
import os
import shutil
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from keelfs import __version__
from keelfs.base.directory_syncs import sync_directory
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.local_files import try_lock

FOLDER: Final = "keelfs-progress"
_TASK: Final = "task"
_END: Final = "end\n"


@dataclass(frozen=True, slots=True)
class SavedSteps:
    """Saves the results of steps in `directory`, if any. Forked processes may run different steps. Raises ClientError."""

    directory: Path | None = None
    name: str = ""  # the path by which the user knows the directory

    def has(self, step: str) -> bool:
        return self.directory is not None and (self.directory / step).exists()

    def once(self, step: str, work: Callable[[], Iterable[Any]]) -> Iterator[Any]:
        """What `work` yields now, or has yielded in an earlier run."""
        if self.directory is None:
            return iter(work())
        if not self.has(step):
            self.save(step, work())
        return self.load(step)

    def save(self, step: str, results: Iterable[Any]) -> None:
        """Save a step's results durably. They must fit into JSON, and tuples come back as lists."""
        if self.directory is None:
            return
        with _explained(self.name), open(draft := self.directory / f".{step}", "w", encoding="ascii") as file:
            file.writelines(json.dumps(one) + "\n" for one in results)
            file.write(_END)
            file.flush()
            os.fsync(file.fileno())
            draft.replace(self.directory / step)
            sync_directory(self.directory)

    def load(self, step: str) -> Iterator[Any]:
        """The results of a step that this `has`."""
        assert self.directory is not None
        with _explained(self.name), open(self.directory / step, encoding="ascii") as file:
            try:
                yield from map(json.loads, iter(file.readline, _END))
            except ValueError as error:  # also at the end of a file that was cut
                raise ClientError(f"{self.name}/{step} is damaged; delete {self.name} to start over") from error

    @contextmanager
    def files(self, step: str) -> Iterator[Path]:
        """A directory for the files of one step. It is empty unless the step has finished."""
        if self.directory is None:
            with tempfile.TemporaryDirectory(prefix="keelfs-") as made:
                yield Path(made)
            return
        path = self.directory / f"{step}.files"
        if not self.has(step):
            with _explained(self.name):
                shutil.rmtree(path, ignore_errors=True)
                path.mkdir()
        yield path

    def finish(self) -> None:
        """Delete the saved steps once the command has its result, so that the next run starts over."""
        if self.directory is not None:
            with _explained(self.name):
                (self.directory / _TASK).unlink()  # first: what is left without it is never used
            shutil.rmtree(self.name, ignore_errors=True)


UNSAVED: Final = SavedSteps()


@contextmanager
def saved_steps(parent: Path | None, task: object, say: Callable[[str], None]) -> Iterator[SavedSteps]:
    """Open the saved steps in `parent`. `task`: everything on which the results depend, for JSON. Raises ClientError, also if
    `parent` is in use, or has the steps of another task."""
    if parent is None:
        yield UNSAVED
        return
    directory, wanted = parent / FOLDER, json.dumps([__version__, task])
    with ExitStack() as stack:
        with _explained(directory):
            directory.mkdir(0o700, parents=True, exist_ok=True)
            stack.callback(os.close, fd := os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW))
            _lock(directory, fd)
            steps = SavedSteps(opened := Path(f"/proc/self/fd/{fd}"), str(directory))  # the owner of `parent` could swap it
            if not (resumes := steps.has(_TASK)):
                for leftover in filter(Path.is_file, opened.iterdir()):
                    leftover.unlink()
        found, began = steps.once(_TASK, lambda: [wanted, f"{datetime.now(UTC):%Y-%m-%d %H:%M} UTC"])
        if found != wanted:
            why = f"{directory} belongs to another run, of {began}: its command, options, volumes, stores or release differ"
            raise ClientError(f"{why}; delete the directory, or give --resume another one", exit_code=ExitCode.USAGE)
        if resumes:
            say(f"resuming the run of {began}; to start over, delete {directory}")
        try:
            yield steps
        except ClientError as error:
            error.args = (str(error).replace(f"{opened}/", f"{directory}/"),)
            raise
        except KeyboardInterrupt:
            say(f"the progress is saved in {directory}; repeat the command to continue")
            raise


def _lock(directory: Path, fd: int) -> None:
    if (found := os.fstat(fd)).st_uid != os.geteuid() or found.st_mode & 0o077:
        raise ClientError(f"other users have access to {directory}; delete it, or give --resume another directory")
    if not try_lock(fd):
        raise ClientError(f"another command or one of its processes uses {directory}; wait until it has ended")


@contextmanager
def _explained(directory: Path | str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        advice = "check the path of --resume and its free space"
        raise ClientError(f"cannot keep the progress in {directory}: {error.strerror}; {advice}") from error
