"""`fedsim check`: test a user's component. Start at `conformance.py`."""
