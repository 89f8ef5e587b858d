"""Compare methods on the same seeds, data and availability. Start at `compare.py`."""
