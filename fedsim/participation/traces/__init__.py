"""Read the log of a real fleet, and replay it as the availability of the clients."""
