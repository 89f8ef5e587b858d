"""The server: it aggregates the clients' updates, updates the global model, and measures bias and variance."""
