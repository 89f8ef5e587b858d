"""Profile a few rounds of a run, and plot their phases."""
