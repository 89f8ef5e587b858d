"""Time every built-in method, and the manual's own hooks: `python -m benchmarks.width [CASE ...]`.

In each round, 10 of 50 clients take five steps of 16 examples, on the serial engine with its default nodes. A client
has 100 examples, mostly of a few classes. Only the cases of metrics evaluate, and they do so in every round.

A case's *cost* is the CPU time of its round over that of FedAvg's. Its *speed* is the CPU time of a plain PyTorch loop
of the same method over fedsim's. Both are medians of three turns of a few rounds, after one turn to warm up. The speed
*from round 1* compares the sums of all turns, and so includes the time to record a hook. The plain loop takes its turns
between fedsim's, in a process of its own. A further run of two rounds checks that both sides compute the same weights.
"""
