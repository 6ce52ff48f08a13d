"""The leader's execution of lifecycle policies (docs/concepts/policies.md).

runner.py schedules the work, and keelfs/core/lifecycle/ has the rules.
"""
