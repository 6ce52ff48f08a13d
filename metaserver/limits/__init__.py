"""What operations cost, and the arithmetic of fair shares
(docs/internals/decisions/0052-limits-and-fair-shares.md).

These rules know nothing of streams. session/turns.py and session/budgets.py apply them.
"""
