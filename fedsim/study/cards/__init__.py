"""`fedsim reproduce`, and what it adds to a comparison: recorded runs, parts, added methods and the time left."""
