"""Repairs a damaged state: plan.py computes the changes, ops/repair.py applies them."""
