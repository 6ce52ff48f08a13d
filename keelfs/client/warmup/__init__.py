"""Fills the disk cache before programs need it: on request (`keelfs warmup`), and from what readers do."""
