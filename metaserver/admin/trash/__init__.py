"""The trash as the commands and the dashboard see it: removed files by their former paths.

`listing` lists and searches them. A restore selects its files (`selecting`, `hard_links`) and their moves
(`planning`, `merging`), checks the moves together (`prechecks`), and only then logs them (`restoring`).
access/trash_rights.py says what a user gets.
"""
