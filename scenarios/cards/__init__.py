"""Scenarios that reproduce published experiments and state their claims. `fedsim reproduce` runs them."""
