"""`keelfs doctor`: probes gather facts, pure rules evaluate them, and a support bundle packs the results."""
