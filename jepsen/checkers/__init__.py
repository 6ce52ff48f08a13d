"""Checkers: pure functions from a history's operations to violations. Each is tested on valid and invalid histories."""
