"""File locks."""
