# yaml-language-server: $schema=schema.json
# A FedStale run that is small enough to check by hand. The model is one number (the point), which starts at 4.
# Three clients with optima (centers) 0, 2 and 6 take part as follows:
#
#   round      1      2      3      4       5
#   clients    0 1    0 2    none   0 1     2
#   point      8/3    77/18  25/6   115/36  100/27
#
# A client's update delta_i is half of the distance from the point to its center. FedStale moves the point by
#   the sum over participants of (1/3) / p_i * (delta_i - 0.5 * memory_i), plus 0.5 * the mean of all memories,
# where memory_i is the client's previous update and p_i its participation probability.
# In round 3, no client takes part, and the previous updates alone move the point.

name: toy
rounds: 5

data: {dataset: quadratic, centers: [[0.0], [2.0], [6.0]]}

model: {name: point, init: [4.0]}

client: {local_steps: 1, lr: 0.5}

participation: {kind: schedule, cohorts: [[0, 1], [0, 2], [], [0, 1], [2]]}

strategy: {name: fedstale, beta: 0.5, probabilities: [1.0, 0.5, 0.25]}

evaluate: {every: 1}
