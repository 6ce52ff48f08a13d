"""Lets a long command resume: `--resume DIR` keeps the result of each finished step, and a later run reads it back.

    DIR/keelfs-progress/STEP         one line of JSON per result; renamed into place once complete and durable
    DIR/keelfs-progress/STEP.files/  large files of a step

The saved results decide which objects `keelfs gc` deletes, so other users must not have access to them.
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
from keelfs.base.local_files import ensure_directory, private, try_lock

FOLDER: Final = "keelfs-progress"
_TASK: Final = "task"
_END: Final = "end\n"


@dataclass(frozen=True, slots=True)
class SavedSteps:
    """Saves the results of steps in `directory`, if any. Forked processes may run different steps. Raises ClientError."""

    directory: Path | None = None
    name: str = ""  # the directory's path for messages

    def has(self, step: str) -> bool:
        return self.directory is not None and (self.directory / step).exists()

    def once(self, step: str, work: Callable[[], Iterable[Any]]) -> Iterator[Any]:
        """Return a step's saved results, running `work` first unless an earlier run has finished the step."""
        if self.directory is None:
            return iter(work())
        if not self.has(step):
            self.save(step, work())
        return self.load(step)

    def save(self, step: str, results: Iterable[Any]) -> None:
        """Save a step's results durably. They must be JSON-serializable, and tuples come back as lists."""
        if self.directory is None:
            return
        with _explained(self.name), open(draft := self.directory / f".{step}", "w", encoding="ascii", opener=private) as file:
            file.writelines(json.dumps(result) + "\n" for result in results)
            file.write(_END)
            file.flush()
            os.fsync(file.fileno())
            draft.replace(self.directory / step)
            sync_directory(self.directory)

    def load(self, step: str) -> Iterator[Any]:
        """Yield the saved results of a finished step."""
        assert self.directory is not None
        with _explained(self.name), open(self.directory / step, encoding="ascii") as file:
            try:
                yield from map(json.loads, iter(file.readline, _END))
            except ValueError as error:  # also raised at the end of a truncated file
                raise ClientError(f"{self.name}/{step} is damaged; delete {self.name} to start over") from error

    @contextmanager
    def files(self, step: str) -> Iterator[Path]:
        """Yield a directory for the files of one step. It is empty unless the step has finished."""
        if self.directory is None:
            with tempfile.TemporaryDirectory(prefix="keelfs-") as temporary:
                yield Path(temporary)
            return
        path = self.directory / f"{step}.files"
        if not self.has(step):
            with _explained(self.name):
                shutil.rmtree(path, ignore_errors=True)
                path.mkdir(0o700)
        yield path

    def finish(self) -> None:
        """Delete the saved steps once the command has its result, so that the next run starts over."""
        if self.directory is not None:
            with _explained(self.name):
                # Remove the task file first. Without it, a later run ignores whatever an interrupted removal has left.
                (self.directory / _TASK).unlink()
            shutil.rmtree(self.name, ignore_errors=True)


UNSAVED: Final = SavedSteps()


@contextmanager
def saved_steps(parent: Path | None, task: object, say: Callable[[str], None]) -> Iterator[SavedSteps]:
    """Open and lock the saved steps in `parent`.

    `task` is a JSON-serializable description of everything that the results depend on. Raises ClientError, including if
    `parent` is in use or holds the steps of a different task.
    """
    if parent is None:
        yield UNSAVED
        return
    directory = parent / FOLDER
    current_task = json.dumps([__version__, task])
    with ExitStack() as stack:
        with _explained(directory):
            ensure_directory(directory)
            fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
            stack.callback(os.close, fd)
            _lock(directory, fd)
            # Use the descriptor from here on, because the owner of `parent` could swap the directory.
            fd_path = Path(f"/proc/self/fd/{fd}")
            steps = SavedSteps(fd_path, str(directory))
            resumes = steps.has(_TASK)
            if not resumes:
                for leftover in filter(Path.is_file, fd_path.iterdir()):
                    leftover.unlink()
        saved_task, began = steps.once(_TASK, lambda: [current_task, f"{datetime.now(UTC):%Y-%m-%d %H:%M} UTC"])
        if saved_task != current_task:
            message = f"{directory} belongs to another run, of {began}: its command, options, volumes, stores or release differ"
            raise ClientError(f"{message}; delete the directory, or give --resume another one", exit_code=ExitCode.USAGE)
        if resumes:
            say(f"resuming the run of {began}; to start over, delete {directory}")
        try:
            yield steps
        except ClientError as error:
            error.args = (str(error).replace(f"{fd_path}/", f"{directory}/"),)
            raise
        except KeyboardInterrupt:
            say(f"the progress is saved in {directory}; repeat the command to continue")
            raise


def _lock(directory: Path, fd: int) -> None:
    if (status := os.fstat(fd)).st_uid != os.geteuid() or status.st_mode & 0o077:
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
