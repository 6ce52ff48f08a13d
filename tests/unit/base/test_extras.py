"""The error for a missing extra."""

from __future__ import annotations

import importlib
import sys

import pytest

from keelfs.base import extras
from keelfs.base.errors import ClientError


def test_the_advice_warns_that_uv_removes_the_extras_that_are_not_named() -> None:
    message = str(extras.missing("gateway", ""))
    assert "uv tool install '.[gateway]'" in message
    assert "extras that you already have" in message


@pytest.mark.parametrize(
    ("module", "library"),
    [("fuseclient.pyfuse3_driver", "pyfuse3"), ("metrics.tracing", "opentelemetry.trace"), ("csi.api", "lightkube")],
)
def test_the_error_for_a_missing_optional_library_includes_the_import_failure(
    monkeypatch: pytest.MonkeyPatch, module: str, library: str
) -> None:
    monkeypatch.setitem(sys.modules, library, None)
    monkeypatch.delitem(sys.modules, f"keelfs.{module}", raising=False)
    with pytest.raises(ClientError) as raised:
        importlib.import_module(f"keelfs.{module}")
    assert f"({raised.value.__cause__})" in str(raised.value)
    assert ("gcc, pkg-config and libfuse3-dev" in str(raised.value)) == (library == "pyfuse3")
