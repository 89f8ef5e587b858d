"""Test metrics for each domain of the data."""

from __future__ import annotations

from fedsim.metrics.metric import DETAIL, define_multi_valued_metric

_WHERE = "on the test examples of one domain of the partition `domains`, or of one angle of `rotation`"

METRICS = (
    define_multi_valued_metric(
        "domain_accuracy", "1", f"accuracy {_WHERE}", "higher", ("labels",), most=1.0, shown_in=DETAIL, model="global"
    ),
    define_multi_valued_metric("domain_loss", "1", f"loss {_WHERE}", "lower", shown_in=("terminal",), model="global"),
)
