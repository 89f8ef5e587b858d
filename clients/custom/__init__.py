"""Custom local training: a user's class or a Flower app trains the clients, one at a time."""
