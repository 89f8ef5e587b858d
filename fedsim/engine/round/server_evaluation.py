"""Evaluate the server's models: on the hosts, in a background thread, or at once."""

from __future__ import annotations

from concurrent.futures import Executor
from time import perf_counter

from fedsim.engine.experiment.client_evaluation import evaluate_models
from fedsim.engine.experiment.host_evaluation import EvaluationOnWorkers
from fedsim.engine.round.loop import AnyRoundLoop, Evaluation, PendingEvaluation
from fedsim.engine.round.plugin_metrics import PluginMetrics
from fedsim.metrics.measured.learning import LATEST
from fedsim.server.base import ServerState, ServerStrategy


class ServerEvaluation:
    """Starts the evaluations of a run. `executor` is a thread that evaluates while the next round trains."""

    def __init__(
        self, loop: AnyRoundLoop, strategy: ServerStrategy, metrics: PluginMetrics, executor: Executor | None
    ) -> None:
        self._loop = loop
        self._strategy = strategy
        self._metrics = metrics
        self._executor = executor
        self._hosts = EvaluationOnWorkers(loop.experiment, loop.grid)
        self._last_end = perf_counter()

    def begin(self, round: int, scored: ServerState, for_summary: dict[str, float]) -> PendingEvaluation:
        """Evaluate the models of `scored`. If that holds an average, also score the latest model on the test set."""
        loop = self._loop
        experiment = self._loop.experiment
        progress = self._loop.progress
        # The models are taken now, because the next round changes the state while the thread evaluates.
        shared_models = self._strategy.list_models(scored)
        models = [(experiment.trainer.build_full_model(params), members) for params, members in shared_models]
        latest = None if scored is progress.server else experiment.trainer.build_full_model(progress.server.params)
        evaluator = experiment.evaluator
        per_client = experiment.client_evaluation
        is_between = 0 < round < experiment.scenario.rounds
        can_overlap = self._executor is not None and is_between and not loop.awaits_evaluations
        # The rounds up to the next evaluation will take about as long as those since the last one.
        background_s = perf_counter() - self._last_end if can_overlap else 0.0
        run = self._hosts.run if self._hosts.should_evaluate_on_hosts(background_s) else None
        # The clients' state changes in the next round too, so the nodes evaluate now.
        began = perf_counter()
        from_nodes = loop.score_clients(round, shared_models)
        from_hooks = {}
        if experiment.evaluation_hooks:
            server = experiment.create_server_context(round, scored.params)
            from_hooks = self._metrics.run_hooks(experiment.evaluation_hooks, server, experiment.data.test)
        earlier_s = perf_counter() - began

        def evaluate() -> Evaluation:
            start = perf_counter()
            vectors = {}
            metrics, class_counts = evaluate_models(evaluator, experiment.population, models, run)
            if latest is not None:
                beside, _ = evaluate_models(evaluator, experiment.population, [(latest, None)], run)
                metrics |= {LATEST + name: value for name, value in beside.items()}
            if per_client is not None:
                statistics, scores = per_client.evaluate(models, round, run, progress.totals.last_seen, from_nodes)
                metrics = metrics | statistics
                vectors = scores.to_named_arrays()
            seconds = perf_counter() - start
            self._hosts.record_duration(seconds)
            return Evaluation(metrics | from_hooks, earlier_s + seconds, vectors, for_summary, class_counts)

        result: PendingEvaluation
        if self._executor is not None and run is None:
            result = self._executor.submit(evaluate)
        else:
            loop.report_background_evaluations(wait=True)  # The thread uses the same evaluator.
            result = evaluate()
        self._last_end = perf_counter()
        return result
