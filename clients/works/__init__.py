"""Built-in alternatives to local SGD, one per file. They use the same interface as a user's class.

A module here that defines a `TrainingMethod` with a `name` field is found automatically: `client: {work: <name>}`.
"""
