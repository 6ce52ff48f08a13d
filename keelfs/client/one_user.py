"""Makes a mount in a user's own namespace (base/user_namespace.py) act as that user.

The kernel names callers and owners by their IDs inside the namespace, where the user is usually root. It refuses to change or
remove a file whose owner or group has no ID there. So every file appears to be the user's, and the server checks permissions.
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
    """`inner` is `files`, or a wrapper of it. `outside`, `inside`: the user's uid and gid in the volume, and for the kernel."""

    def __init__(self, inner: Operations, files: FileSystem, outside: tuple[int, int], inside: tuple[int, int]) -> None:
        super().__init__(inner)
        self._files = files
        self._outside = outside
        self._inside = inside
        for name in (WITH_CALLER | WITH_ATTRS) - vars(OneUserCalls).keys():
            setattr(self, name, self._translating(member(inner, name)))

    def getxattr(self, ino: int, name: bytes, caller: Caller) -> bytes | Awaitable[bytes]:
        is_virtual = self._files.attributes.virtual_of(name) is not None
        return self._inner.attributes.getxattr(ino, name, caller if is_virtual else self._sent(caller))

    def _translating(self, method: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **more: Any) -> Any:
            found = method(*map(self._sent, arguments), **more)
            return self._shown_later(found) if isinstance(found, Awaitable) else self._shown(found)

        return call

    def _sent(self, argument: Any) -> Any:
        if isinstance(argument, Caller):
            return argument._replace(uid=self._outside[0], gid=self._outside[1])
        if isinstance(argument, AttrChanges):  # as root, tar and cp set the owner that they see; that must change nothing
            same = FATTR_UID * (argument.uid == self._inside[0]) | FATTR_GID * (argument.gid == self._inside[1])
            return argument._replace(valid=argument.valid & ~same)
        return argument

    async def _shown_later(self, found: Awaitable[Any]) -> Any:
        return self._shown(await found)

    def _shown(self, found: Any) -> Any:
        if isinstance(found, Attr):
            return with_owner(found, *self._inside)
        if isinstance(found, DirItem):
            return found._replace(attr=self._shown(found.attr))
        return type(found)(map(self._shown, found)) if type(found) in (list, tuple) else found
