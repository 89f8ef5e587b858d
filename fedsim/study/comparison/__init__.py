"""Compare methods on the same seeds, data and availability. Start at `compare.py`.

Stored runs get a verdict too, so it is in `fedsim/analysis/views/verdict.py`, below this layer.
"""
