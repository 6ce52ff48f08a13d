"""The public Meta service: each attempt of a call goes to another node, and all attempts of a change share a request ID.

There are two kinds of registers: the extended attributes of `register`, which the mounts use at the same time, and names of
symbolic links, whose targets are the values. A change that takes effect twice brings back an old value, or is refused because
of its own first attempt. Neither is linearizable.

Half of the attempts travel in a batch, among other requests whose outcomes are known in advance.
"""

from __future__ import annotations

import errno
import os
import random
import time
import uuid
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

from jepsen.grpc_client import GrpcClient
from jepsen.workloads import register
from jepsen.workloads.workload import Recorder
from keelfs.config.target import admin_address
from keelfs.rpc.changes import target_url

_LINKS: Final = ("link0", "link1")
_XATTRS: Final = ("f0/user.a0", "f1/user.a0")
_LINK_OPS: Final = ("get", "set", "create", "remove")
_XATTR_OPS: Final = (*_LINK_OPS, "replace")
#: The roles of a mount's processes, in turn. The forgetful one ignores the first success of each change, and retries after a
#: pause. So nearly every failover falls between two attempts of a change that has taken effect.
_ROLES = _FORGETFUL, _READER, _ALSO_ON_MOUNT = range(3)
_RETRY_PAUSE_S: Final = 0.1
_SCRATCH_FILES: Final = 3


class GrpcWorkload(register.RegisterWorkload):
    name = "grpc"
    promise = "Calls of the Meta service are linearizable, also with mounts, and a retried change takes effect once."

    def program(self, root: Path, recorder: Recorder) -> Callable[[], None]:
        rng, role = recorder.rng, recorder.process % len(_ROLES)
        registers = _Registers(root, recorder.rng, is_forgetful=role == _FORGETFUL)

        def step() -> None:
            key = rng.choice(_LINKS + _XATTRS)
            op = "get" if role == _READER else rng.choice(_LINK_OPS if key in _LINKS else _XATTR_OPS)
            value = None if op in ("get", "remove") else recorder.name()
            if role == _ALSO_ON_MOUNT and key in _XATTRS and rng.choice((True, False)):
                file, name = key.split("/")
                call = partial(register.CALLS[op], root / file, name, value)
                recorder.invoke(op, key, value, call, changes=op != "get", one_call=True)
            else:
                recorder.invoke(op, key, value, partial(registers.apply, op, key, value or ""), changes=op != "get")

        return step

    def finish(self, root: Path, recorder: Recorder) -> None:
        super().finish(root, recorder)
        registers = _Registers(root, recorder.rng, is_forgetful=False)
        for key in _LINKS + _XATTRS:
            recorder.invoke("get", key, None, partial(registers.apply, "get", key, ""), changes=False)


class _Registers:
    """The registers in the directory that a mount shows at `root`, through gRPC."""

    def __init__(self, root: Path, rng: random.Random, *, is_forgetful: bool) -> None:
        url = target_url(os.fspath(root))
        self._client = GrpcClient([admin_address(address) for address in url.addresses], url.volume)
        self._directory = os.fsdecode(url.subdir)
        self._rng = rng
        self._is_forgetful = is_forgetful
        self._scratch: list[str] = []  # the files that the last batch has created

    def apply(self, op: str, key: str, value: str) -> str | bool | None:
        """Run an operation, and return its result in the terms of the model `Register`. Raises OSError."""
        run, absent = (self._on_link, errno.ENOENT) if key in _LINKS else (self._on_xattr, errno.ENODATA)
        try:
            return run(op, f"{self._directory}/{key}", value)
        except OSError as error:
            if op == "set" or error.errno != (errno.EEXIST if op == "create" else absent):
                raise
            return None if op == "get" else False

    def _on_link(self, op: str, path: str, value: str) -> str | bool:
        if op == "get":
            return str(self._call("ReadLink", path=path).target)
        if op == "remove":
            self._change("Unlink", path=path)
        elif op == "create":
            self._change("Symlink", path=path, target=value)
        else:
            self._call("Symlink", path=f"{path}.{value}", target=value)
            self._change("Rename", path=f"{path}.{value}", new_path=path)
        return True

    def _on_xattr(self, op: str, path_and_name: str, value: str) -> str | bool:
        path, name = os.path.split(path_and_name)
        if op == "get":
            return str(self._call("GetXattr", path=path, name=name).value, "ascii")
        if op == "remove":
            self._change("RemoveXattr", path=path, name=name)
        else:
            flags = {"create_only": op == "create", "replace_only": op == "replace"}
            self._change("SetXattr", path=path, name=name, value=value.encode(), **flags)
        return True

    def _change(self, method: str, **fields: Any) -> None:
        send = partial(self._call, method, request_id=str(uuid.uuid4()), **fields)
        send()
        if self._is_forgetful:
            time.sleep(_RETRY_PAUSE_S)
            send()

    def _call(self, method: str, **fields: Any) -> Any:
        """Make a call, either alone or in a batch that also replaces the scratch files. Raises OSError.

        The requests for these files must all succeed. One that took effect twice would fail with EEXIST or ENOENT.
        """
        if self._rng.choice((True, False)):
            return self._client.call(method, **fields)
        old, self._scratch = self._scratch, []
        new = [f"{self._directory}/scratch.{uuid.uuid4()}" for _ in range(_SCRATCH_FILES)]
        calls = [*(("Create", {"path": path}) for path in new), *(("Unlink", {"path": path}) for path in old)]
        calls.insert(position := self._rng.randint(0, len(calls)), (method, fields))
        outcomes = self._client.batch(calls)
        outcome = outcomes.pop(position)
        if failures := [other for other in outcomes if isinstance(other, OSError)]:
            raise OSError(errno.EPROTO, f"a request for a scratch file has failed: {failures[0]}")
        self._scratch = new
        if isinstance(outcome, OSError):
            raise outcome
        return outcome
