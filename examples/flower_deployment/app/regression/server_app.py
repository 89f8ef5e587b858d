"""A ServerApp that trains every connected client, and continues when it is submitted again."""

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Context, MetricRecord
from flwr.serverapp import Grid, ServerApp

import fedsim.flower
from regression.task import CLIENTS, FEATURES, compute_loss

app = ServerApp()


def evaluate(round: int, arrays: ArrayRecord) -> MetricRecord:
    """Return the loss over all clients."""
    weight = arrays["weight"].numpy()
    return MetricRecord({"loss": sum(compute_loss(weight, client) for client in range(CLIENTS)) / CLIENTS})


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Train up to the configured round."""
    config = context.run_config
    strategy = fedsim.flower.strategy(
        config["strategy"],
        num_clients=CLIENTS,
        probabilities=[1.0, 0.8, 0.6] if config["strategy"] == "fedstale" else None,
        participation={"kind": "full"},
        min_available_nodes=1,
        fraction_evaluate=0.0,
        out=config["out"],
    )
    strategy.start(
        grid=grid,
        initial_arrays=ArrayRecord({"weight": Array(np.zeros((1, FEATURES), np.float32))}),
        num_rounds=config["num-server-rounds"],
        timeout=config["timeout"],
        train_config=ConfigRecord({"lr": 0.05}),
        evaluate_fn=evaluate,
    )
