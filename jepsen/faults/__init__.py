"""The faults, with one module per target. Each function injects one fault, and mending.py heals them all."""
