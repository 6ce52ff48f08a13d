"""One request of a visitor who is logged in: its parameters, and its questions to the cluster."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import parse_qsl, urlencode

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.core.access.grant import ALL_VOLUMES, Role, components
from keelfs.dashboard import questions

if TYPE_CHECKING:
    from collections.abc import Collection, Hashable

    from keelfs.csi.view.observer import KubernetesObserver
    from keelfs.dashboard.answers import AnswerCache, CachedAnswer, Question
    from keelfs.dashboard.clients import VisitorAccess
    from keelfs.dashboard.logins import Login


_TEXT_MAX: Final = 256
_PATH_MAX: Final = 4096
_DIGITS_MAX: Final = 20
_NUMBERS_MAX: Final = 32 << 10  # a position in the trash has a number for each level of a tree


def url(page_path: str, /, **parameters: object) -> str:
    """Build a link, and omit empty parameters. Bytes values are percent-encoded without loss."""
    query = urlencode({name: value for name, value in parameters.items() if value}, safe="/", errors="surrogateescape")
    return f"{page_path}?{query}" if query else page_path


class FormFields:
    """The fields of a query or a form. Every value is truncated to a bounded size."""

    def __init__(self, encoded: bytes) -> None:
        pairs = parse_qsl(encoded.decode("latin-1"), encoding="latin-1")
        self.by_name: Final = {name: value.encode("latin-1") for name, value in pairs if name.isascii()}

    def raw(self, name: str) -> bytes:
        return self.by_name.get(name, b"")[:_PATH_MAX]

    def text(self, name: str, max_length: int = _TEXT_MAX) -> str:
        return self.by_name.get(name, b"").decode("utf-8", "replace").strip()[:max_length]

    def numbers(self, name: str) -> tuple[int, ...]:
        """Parse a field of numbers that are separated by dots. Raises ClientError."""
        parts = text.encode().split(b".") if (text := self.text(name, _NUMBERS_MAX)) else []
        if not all(part.isdigit() and len(part) <= _DIGITS_MAX and int(part) < 2**64 for part in parts):
            raise ClientError(f"the parameter {name} must be a number", exit_code=ExitCode.USAGE)
        return tuple(map(int, parts))

    def number(self, name: str) -> int:
        return next(iter(self.numbers(name)), 0)


class Visit:
    """One request for a page.

    `may_act` is true if both the dashboard and the login allow actions. `kubernetes` is None if the dashboard has no access to
    Kubernetes. `prefix` is the path under which a reverse proxy serves the dashboard.
    """

    def __init__(
        self,
        login: Login,
        access: VisitorAccess,
        answers: AnswerCache,
        query: FormFields,
        *,
        may_act: bool,
        kubernetes: KubernetesObserver | None = None,
        prefix: str = "",
    ) -> None:
        self.kubernetes: Final = kubernetes
        self.login: Final = login
        self.access: Final = access
        self.query: Final = query
        self.may_act: Final = may_act
        self.used: Final[list[CachedAnswer[Any]]] = []
        self._answers = answers
        self._prefix = prefix

    async def ask[T](self, question: Question[T], *arguments: Hashable) -> T:
        """The answer to a question, perhaps from the cache. Raises ClientError."""
        answer = await self._answers.get(self.access, question, *arguments)
        self.used.append(answer)
        return answer.value

    async def attempt[T](self, question: Question[T], *arguments: Hashable) -> T | ClientError:
        """Ask a question for one part of a page, and return its error instead of raising it."""
        try:
            return await self.ask(question, *arguments)
        except ClientError as error:
            return error

    @property
    def missing(self) -> list[str]:
        """One note for each Raft group whose part of the page is missing."""
        return list({note.partition(":")[0]: note for answer in self.used for note in answer.missing}.values())

    def has(self, roles: Collection[Role]) -> bool:
        """Whether the visitor is an administrator, or has one of these roles."""
        return any(grant.role is Role.ADMIN or grant.role in roles for grant in self.login.grants)

    def url_with(self, page_path: str, /, **changed: object) -> str:
        """Build a link with this request's parameters, overridden by `changed`."""
        return self._prefix + url(page_path, **(self.query.by_name | changed))

    async def volumes(self) -> list[str]:
        """Return the names of the volumes that the visitor can select. Operators and mirrors get the largest first.

        A tenant with a grant for all volumes gets an empty list, because tenants are not allowed to list volumes.
        """
        if self.has([Role.OPERATOR, Role.MIRROR]):
            volumes = sorted(await self.ask(questions.VOLUMES), key=lambda volume: -volume.bytes_used)
            return [volume.name for volume in volumes if not volume.destroyed]
        names = {grant.volume for grant in self.login.grants}
        return [] if ALL_VOLUMES in names else sorted(names)

    def tops(self, volume: str) -> list[bytes]:
        """The directories of a volume that the visitor's grants name."""
        paths = [
            grant.path for grant in self.login.grants if grant.role is Role.MOUNT and grant.volume in (volume, ALL_VOLUMES)
        ]
        return [b""] if self.has(()) or not paths else sorted(paths)

    def path(self, volume: str) -> bytes:
        """Return the requested directory, or else the visitor's first granted directory, without a slash at either end."""
        return b"/".join(components(self.query.raw("path"))) or self.tops(volume)[0]


def place_text(volume: str, path: bytes) -> str:
    """A path with its volume, as commands show it."""
    return f"{volume}:/{os.fsdecode(path.lstrip(b'/'))}"
