"""Up to release 0.12, fedsim guessed how to read labels, codes and padding, and at most warned. Today keys say it."""

from __future__ import annotations

from typing import Any

from fedsim.core.config.key_history import KEY_HISTORY
from fedsim.core.run_files import SUMMARY_FILE
from fedsim.scenario.migrations.stored_run import StoredRun
from fedsim.system.files import read_json

_ONE_SIDED = {"f1", "f1_binary", "recall", "precision", "average_precision"}


def keep_former_readings(scenario: dict[str, Any], stored: StoredRun) -> None:
    """A likely code was a value, similar labels were classes of their own, and LEAF's windows could overlap."""
    data = scenario["data"]
    if data["dataset"] == "leaf":
        data["allow_overlap"] = True
    if data["dataset"] != "table":
        return
    if data.get("missing_values") is None:
        data["missing_values"] = []
    names = [name for name in stored.read_preprocessing().get("classes") or () if isinstance(name, str)]
    if names:
        from fedsim.data.reading.similar_labels import list_doubtful_labels

        if doubtful := list_doubtful_labels(names):
            data["rename_labels"] = {name: name for name in doubtful} | (data.get("rename_labels") or {})


def keep_scaled_categories(scenario: dict[str, Any], stored: StoredRun) -> None:
    """One-hot columns were standardized like numbers."""
    if scenario["data"]["dataset"] == "table":
        scenario["data"]["scale_categories"] = KEY_HISTORY["TableOptions"]["scale_categories"]


def keep_scaled_scores(scenario: dict[str, Any], stored: StoredRun) -> None:
    """The metrics of a scaled label were in standard deviations."""
    if scenario["data"]["dataset"] == "table" and scenario["data"].get("scale_label"):
        scenario["data"]["scale_scores"] = True


def keep_former_task(scenario: dict[str, Any], stored: StoredRun) -> None:
    """Whole numbers were classes, the alphabet chose the positive one, padding counted, and accuracy ranked."""
    task = scenario.get("task") or {}
    record = stored.read_preprocessing()
    summary = read_json(stored.folder / SUMMARY_FILE)
    former = {
        "loss": _find_loss(scenario, record, "test_accuracy" in summary.get("final", {})),
        "positive": _find_positive(task, record),
        "ignore_index": -100 if _may_have_padding(scenario, record) else None,
        # A regression scored its clients by the first of these.
        "metrics": ["mse", "mae", "r2"] if summary.get("judged", {}).get("metric") == "mse" else None,
        "score": _find_score(scenario, task),
        "output_scale": _find_output_scale(scenario, task, record.get("model") or {}),
    }
    if changes := {key: value for key, value in former.items() if value is not None and task.get(key) is None}:
        scenario["task"] = task | changes


def _find_loss(scenario: dict[str, Any], record: dict[str, Any], has_accuracy: bool) -> str | None:
    classes = record.get("classes") or ()
    if record.get("model", {}).get("target_shape") or any(isinstance(name, str) for name in classes):
        return None
    if scenario["model"]["name"] == "linear-regression":
        return "cross_entropy" if classes or has_accuracy else None
    is_numbered = not classes or (classes[0] >= 0 and classes[-1] - classes[0] < len(classes))
    return None if is_numbered or len(classes) <= 2 else "cross_entropy"


def _find_positive(task: dict[str, Any], record: dict[str, Any]) -> Any:
    classes: list[Any] = record.get("classes") or []
    is_used = _ONE_SIDED & {task.get("score"), *_list_metrics(task)} or "pos_weight" in str(task.get("loss"))
    if not is_used or len(classes) != 2:
        return None
    return classes[1] if isinstance(classes[1], str) or classes[0] > 0 else None


def _find_output_scale(scenario: dict[str, Any], task: dict[str, Any], model: dict[str, Any]) -> str | None:
    """A last sigmoid or softmax was read as logits, and the outputs under a user's loss were scored as they are."""
    if ":" not in str((task.get("loss") or {}).get("kind")):
        return "logits" if ":" in scenario["model"]["name"] and model.get("scale") == "logits" else None
    is_regression = model.get("meaning") == "numbers" and not model["num_classes"]
    return model.get("scale") if is_regression or model.get("scale") == "logits" else None


def _may_have_padding(scenario: dict[str, Any], record: dict[str, Any]) -> bool:
    model = record.get("model")
    if not model or scenario["data"]["dataset"] in ("text", "shakespeare", "leaf", "table"):
        return False
    has_steps = len(model["target_shape"]) == 1 and model["num_classes"] > 0
    return bool(has_steps and (model["tokens"] or model["fields"]) and scenario["model"]["name"] != "huggingface")


def _find_score(scenario: dict[str, Any], task: dict[str, Any]) -> str | None:
    # `task.score` would also replace the first metric as the clients' score.
    if (scenario.get("evaluate") or {}).get("clients") is not None:
        return None
    return "accuracy" if "accuracy" in _list_metrics(task)[1:] else None


def _list_metrics(task: dict[str, Any]) -> list[str]:
    return [one["kind"] if isinstance(one, dict) else one for one in task.get("metrics") or ()]
