"""The CSI controller service. It keeps no state of its own: its records are in the KeelFS volumes (catalog.py)."""
