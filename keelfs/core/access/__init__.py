"""Grants: what an identity may do, and how the state stores that."""
