"""Limits per identity, and fair shares of the leader (docs/decisions/0052-limits-and-fair-shares.md)."""
