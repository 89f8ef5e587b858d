"""Commands that run studies (compare, sweep, phase, reproduce) or examine one run or plugin."""
