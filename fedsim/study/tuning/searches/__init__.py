"""The searches, which decide what to try next. Each is one file that implements `search.Search`."""
