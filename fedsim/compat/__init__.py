"""Tables of old names."""
