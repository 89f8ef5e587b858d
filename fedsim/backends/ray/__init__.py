"""The Ray backend, which trains clients in Ray actors on this machine or on a cluster."""
