"""Hyperparameter optimization: searches with Optuna, and grid tuning for each method of a comparison."""
