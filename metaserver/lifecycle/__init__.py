"""The leader's work for data that ages (docs/concepts/policies.md). runner.py starts it; keelfs/core/lifecycle/ has the
rules."""
