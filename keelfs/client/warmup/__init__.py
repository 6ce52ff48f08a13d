"""Fills the disk cache before programs need the data: on request (`keelfs warmup`), and by learning from their reads."""
