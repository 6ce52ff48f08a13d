"""The rules of the operations in entry.py: functions `(txn, ctx, op) -> Result`. Each checks first, then writes."""
