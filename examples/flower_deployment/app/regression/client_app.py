"""An ordinary ClientApp, with one mod."""

from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from fedsim.flower import identity_mod
from regression.task import compute_loss, load_data

app = ClientApp(mods=[identity_mod()])


@app.train()
def train(message: Message, context: Context) -> Message:
    """Take five gradient steps on the local data."""
    client = context.node_config["partition-id"]
    features, targets = load_data(client)
    weight = message.content["arrays"]["weight"].numpy()
    for _ in range(5):
        gradient = 2 * (features @ weight.T - targets).T @ features / len(features)
        weight = weight - message.content["config"]["lr"] * gradient
    metrics = MetricRecord({"num-examples": len(features), "train_loss": compute_loss(weight, client)})
    return Message(RecordDict({"arrays": ArrayRecord({"weight": Array(weight)}), "metrics": metrics}), reply_to=message)
