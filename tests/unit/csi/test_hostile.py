"""A hostile tenant or a compromised mount pod can harm only that tenant."""

from __future__ import annotations

import errno
import os
import ssl
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from keelfs.base.errors import ClientError
from keelfs.csi.api import CLAIM, ApiError
from keelfs.csi.node import child, mount
from keelfs.csi.node.credentials import Credentials
from keelfs.csi.node.record import NodeMountRecord
from keelfs.csi.node.state_dir import CA, StateDir
from keelfs.csi.secret import Secret
from keelfs.csi.sidecar.tokens import NeededSecret, Renewer, SidecarPod
from keelfs.tls.certificates import make_missing
from tests.kit.csi.objects import Json


def test_the_warm_up_does_not_follow_symlinks(tmp_path: Path) -> None:
    """A link could point to /dev/watchdog, and opening that would restart the node."""
    (tmp_path / "claim/data/deep").mkdir(parents=True)
    (tmp_path / "claim/data/deep/file").write_text("12345")
    (tmp_path / "secret").write_text("of the node")
    for link in ("claim/models", "claim/data/link"):
        (tmp_path / link).symlink_to(tmp_path)
    opened, real = [], os.open

    def recording(*arguments: Any, **options: Any) -> int:
        fd = real(*arguments, **options)
        opened.append(Path(os.readlink(f"/proc/self/fd/{fd}")))
        return fd

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "open", recording)
        assert child.warm(str(tmp_path / "claim"), ["models", "data", "data/deep/file", ""]) == 15
    assert all(path.is_relative_to(tmp_path.resolve() / "claim") for path in opened)


def test_a_bucket_key_cannot_add_a_line_to_the_credentials_file() -> None:
    with pytest.raises(ClientError, match="AWS_SESSION_TOKEN"):
        Secret.parse({"servers": "meta", "insecure": "true", "AWS_SESSION_TOKEN": "x\ncredential_process=sh"})


def test_a_private_key_in_the_ca_file_is_not_passed_to_the_mount_pod(tmp_path: Path) -> None:
    make_missing(tmp_path, "csi", (), ())
    ca, ca_key, cert, key = ((tmp_path / name).read_text() for name in ("ca.crt", "ca.key", "csi.crt", "csi.key"))
    credentials = Credentials.parse({"servers": "meta", "ca.crt": ca + ca_key, "tls.crt": cert, "tls.key": key})
    record = NodeMountRecord(key="0", owner="0", volume="main", path="data", handle="", settings={}, options=[])
    host: Any = SimpleNamespace(name="node1", times=SimpleNamespace(token_s=60))
    state = StateDir(tmp_path / "state", os.geteuid())
    state.path.mkdir()
    credentials.write_for_pod(state, tmp_path / "key", host, record)
    assert (state.path / CA).read_text() == ca


def test_a_certificate_of_an_unknown_version_is_refused_as_an_invalid_secret(tmp_path: Path) -> None:
    make_missing(tmp_path, "csi", (), ())
    good = ssl.PEM_cert_to_DER_cert((tmp_path / "csi.crt").read_text())
    odd = ssl.DER_cert_to_PEM_cert(good.replace(b"\xa0\x03\x02\x01\x02", b"\xa0\x03\x02\x01\x07", 1))
    secret = Secret.parse({"servers": "meta", "ca.crt": odd, "tls.crt": odd, "tls.key": (tmp_path / "csi.key").read_text()})
    with pytest.raises(ClientError, match="no KeelFS client certificate"):
        secret.token("main", "data", "label", time.time(), 60)


class FailingApi:
    """An API that raises an exception that the code does not expect."""

    def __init__(self) -> None:
        self.events: list[str] = []

    async def get(self, *_: object) -> Json:
        raise ValueError("a value of the Secret")

    async def event(self, about: Json, reason: str, message: str, *, warning: bool) -> None:
        self.events.append(message)


async def test_an_unexpected_failure_with_one_token_does_not_stop_the_webhook() -> None:
    api: Any = FailingApi()
    renewer = Renewer(api, 3600)
    renewer.update_pods({"uid": SidecarPod("app", (NeededSecret("team", "data", "token"),))})
    await renewer.write_due()
    assert len(api.events) == 1
    assert "a value" not in api.events[0]


def test_a_user_supplied_name_cannot_escape_its_api_path() -> None:
    for name in ("../../victim/persistentvolumeclaims/data", "..", "a%2Fb", "a?watch=1"):
        with pytest.raises(ApiError):
            CLAIM.path("team", name)


async def test_a_mount_that_never_answers_holds_up_only_one_probe(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    calls = []

    class Stuck:
        has_ended = False

        def __init__(self, *_: object, limit_s: float) -> None:
            calls.append(self)

        async def result(self) -> None:
            raise ClientError("no answer", errno=errno.ETIMEDOUT)

    monkeypatch.setattr(mount, "ChildCall", Stuck)
    host: Any = SimpleNamespace(cgroup_root=tmp_path, key_dir=tmp_path, volume_key_dir=tmp_path.joinpath)
    record = NodeMountRecord(key="1", owner="1", volume="main", path="", handle="", settings={}, options=[])
    probed = mount.NodeMount(host, tmp_path / "home", record)
    assert [await probed._is_dead() for _ in range(3)] == [False] * 3
    calls[0].has_ended = True
    await probed._is_dead()
    assert len(calls) == 2
