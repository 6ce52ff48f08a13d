"""Helpers that sign tokens, and a server fixture to which mounts present them."""

from __future__ import annotations

import base64
import json
import ssl
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import jwt
import pytest

from keelfs.metaserver.session import budgets, sessions
from keelfs.protos import meta_pb2 as pb
from tests.kit.servers.granted import Site, secured
from tests.kit.servers.samples import mkdir
from tests.kit.servers.stream_peer import Peer

LIMIT = {"name": "team", "role": "mount", "volume": "vol", "path": "team"}


def live_session(site: Site, peer: Peer) -> sessions.LiveSession:
    return site.server.leader_state.sessions.get(peer.attached.session)


async def survey(site: Site) -> None:
    state = site.server.leader_state
    await state.tables.budgets.survey(state.supervision.fence, state.sessions)


def signed_token(certs: Path, issuer: str = "team", *, key: str = "", header: Any = None, **claims: Any) -> str:
    """Build a token with `issuer`'s certificate, signed with the key of `key` (by default the issuer's).

    `header` and `claims` override the defaults.
    """
    der = ssl.PEM_cert_to_DER_cert((certs / f"{issuer}.crt").read_text())
    head = {"alg": "ES256", "typ": "keelfs+jwt", "x5c": [base64.b64encode(der).decode()]} | (header or {})
    body = {"aud": "keelfs", "nbf": int(time.time()), "exp": int(time.time()) + 600, "label": "job", "limit": LIMIT} | claims
    data = b".".join(jwt.utils.base64url_encode(json.dumps(part).encode()) for part in (head, body))
    if head["alg"] in ("none", "HS256"):
        signature = jwt.get_algorithm_by_name(head["alg"]).sign(data, der)
    else:
        algorithm = jwt.get_algorithm_by_name("ES256")
        signature = algorithm.sign(data, algorithm.prepare_key((certs / f"{key or issuer}.key").read_bytes()))
    return (data + b"." + jwt.utils.base64url_encode(signature)).decode()


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    monkeypatch.setattr(budgets, "SURVEY_S", 1000)  # the tests run the survey themselves
    async with secured(tmp_path, sessions_max=32) as new_site:
        await new_site.admin.make_volume()
        admin = await new_site.admin.peer()
        for name in (b"a", b"b"):
            await mkdir(admin, name)
        await new_site.grant("team")
        yield new_site


async def mount_claim(site: Site, path: str, label: str = "node", **attach: object) -> Peer:
    """Attach to `path` with a token for it, as the Kubernetes driver does when it mounts a claim."""
    client = site.client("team")
    return await client.peer(
        subdir=path.encode(), token=signed_token(site.certs, label=label, limit=LIMIT | {"path": path}), **attach
    )


def delegation(top: int, path: str = "", mounted: bytes = b"", **limit: object) -> pb.Delegation:
    return pb.Delegation(mounted=mounted, top=top, limit_json=json.dumps(LIMIT | {"path": path} | limit))
