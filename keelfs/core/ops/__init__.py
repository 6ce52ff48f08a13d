"""The operations, one per file: `apply(txn, ctx, op) -> Result`, dispatched by machine.py. Each checks first, then writes."""
