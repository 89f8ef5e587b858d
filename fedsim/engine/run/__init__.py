"""The life cycle of a run: its folder, its session, and how it is resumed."""
