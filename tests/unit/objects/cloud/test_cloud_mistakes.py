"""What users get wrong when they set up a store. The error names the cause, and what to change."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from keelfs.admin.volume.formatting import check_store
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.objects.cloud.http import Unreachable
from keelfs.objects.cloud.store import CloudStore
from keelfs.objects.object_store import KEYS_VARIABLE, ObjectStoreError
from tests.kit.stores.fake_store import Call, FakeStore
from tests.kit.stores.object_servers import free_port

Connect = Callable[[str], CloudStore]


@pytest.mark.parametrize(
    ("scheme", "proxy", "message"),
    [
        ("http", "http://user:hunter2@127.0.0.1:{closed}", "Connection refused"),
        ("https", "http://user:hunter2@127.0.0.1:{open}", "the proxy refuses with 501"),  # it does not know CONNECT
        ("https", "socks5://user:hunter2@127.0.0.1:{open}", "a proxy's URL starts with http://"),
    ],
)
def test_a_failure_names_the_proxy_but_not_its_password(
    fake: FakeStore, connect: Connect, monkeypatch: pytest.MonkeyPatch, scheme: str, proxy: str, message: str
) -> None:
    monkeypatch.setenv(f"{scheme.upper()}_PROXY", proxy.format(closed=free_port(), open=fake.server_port))
    with pytest.raises(ObjectStoreError, match=rf"store.invalid through the proxy 127.0.0.1:\d+: {message}") as caught:
        connect(f"s3://bucket?endpoint={scheme}://store.invalid").probe()
    assert "hunter2" not in str(caught.value)


def test_https_to_a_plain_http_server_suggests_the_right_scheme(
    fake: FakeStore, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    def answer(call: Call) -> None:  # the default handler would wait for the end of a line
        call.request.recv(1 << 16)
        call.wfile.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")

    monkeypatch.setattr(Call, "handle", answer)
    with pytest.raises(Unreachable, match="write http://"):
        connect(f"s3://bucket?endpoint=https://127.0.0.1:{fake.server_port}").probe()


@pytest.mark.parametrize(
    ("options", "status", "body", "advice", "exit_code"),
    [
        ("", 400, b"Client sent an HTTP request to an HTTPS server.", "write https://", ExitCode.FAILURE),
        ("", 407, b"", "check HTTP_PROXY", ExitCode.FAILURE),
        ("", 403, b"<Code>SignatureDoesNotMatch</Code>", "Check that the credentials .AWS_ACCESS_KEY_ID", ExitCode.DENIED),
        ("&kms_key=gone", 404, b"<Code>kms:KeyNotFound</Code>", "accepts the URL's sse and kms_key", ExitCode.FAILURE),
    ],
)
def test_keelfs_format_explains_common_store_configuration_mistakes(
    fake: FakeStore, options: str, status: int, body: bytes, advice: str, exit_code: int
) -> None:
    fake.fault = lambda call: call.reply(status if call.key else 200, body)
    with pytest.raises(ClientError, match=advice) as caught:
        check_store(f"s3://bucket?endpoint={fake.endpoint}{options}", "main")
    assert caught.value.exit_code == exit_code


def test_the_keys_file_may_use_shell_syntax(
    fake: FakeStore, connect: Connect, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "keys").write_text("export AWS_ACCESS_KEY_ID=\"filed\"\nexport AWS_SECRET_ACCESS_KEY='secret'\n")
    monkeypatch.setenv(KEYS_VARIABLE, str(tmp_path / "keys"))
    connect(f"s3://bucket?endpoint={fake.endpoint}").put("x", [b"data"])
    assert "Credential=filed/" in fake.seen[0][3]["authorization"]


@pytest.mark.parametrize(
    ("url", "module", "extra"), [("gs://bucket", "google.auth", "gcs"), ("az://box?account=acct", "azure.core", "azure")]
)
def test_the_error_for_a_missing_extra_gives_the_install_command(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, url: str, module: str, extra: str
) -> None:
    monkeypatch.setitem(sys.modules, f"{module}.exceptions", None)
    with pytest.raises(ObjectStoreError, match=rf"uv tool install '.\[{extra}\]'"):
        connect(url).require_credentials()
