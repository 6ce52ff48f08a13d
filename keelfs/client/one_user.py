"""Makes a mount in a rootless namespace (base/user_namespace.py) act with the IDs that its user has outside the namespace.

The kernel identifies callers and owners by their IDs inside the namespace, where the user is usually root. It refuses to change
or remove a file whose owner or group is not mapped there. So the mount presents every file as owned by the user, and leaves
permission checks to the server.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from keelfs.client.attr import Attr, with_owner
from keelfs.client.filesystem import FileSystem
from keelfs.client.operations import (
    FATTR_GID,
    FATTR_UID,
    WITH_ATTRS,
    WITH_CALLER,
    AttrChanges,
    Caller,
    DirItem,
    Operations,
    OperationsWrapper,
    member,
)


class OneUserCalls(OperationsWrapper):
    """Translates IDs in all calls to `inner`, which is `files` or a wrapper of it.

    `outside` is the user's (uid, gid) in the volume. `inside` is the pair that the kernel uses in the namespace.
    """

    def __init__(self, inner: Operations, files: FileSystem, outside: tuple[int, int], inside: tuple[int, int]) -> None:
        super().__init__(inner)
        self._files = files
        self._outside = outside
        self._inside = inside
        for name in (WITH_CALLER | WITH_ATTRS) - vars(OneUserCalls).keys():
            setattr(self, name, self._translating(member(inner, name)))

    def getxattr(self, ino: int, name: bytes, caller: Caller) -> bytes | Awaitable[bytes]:
        is_virtual = self._files.attributes.virtual_of(name) is not None
        return self._inner.attributes.getxattr(ino, name, caller if is_virtual else self._to_outside(caller))

    def _translating(self, method: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            answer = method(*map(self._to_outside, args), **kwargs)
            return self._to_inside_later(answer) if isinstance(answer, Awaitable) else self._to_inside(answer)

        return call

    def _to_outside(self, argument: Any) -> Any:
        if isinstance(argument, Caller):
            return argument._replace(uid=self._outside[0], gid=self._outside[1])
        # When tar and cp run as root, they chown files to the owner that they see. Ignore such a chown, or it would change the
        # real owner.
        if isinstance(argument, AttrChanges):
            unchanged_bits = FATTR_UID * (argument.uid == self._inside[0]) | FATTR_GID * (argument.gid == self._inside[1])
            return argument._replace(valid=argument.valid & ~unchanged_bits)
        return argument

    async def _to_inside_later(self, answer: Awaitable[Any]) -> Any:
        return self._to_inside(await answer)

    def _to_inside(self, answer: Any) -> Any:
        if isinstance(answer, Attr):
            return with_owner(answer, *self._inside)
        if isinstance(answer, DirItem):
            return answer._replace(attr=self._to_inside(answer.attr))
        return type(answer)(map(self._to_inside, answer)) if type(answer) in (list, tuple) else answer
