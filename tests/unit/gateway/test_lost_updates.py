"""Somebody else changes a file after a gateway has checked a request's condition."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from keelfs.api.file_handle import FileHandle
from keelfs.gateway.record import ObjectRecord, record_of
from keelfs.gateway.s3.bucket import Bucket
from keelfs.gateway.s3.errors import S3Error
from keelfs.gateway.tree import Tree
from keelfs.gateway.webdav import preconditions
from keelfs.gateway.webdav.app import DavApp
from tests.kit.servers.local_volume import local_volume

LOCK = b'<lockinfo xmlns="DAV:"><lockscope><exclusive/></lockscope><locktype><write/></locktype></lockinfo>'


def patch_of(name: str) -> bytes:
    return f'<propertyupdate xmlns="DAV:"><set><prop><{name} xmlns="x">{name}!</{name}></prop></set></propertyupdate>'.encode()


class Side:
    """A gateway with its own client."""

    def __init__(self, client: Any) -> None:
        self.client, self.tree = client, Tree(client, (os.geteuid(), os.getegid()))
        self.bucket, self._dav = Bucket(self.tree, b"bucket", ()), DavApp(self.tree)
        self.headers: dict[bytes, bytes] = {}  # of the last answer
        self.body = b""

    async def ask(self, method: str, path: str, body: bytes = b"", **headers: str) -> int:
        fields = {"host": "gateway", "content_length": str(len(body))} | headers
        scope = {
            "type": "http",
            "http_version": "1.1",
            "method": method,
            "path": path,
            "query_string": b"",
            "headers": [(name.lower().replace("_", "-").encode(), value.encode()) for name, value in fields.items()],
            "state": {"transport": Mock(is_closing=lambda: False)},
        }
        sent: asyncio.Queue[Any] = asyncio.Queue()
        await self._dav.app(scope, lambda: asyncio.sleep(0, {"type": "http.request", "body": body}), sent.put)
        start, *rest = (sent.get_nowait() for _ in range(sent.qsize()))
        self.headers, self.body = dict(start["headers"]), b"".join(message.get("body", b"") for message in rest)
        return int(start["status"])

    async def get(self, path: str) -> bytes:
        await self.ask("GET", path)
        return self.body

    async def write_in_place(self) -> None:
        """Write to /k as a program on a mount does, without a lock."""
        attr, files = await self.tree.find((b"k",)), self.client.files
        with FileHandle(files, attr.ino, (await files.io.open(attr.ino, os.O_WRONLY, self.client.caller())).fh) as file:
            await file.write(0, b"theirs")
            await file.fsync()

    def before(self, kind: str, action: Callable[[], Awaitable[object]]) -> None:
        """Run `action` just before this gateway's next change of this kind."""
        meta, change = self.client.meta, self.client.meta.change

        async def delayed(request: Any) -> Any:
            await action()
            return await change(request)

        def intercept(request: Any) -> Any:
            if not request.HasField(kind):
                return change(request)
            meta.change = change
            return asyncio.ensure_future(delayed(request))

        meta.change = intercept


@pytest.fixture
async def sides(tmp_path: Path) -> AsyncIterator[list[Side]]:
    async with local_volume(tmp_path) as volume:
        both = [Side(await volume.client()) for _ in range(2)]
        assert await both[0].ask("PUT", "/k", b"old") == await both[0].ask("PUT", "/other", b"other") == 201
        yield both


@pytest.mark.parametrize("kind", ["rename", "unlink"])
@pytest.mark.parametrize("is_conditional", [True, False])
async def test_only_a_conditional_s3_request_yields_to_a_write_in_the_last_moment(
    sides: list[Side], kind: str, is_conditional: bool
) -> None:
    async def change() -> None:
        if kind == "unlink":
            await ours.bucket.delete(b"k", condition)
            return
        with await ours.bucket.create_unnamed(b"k") as file:
            await ours.bucket.publish(file, b"k", ObjectRecord("etag"), condition)

    ours, theirs = sides
    etag = (await record_of(ours.tree, await ours.tree.find((b"k",)))).etag
    condition = ours.bucket.condition({"if-match": etag} if is_conditional else {})
    ours.before(kind, theirs.write_in_place)
    if is_conditional:
        with pytest.raises(S3Error, match="does not satisfy"):
            await change()
    else:
        await change()
    assert (await theirs.get("/k") == b"theirs") == is_conditional


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("method", "path", "kind", "headers"),
    [
        ("PUT", "/k", "rename", {"If": "([{}])"}),
        ("PUT", "/k", "tmpfile", {"If": "([{}])"}),
        ("DELETE", "/k", "unlink", {"If_Match": "{}"}),
        ("MOVE", "/k", "rename", {"If_Match": "{}", "Destination": "/new"}),
        ("MOVE", "/other", "rename", {"If": "</k> ([{}])", "Destination": "/k"}),
        ("COPY", "/other", "rename", {"If": "</k> ([{}])", "Destination": "/k"}),
    ],
)
async def test_a_webdav_condition_holds_until_the_change(
    sides: list[Side], method: str, path: str, kind: str, headers: dict[str, str]
) -> None:
    async def current() -> dict[str, str]:
        await ours.ask("HEAD", "/k")
        return {name: value.format(ours.headers[b"etag"].decode()) for name, value in headers.items()}

    ours, theirs = sides
    ours.before(kind, theirs.write_in_place)
    assert (await ours.ask(method, path, **await current()), await theirs.get("/k")) == (412, b"theirs")
    assert await ours.ask(method, path, **await current()) in (201, 204)


async def test_a_date_is_checked_when_the_upload_completes(sides: list[Side]) -> None:
    ours, theirs = sides
    since = "Mon, 01 Jan 2001 00:00:00 GMT"
    ours.before("tmpfile", lambda: theirs.ask("PUT", "/new", b"theirs"))
    assert (await ours.ask("PUT", "/new", If_Unmodified_Since=since), await theirs.get("/new")) == (412, b"theirs")


async def test_an_etag_that_would_not_be_checked_is_refused(sides: list[Side]) -> None:
    assert await sides[0].ask("PUT", "/k", If='</other> (["outdated"])') == 501


async def test_a_lock_holder_cannot_overwrite_what_somebody_else_has_written(sides: list[Side]) -> None:
    ours, theirs = sides
    assert await ours.ask("LOCK", "/k", LOCK) == 200
    token = ours.headers[b"lock-token"].decode()
    for method in ("COPY", "MOVE"):
        assert await ours.ask("PUT", "/k", b"ours", If=f"({token})") == 204
        assert await ours.ask(method, "/other", Destination="/k", If=f"</k> ({token})") == 204
    assert await ours.ask("PUT", "/k", b"ours", If=f"({token})") == await theirs.ask("PUT", "/k", b"theirs") == 204
    assert [await ours.ask(method, "/k", If=f"({token})") for method in ("PUT", "DELETE")] == [412, 412]
    assert await ours.get("/k") == b"theirs"
    assert await ours.ask("UNLOCK", "/k", Lock_Token=token) == await ours.ask("PUT", "/k") == 204


async def lock_directory(side: Side, depth: str = "infinity") -> dict[str, str]:
    """Lock a new directory /d with the file f, and return the header with the token."""
    assert await side.ask("MKCOL", "/d") == await side.ask("PUT", "/d/f", b"old") == 201
    assert await side.ask("LOCK", "/d", LOCK, Depth=depth) == 200
    return {"If": f"</d> ({side.headers[b'lock-token'].decode()})"}


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("depth", "look", "changed"),
    [
        ("infinity", ("GET", "/d/f"), "/d/f"),
        ("infinity", ("PROPFIND", "/d"), "/d/f"),
        ("infinity", ("PROPFIND", "/d"), "/d/new"),
        ("0", ("PROPFIND", "/d"), "/d/new"),
        ("0", ("GET", "/d/new"), "/d/new"),
    ],
)
async def test_the_holder_of_a_directory_cannot_replace_what_was_written_since_it_has_looked(
    sides: list[Side], depth: str, look: tuple[str, str], changed: str
) -> None:
    ours, theirs = sides
    token = await lock_directory(ours, depth)
    await ours.ask(*look, Depth="1" if look[0] == "PROPFIND" else "0")
    assert await theirs.ask("PUT", changed, b"theirs") in (201, 204)
    assert await ours.ask("PUT", changed, **token) == await ours.ask("DELETE", "/d", **token) == 412
    assert await ours.ask("COPY", "/other", Destination="/d", **token) == 412
    assert await ours.get(changed) == b"theirs"


@pytest.mark.full
async def test_the_holder_of_a_directory_is_not_hindered_by_its_own_changes(sides: list[Side]) -> None:
    ours, _ = sides
    token = await lock_directory(ours)
    for _ in range(2):
        assert await ours.ask("PROPFIND", "/d", Depth="1") == 207
        assert await ours.ask("MKCOL", "/d/a", **token) == await ours.ask("PUT", "/d/a/g", **token) == 201
        assert await ours.ask("MOVE", "/d/f", Destination="/d/a/f", **token) == 201
        assert await ours.ask("PUT", "/d/f", **token) == await ours.ask("COPY", "/d/a", Destination="/d/b", **token) == 201
        assert await ours.ask("PROPFIND", "/d/b", Depth="1") == 207
        assert await ours.ask("PUT", "/d/b/f", **token) == await ours.ask("PUT", "/d/a/h", **token) + 3 == 204
        assert await ours.ask("MOVE", "/d/a", Destination="/d/b", **token) == 204
        assert await ours.ask("PUT", "/d/b/h", **token) == await ours.ask("DELETE", "/d/b/g", **token) == 204
        assert await ours.ask("PUT", "/d/b/g", **token) == 201
        assert await ours.ask("DELETE", "/d/b", **token) == 204


async def test_a_lock_remembers_a_bounded_number_of_files(sides: list[Side], monkeypatch: pytest.MonkeyPatch) -> None:
    ours, _ = sides
    monkeypatch.setattr(preconditions, "SEEN_MAX", 3)
    await lock_directory(ours)
    token = ours.headers[b"lock-token"].decode()
    assert [await ours.ask("GET", f"/d/{number}") for number in range(4)][::3] == [404, 507]
    assert (await ours.ask("UNLOCK", "/d", Lock_Token=token), await ours.ask("GET", "/d/3")) == (204, 404)


@pytest.mark.parametrize("path", ["/k", "/"])
async def test_two_gateways_keep_each_others_properties(sides: list[Side], path: str) -> None:
    names = [f"p{number}" for number in range(8)]
    await asyncio.gather(*(sides[number % 2].ask("PROPPATCH", path, patch_of(name)) for number, name in enumerate(names)))
    await sides[0].ask("PROPFIND", path, Depth="0")
    assert [name for name in names if f"{name}!".encode() not in sides[0].body] == []


async def test_a_put_keeps_a_property_that_was_set_during_its_upload(sides: list[Side]) -> None:
    ours, theirs = sides
    ours.before("tmpfile", lambda: theirs.ask("PROPPATCH", "/k", patch_of("colour")))
    assert await ours.ask("PUT", "/k", b"new") == 204
    await ours.ask("PROPFIND", "/k", Depth="0")
    assert b"colour!" in ours.body
