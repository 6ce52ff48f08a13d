"""Mirrors: a cluster that follows another one, forwards changes to it, and can replace it."""
