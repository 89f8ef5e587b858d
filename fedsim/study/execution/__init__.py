"""Train the runs of a study, here or on a cluster, and reuse those that have finished. Start at `runner.py`."""
