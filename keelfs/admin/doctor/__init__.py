"""`keelfs doctor`: probes gather facts, pure rules judge them, and a bundle packs the result for support."""
