"""The base class of the harness's exceptions."""

from __future__ import annotations


class HarnessError(Exception):
    """Base class of the harness's exceptions."""
