"""The server: the Flower `Strategy` that wraps every rule, aggregation, the model update and the probe."""
