"""Let one thread at a time build a syntax tree.

Before Python 3.11.8, all threads share a counter there, and overlapping calls raise SystemError (CPython's gh-106905).
"""

from threading import RLock

PARSER_LOCK = RLock()
"""Hold it around `ast.parse`, and when `inspect` looks for the source of a class."""
