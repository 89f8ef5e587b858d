"""Communication graphs between clients, used by gossip and by random-walk participation."""
