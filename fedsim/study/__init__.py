"""Studies, which consist of many runs: comparisons, cards, sweeps and phase diagrams."""
