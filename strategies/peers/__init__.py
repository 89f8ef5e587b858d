"""Building blocks of decentralized training: mixing weights and asynchronous messaging."""
