"""Scheduling for asynchronous training: when each client trains, and from which version of the global model."""
