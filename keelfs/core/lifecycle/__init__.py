"""Data that ages: how files are selected, and what the policies of directories do with them (docs/concepts/policies.md).

Read selection.py and rules.py first. due.py applies them to the files that walk.py finds.
"""
