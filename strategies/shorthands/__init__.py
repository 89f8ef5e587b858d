"""Shorthand names for FedAvg with one addition, such as `fedprox`, `fedadam` and `scaffold`."""
