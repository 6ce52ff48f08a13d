"""The user's home directory."""

from __future__ import annotations

from pathlib import Path


def user_home() -> Path:
    """Return the home directory, or a nonexistent path if there is neither HOME nor a passwd entry, as in a container."""
    try:
        return Path.home()
    except RuntimeError:
        return Path("/nonexistent")
