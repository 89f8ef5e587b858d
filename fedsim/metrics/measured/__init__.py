"""The built-in metrics, with one module per subject. Each module defines `METRICS`, a tuple of `Metric` objects.

fedsim discovers the modules automatically.
"""

SUBJECTS = (
    *("attendance", "learning", "fairness", "variance", "lora", "gossip", "traffic", "time"),
    *("clusters", "domains", "privacy", "robustness", "selection", "staleness", "sampling"),
)
"""The column order of rounds.csv. Metrics of other modules follow, ordered by module name."""
