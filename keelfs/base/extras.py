"""The optional dependencies of KeelFS. Each entry of EXTRAS is an extra in pyproject.toml."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Final

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode

#: For each extra: the feature that needs it, and the modules that `require` looks for. The extras for object stores list no
#: modules, because those stores catch the ImportError themselves.
EXTRAS: Final = {
    "azure": ("an identity in Azure", ()),
    "dashboard": ("the dashboard", ("jinja2", "starlette", "uvicorn")),
    "gateway": ("the gateway", ("a2wsgi", "starlette", "uvicorn", "wsgidav")),
    "gcs": ("a bucket in Google Cloud", ()),
    "kubernetes": ("the Kubernetes driver", ("lightkube", "starlette", "uvicorn")),
    "pyfuse3": ("--driver pyfuse3", ("pyfuse3",)),
    "tracing": ("--trace-slow", ("opentelemetry",)),
}
#: What an extra needs on the machine before it can be installed.
_BUILD_NEEDS: Final = {"pyfuse3": "gcc, pkg-config and libfuse3-dev"}


def missing(extra: str, reason: object) -> ClientError:
    """Return the error that explains how to install an extra.

    The instructions use a Git clone, because KeelFS is not on PyPI. The message quotes `reason`, the import error, because the
    extra may be installed but lack a shared library.
    """
    build = f". It is built from source, and needs {_BUILD_NEEDS[extra]}" if extra in _BUILD_NEEDS else ""
    return ClientError(
        f"{EXTRAS[extra][0]} needs the extra '{extra}' ({reason}); in a clone of KeelFS, run: uv tool install '.[{extra}]' "
        f"(or the same with pipx or pip){build}. Name the extras that you already have too, or uv removes them",
        exit_code=ExitCode.USAGE,
    )


def require(extra: str) -> None:
    """Raise ClientError unless the extra is installed. Imports nothing."""
    for module in EXTRAS[extra][1]:
        if not find_spec(module):
            raise missing(extra, f"No module named {module!r}")
