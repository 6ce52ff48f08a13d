"""The context in which a verb runs. Its choices depend only on the seed and the model, so a seed reproduces its steps."""

from __future__ import annotations

import errno
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, Final

from jepsen.pods import COLLEAGUE
from tests.kit.real.user_commands import keelfs_as
from tests.kit.real.users import User
from tests.kit.waiting import wait_for
from tests.system.whole.identities import acting_as
from tests.system.whole.model import AREAS, VOLUMES, Place, is_directory, is_file, volume_of
from tests.system.whole.tree import difference, require_equal
from tests.system.whole.world import RECOVERY_S, World

ROOT, USER = 0, 1000
#: There are few names, so that a new name often collides with an existing one.
NAMES: Final = tuple("abcdefgh")
#: The largest sizes of files that are tiny, inline, packed, of a few blocks, and so large that `close` waits for the store.
SIZES: Final = (100, 4096, 60_000, 600_000, 1_500_000)
_SIZE_WEIGHTS: Final = (6, 6, 6, 3, 1)
_ENTRIES_MAX: Final = 60  # an area with more gets no new names, so that comparisons stay quick
_DEPTH_MAX: Final = 5
_OPEN_FILE_PROBABILITY: Final = 0.3


class Skip(Exception):
    """The model has nothing that the verb could work on."""


class Step:
    """One execution of a verb.

    `is_disturbed` is set if a fault happens concurrently. `log` is called with a line about each action, before the action
    happens.
    """

    def __init__(
        self, world: World, seed: int, number: int, mount: str, log: Callable[[str], None], is_disturbed: bool
    ) -> None:
        self.world, self.model = world, world.model
        self.number, self.mount, self.top = number, mount, world.home / mount
        self.rng = Random(f"{seed} {number}")
        self.readers_rng = Random(f"{seed} {number} readers")  # how often readers draw depends on the real system
        self.log = log
        self.is_disturbed = is_disturbed
        self.areas: Sequence[Place] = AREAS  # those that `top` shows
        self.users = [ROOT, COLLEAGUE, USER]
        self.call_for_real = partial(_call_below, self.top)  # a verb may replace this to bypass the mount

    # -- choices ---------------------------------------------------------------------------------------------------------------

    def pick[T](self, choices: Sequence[T]) -> T:
        """Pick a random element. Raises Skip if `choices` is empty."""
        if not choices:
            raise Skip
        return self.rng.choice(choices)

    def _areas(self, near: Place | None) -> list[Place]:
        return [area for area in self.areas if near is None or volume_of(area) == volume_of(near)]

    def entry(self, near: Place | None = None) -> Place:
        """Pick an entry of any type. Here and in the methods below, `near` restricts the choice to the volume of that path."""
        return self.pick(self.model.below(self._areas(near)))

    def file(self, near: Place | None = None) -> Place:
        """Pick a regular file, often one that a mount has open, because conflicts need two uses of the same file."""
        files = self.model.below(self._areas(near), is_file)
        in_use = [file.place for file in self.model.open_files if file.place in files]
        return self.pick(in_use if in_use and self.rng.random() < _OPEN_FILE_PROBABILITY else files)

    def directory(self) -> Place:
        return self.pick(self.model.below(self.areas, is_directory))

    def file_or_directory(self) -> Place:
        return self.pick(self.model.below(self.areas, lambda entry: not entry.is_symlink()))

    def parent(self, near: Place | None = None) -> Place:
        """Pick a directory that has room for more entries."""
        area = self.pick([area for area in self._areas(near) if len(self.model.below([area])) < _ENTRIES_MAX])
        return self.pick([area, *(place for place in self.model.below([area], is_directory) if len(place.parts) < _DEPTH_MAX)])

    def name(self, near: Place | None = None) -> Place:
        """Pick a path for a new entry. The path may already exist."""
        return self.parent(near) / self.pick(NAMES)

    def new_name(self, near: Place | None = None) -> Place:
        return self.parent(near) / f"new{self.number}"

    def size(self) -> int:
        return self.rng.randint(1, *self.rng.choices(SIZES, _SIZE_WEIGHTS))

    def data(self, size: int = 0) -> bytes:
        """Return `size` random bytes, or a random amount if `size` is 0. Half of the time they are compressible."""
        size = size or self.size()
        pattern = self.rng.randbytes(self.pick([size, 251]))
        return (pattern * (size // len(pattern) + 1))[:size]

    def target(self, place: Place) -> str:
        """Return a command argument for `place`: at random, its path on the mount or its URL."""
        return self.pick([str(self.top / place), self.world.url(place)])

    # -- actions ---------------------------------------------------------------------------------------------------------------

    def call(self, act: Callable[..., Any], *arguments: object, user: int | None = None) -> bool:
        """Call a function in the model and on the mount, as the same user, and require the same result or errno.

        Arguments that are a Place become paths. Returns whether the call has succeeded."""
        user = self.pick(self.users) if user is None else user
        self.log(f"{act.__name__}({', '.join(map(_format_argument, arguments))}) as {user}")

        def outcome(call: Callable[..., object]) -> tuple[str, object]:
            try:
                return "success", call(act, arguments, user)
            except OSError as error:
                return errno.errorcode[error.errno or 0], None

        expected_status, expected_result = outcome(partial(_call_below, self.model.top))
        status, result = outcome(self.call_for_real)
        assert status == expected_status, f"the mount gives {status}, and the model {expected_status}"
        assert result == expected_result, f"the result {difference(result, expected_result)}"
        self.model.follow_open_files()
        return status == "success"

    def command(self, *words: object, done: str | None = None, is_logged: bool = True, asks_mount: bool = False) -> str:
        """Run `keelfs`, and return its output. The command may only fail during a fault, and is then retried.

        - `done` is the error text by which a retry shows that an earlier attempt has taken effect.
        - `is_logged` must be false if the arguments differ between runs, to keep them out of the list of steps.
        - `asks_mount` runs the command without credentials, through the mount. The mount would refuse paths with submounts, so
          they are rewritten to a bind mount that has none.
        """
        if is_logged:
            self.log(" ".join(["keelfs", *map(str, words)]) + " through the mount" * asks_mount)
        run = partial(keelfs_as, User(0, 0)) if asks_mount else self.world.cluster.keelfs
        if asks_mount:
            words = tuple(str(word).replace(str(self.top), str(self.world.submounts[self.mount].bare)) for word in words)
        attempts = []

        def succeeds() -> bool:
            attempts.append(last := run(*words, check=False))
            if last.returncode == 0 or (len(attempts) > 1 and done is not None and done in last.stderr):
                return True
            may_fail = self.is_disturbed and "Traceback" not in last.stderr
            assert may_fail, f"exit {last.returncode}\n{last.stdout}{last.stderr}"
            return False

        try:
            wait_for(succeeds, "the command to succeed", RECOVERY_S, every_s=1)
        finally:
            with (self.world.home / "refusals.txt").open("a") as refusals:
                refusals.writelines(f"{self.number}: {attempt.stderr}" for attempt in attempts if attempt.returncode)
        return attempts[-1].stdout + attempts[-1].stderr * ("--json" not in words)

    def claim_volumes(self) -> None:
        """End the hold that follows a start of all servers. It would outlast the run, and nothing unused would be deleted.

        Call this after a verb's own checks, which must pass without a claim.
        """
        self.model.has_started = True
        for volume in VOLUMES:
            self.command("volume", "claim", self.world.cluster.url_of(volume))

    def compare(self, place: Place, top: Path | None = None) -> None:
        """Require that this mount, or the one at `top`, shows a file or tree as the model has it."""
        require_equal((top or self.top) / place, self.model.tree(place))


def with_paths(top: Path, arguments: Sequence[object]) -> list[object]:
    """Replace each Place with its path below `top`."""
    return [top / argument if isinstance(argument, Place) else argument for argument in arguments]


def _call_below(top: Path, act: Callable[..., Any], arguments: Sequence[object], user: int) -> object:
    with acting_as(user):
        return act(*with_paths(top, arguments))


def _format_argument(argument: object) -> str:
    return f"{len(argument)} bytes" if isinstance(argument, bytes) else str(argument)
