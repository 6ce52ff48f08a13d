"""Limits per identity, and fair shares of the leader (docs/internals/decisions/0052-limits-and-fair-shares.md)."""
