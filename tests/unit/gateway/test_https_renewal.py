"""The gateways and the dashboard pick up a renewed certificate while they run."""

from __future__ import annotations

import asyncio
import ssl
from pathlib import Path

from starlette.applications import Starlette

from keelfs import web_server
from keelfs.tls.certificates import make_missing


async def test_a_renewed_certificate_is_used_once_its_key_is_there(tmp_path: Path) -> None:
    make_missing(tmp_path, "admin", ["old", "new"], ["127.0.0.1"])
    old, new = ((tmp_path / f"{name}.crt").read_text() for name in ("old", "new"))
    cert, key = tmp_path / "old.crt", tmp_path / "old.key"
    context = web_server.configure(Starlette(), cert, key).ssl
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", ssl=context) as server:
        for path, text, expected in ((cert, new[:99], old), (cert, new, old), (key, (tmp_path / "new.key").read_text(), new)):
            path.write_text(text)
            assert await asyncio.to_thread(ssl.get_server_certificate, server.sockets[0].getsockname()) == expected
