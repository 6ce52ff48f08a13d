"""What every layer may use: errors, logging, clocks, tasks. Nothing here knows what a volume is."""
