"""The life cycle of a run: create its folder, start its workers, write its results, and resume it."""
