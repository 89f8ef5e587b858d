"""The schedule of an asynchronous, buffered server: which client trains from which model version, and when."""
