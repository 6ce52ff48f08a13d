"""The operations: functions `(txn, ctx, op) -> Result`, listed in OPS of machine.py. Each checks first, then writes."""
