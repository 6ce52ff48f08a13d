"""Data lifecycle: how files are selected, and what the policies of directories do with them (docs/concepts/policies.md).

Read selection.py and rules.py first. due.py applies them to the files that walk.py finds. The others:

    amounts.py            the sizes and ages in a policy's text
    clock.py, uses.py     which times are certainly old; when files were last read
    units.py, series.py   what a rule with keep=N treats as one checkpoint; which of these it keeps
    policy_index.py       the directories that have policies
    classes.py            the storage classes of a store, and their prices
    slice_classes.py      the class of each slice
    new_data.py           the class of new slices
    move_plan.py          which slices a pass moves
    usage_terms.py        the terms of `keelfs usage`
"""
