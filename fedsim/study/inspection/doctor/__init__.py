"""`fedsim doctor`: test an installation. Start at `examination.py`."""
