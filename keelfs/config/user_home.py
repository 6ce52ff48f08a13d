"""The user's home directory."""

from __future__ import annotations

from pathlib import Path


def user_home() -> Path:
    """Return the home directory. A user with neither HOME nor a passwd entry, as in a container, gets one that is absent."""
    try:
        return Path.home()
    except RuntimeError:
        return Path("/nonexistent")
