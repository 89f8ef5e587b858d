"""What each release did differently. A stored run keeps the behaviors of the release that began it.

Code asks for a behavior by its name, and only this module relates names, releases and formats of the run folder.
The record of a run is `get_behaviors()` while it loads, `experiment.behaviors` in the engine, and `client.rules` on
hosts.

>>> Behaviors.of_release("0.3").fills_merged_cells, CURRENT.fills_merged_cells
(False, True)
"""

from __future__ import annotations

from dataclasses import dataclass, field, fields, replace
from functools import cache

RELEASES = {
    1: "0.2",
    2: "0.3",
    3: "0.4",
    4: "0.5",
    5: "0.6",
    6: "0.7",
    7: "0.8",
    8: "0.9",
    9: "0.10",
    10: "0.11",
    11: "0.12",
    12: "0.13",
}
"""The last release that wrote each format of the run folder. A run's recorded version is no guide: 0.3 says 0.2.0."""
FORMATS = {release: number for number, release in RELEASES.items()}
OLDEST_FORMAT = min(RELEASES)


@dataclass(frozen=True)
class Change:
    """A row of the table. If the old behavior `is_kept`, the runs of earlier releases continue with it."""

    release: str
    sentence: str
    is_kept: bool

    @property
    def formats(self) -> tuple[int, int]:
        """The last format of the run folder without the change, and the first with it."""
        return FORMATS[self.release] - 1, FORMATS[self.release]


def since(release: str, sentence: str) -> bool:
    """Declare a behavior that the runs of earlier releases continue without."""
    return field(default=True, metadata={"change": Change(release, sentence, is_kept=True)})


def corrected_in(release: str, sentence: str) -> bool:
    """Declare a correction that also applies to the further rounds of earlier runs."""
    return field(default=True, metadata={"change": Change(release, sentence, is_kept=False)})


@dataclass(frozen=True, kw_only=True, repr=False)
class Behaviors:
    """The behaviors with which a run began. A new run has all, and `a & b` has those that both have."""

    # Reading tables and texts
    compares_cells_as_written: bool = since(
        "0.3",
        "Client IDs and text labels of a table are compared as written, and rows of totals and repeated headers are "
        "skipped.",
    )
    infers_thousands_points: bool = since(
        "0.3", "In a table with decimal commas or semicolons, the point in 1.234 may separate thousands."
    )
    skips_byte_order_mark: bool = since(
        "0.3", "A text file's encoding is detected, and its byte order mark is not a token."
    )
    keeps_text_rows: bool = since("0.4", "A table of texts keeps every row, and its spaces and quotes, as written.")
    strips_final_semicolons: bool = since("0.8", "A semicolon that ends a table's line is no part of a number.")
    keeps_typed_cells: bool = since(
        "0.4", "Values from JSON, Parquet and workbooks stay as written, so 0.125 does not become `0.1250`."
    )
    reads_json_arrays: bool = since("0.4", "A JSON array of rows is read as a table.")
    fills_merged_cells: bool = since("0.4", "A merged cell of a workbook gives its value to every cell that it covers.")
    skips_summary_rows: bool = since(
        "0.4", "A table's last rows of averages and other statistics are skipped, like a row of totals."
    )
    skips_rows_of_units: bool = since("0.9", "A row of units under a data table's header is skipped.")
    checks_order_of_times: bool = since(
        "0.9", "A log's times are read in a format that keeps its rows in order, as for 23-01-31 or 01012023."
    )
    carries_readings_forward: bool = since(
        "0.9", "With `window`, `missing: impute` carries the last reading forward, instead of using one median for all."
    )
    keeps_unknown_labels: bool = since(
        "0.12", "Under `task.ignore_index`, a row that lacks some of its labels trains on the others."
    )
    fits_without_held_out_clients: bool = since(
        "0.12", "The clients of `evaluate.held_out` shape no scaling, imputed value, category or class weight."
    )

    # Reading images and arrays
    ignores_masked_targets: bool = since("0.3", "Losses and metrics ignore a target of -100, as in PyTorch.")
    skips_wrapper_folders: bool = since(
        "0.4", "A folder called `images` below each class, as in Tiny ImageNet, is not a class."
    )
    merges_class_spellings: bool = since(
        "0.4", "Class folders of different clients that differ only in case are one class."
    )
    sorts_folders_by_number: bool = since(
        "0.4", "Numbered folders are in numeric order, so `site2` comes before `site10`."
    )
    detects_pixel_format: bool = since(
        "0.4", "Images of 16 bits are scaled by the bits in use, and transparent images get a background."
    )
    moves_channels_of_volumes: bool = since(
        "0.5", "`layout: channels_last` also applies to volumes that are read on demand."
    )
    moves_targets_with_images: bool = since("0.5", "Masks and maps are cropped, flipped and rotated with their images.")
    detects_mask_folders: bool = since(
        "0.6", "Folders called `images` and `masks` are segmentation data, and not two classes."
    )
    splits_saved_examples: bool = since(
        "0.6",
        "A split file counts the examples as they were saved, and its keys `train`, `val` and `test` are not clients.",
    )

    # Pretrained models
    hashes_used_model_files: bool = since(
        "0.4", "Only the files that a model from the hub uses are part of a run's hash."
    )
    follows_model_conventions: bool = since(
        "0.4",
        "A pretrained model gets its tokenizer's inputs and padding, and keeps a trained head that names all classes.",
    )
    spells_out_end_tokens: bool = since(
        "0.11", "For BART's and T5's classifiers, an end token inside some of the texts is read as ordinary characters."
    )

    # Participation and time
    matches_client_names: bool = since(
        "0.6", "A row of an availability matrix, trace, device file or graph goes to the client that it names."
    )
    detects_client_column: bool = since(
        "0.7", "An availability matrix's column `client` is not a round, even if it holds only 0 and 1."
    )
    schedules_counted_bytes: bool = since(
        "0.4", "The arrivals at a buffered server follow from the message sizes that the byte counts report."
    )
    times_counted_bytes: bool = corrected_in(
        "0.4", "The simulated clock charges the message sizes that the byte counts report."
    )
    counts_discarded_replies: bool = corrected_in("0.4", "`bytes_up` counts replies that were sent and then discarded.")
    skips_only_punctual_clients: bool = corrected_in(
        "0.5", "Under a deadline, optimal sampling counts a client as skipped only if it would have been in time."
    )
    invites_within_groups: bool = since(
        "0.8", "`invite` keeps the size of a `uniform` cohort if groups join, leave or have their own participation."
    )
    draws_lots_for_ties: bool = since(
        "0.8", "Under `invite`, a lot decides between replies that arrive together, instead of the lower client ID."
    )
    limits_absent_clients: bool = since("0.8", "`late: partial` also limits the clients that train while absent.")
    counts_time_on_log: bool = since("0.10", "With a trace, `virtual_s` is the time on the log, including the waiting.")
    shifts_copies_by_weeks: bool = since(
        "0.10", "In a log of at least three weeks, copies of a device are shifted by whole weeks."
    )
    peers_stay_for_messages: bool = since(
        "0.10", "Under `dropouts`, a gossip client must also stay for one upload and one download."
    )
    finds_duration_units: bool = since(
        "0.11", "The unit of a log's durations may stand anywhere in the column's name, as in `ms_played`."
    )
    reads_times_like_column: bool = since(
        "0.11", "`test_after` and `between` are read like their column, so 2020 is a year if the column has dates."
    )
    knows_untrained_users: bool = since(
        "0.11", "A file may name users without a training row, and neither they nor `validation` change its reading."
    )
    knows_parts_of_logs: bool = since("0.12", "The files into which Spark or pyarrow has split a log are no devices.")
    keeps_time_budget: bool = since(
        "0.11", "No round starts after `stop.max_virtual_s`, even if the server has waited for clients."
    )
    bills_requested_vectors: bool = since("0.8", "A rule that never requests the update does not upload it.")

    # Training and aggregation
    normalizes_fednova_steps: bool = corrected_in(
        "0.3", "FedNova accounts for momentum, a proximal term and a per-step schedule."
    )
    hides_held_out_clients: bool = since("0.4", "Strategies, the probe and EF21-W do not count the held-out clients.")
    head_by_order: bool = since(
        "0.4", "The default head of a model is the layer that runs last, instead of the one declared last."
    )
    refreshes_scaffnew_updates: bool = corrected_in(
        "0.4", "Scaffnew keeps stored updates current in rounds without communication."
    )
    rescales_from_training_rate: bool = corrected_in(
        "0.4", "A buffered server rescales a stored update from the learning rate that produced it."
    )
    omits_poisoned_buffers: bool = corrected_in(
        "0.5", "The mean of the buffers leaves out attackers that poison their batches."
    )
    waits_for_changed_model: bool = since("0.6", "Early stopping does not count rounds that leave the model unchanged.")

    # Gossip
    counts_gossip_traffic: bool = corrected_in(
        "0.4", "Gossip's bytes and simulated time describe the messages between neighbors."
    )
    weights_gossip_clients: bool = corrected_in(
        "0.4", "Gossip follows `weights: examples`, and applies a deadline or `invite` to the training time alone."
    )
    reads_edge_columns: bool = since(
        "0.7", "An edge list's further columns count, so directed edges carry models one way."
    )
    drops_undeliverable_models: bool = since(
        "0.7", "Asynchronous gossip keeps no models for a client that has left for good."
    )
    offers_pulls: bool = since("0.7", "Gossip has the option `rejoin: pull`.")
    respects_own_rejoin: bool = since("0.8", "A subclass's own option `rejoin` does not turn on gossip's pulls.")
    reads_type_of_rejoin: bool = since(
        "0.9", "A subclass's `rejoin` is gossip's built-in option if it has that option's type, in any spelling."
    )
    keeps_options_with_old_names: bool = corrected_in(
        "0.9", "A plugin's option, such as `idle: int`, overrides no member of another type that once had its name."
    )
    reports_isolation: bool = since("0.7", "Gossip reports `isolated_fraction`.")
    reports_gossip_bias: bool = since("0.8", "Gossip reports `objective_tv` and `group_weight`.")
    gossips_on_gpu: bool = since("0.8", "On a GPU, gossip merges and corrects the models there, instead of with NumPy.")
    reads_times_in_one_format: bool = since("0.8", "All times in a list of contacts have the same decimal mark.")
    rescales_spectral_gap: bool = since(
        "0.7", "The spectral gap of a small graph that mixes fast is free of rounding noise."
    )
    solves_spectral_gap: bool = corrected_in(
        "0.7", "The spectral gap of more than 256 clients is accurate for graphs that mix slowly."
    )

    # Reported metrics
    scores_own_test_examples: bool = since(
        "0.4", "A client is scored on its own test examples, if the data say which those are."
    )
    fine_tunes_at_base_rate: bool = since(
        "0.4", "Fine-tuning uses the learning rate `client.lr`, without its decay or schedule."
    )
    finds_class_axis_of_sequences: bool = since(
        "0.8", "Logits (batch, classes, time) are recognized, also if there are as many classes as steps."
    )
    fits_metrics_to_output: bool = since(
        "0.5", "The default metrics of a custom loss follow from the model's output as well as the targets."
    )
    reports_sampling_variance: bool = since("0.6", "A run reports `sampling_variance`.")
    reports_label_shift: bool = since("0.12", "A run reports its `label_shift`.")
    jackknifes_sampling_variance: bool = since(
        "0.7", "`sampling_variance` accounts for unequal weights, and for a limit on the cohort's size."
    )
    follows_sampling_design: bool = since(
        "0.8", "`sampling_variance` follows the declared sampling design, with its groups, late joiners and deadline."
    )
    counts_local_work: bool = since(
        "0.8", "`objective_tv`, `group_weight` and the effective weights count the local steps of each update."
    )
    ranks_by_time_online: bool = since(
        "0.9", "Under a trace, the clients' shares of time online define the tenths by which metrics are reported."
    )
    ranks_unscored_clients: bool = since(
        "0.10", "The tenths of `client_accuracy_p1` and its like are those of all clients, not only the scored ones."
    )
    reads_output_scale: bool = since(
        "0.12", "Metrics, local objectives and attacks read a model's outputs on the scale that its loss gives them."
    )
    translates_unreduced_losses: bool = since(
        "0.12", "A PyTorch loss with `reduction: none` has the metrics and the ignored labels of its mean."
    )

    # Privacy
    restricts_amplification: bool = corrected_in(
        "0.4", "The bound on epsilon uses amplification by sampling only where that holds."
    )
    plans_within_pld_precision: bool = since(
        "0.6", "The noise and the limits of a privacy budget allow for the rounding errors of `pld`."
    )
    bounds_pld_rounding: bool = corrected_in(
        "0.6", "The epsilon of `pld` is the Rényi bound for many steps and a small delta."
    )

    # Tuned studies
    keeps_written_defaults: bool = since("0.6", "An option that an entry writes at its default value is not tuned.")
    races_trials: bool = since("0.7", "The search of `tune.budget` ends with a race on further seeds.")
    climbs: bool = since("0.11", "The default search of `tune.budget` is the climb, instead of the race.")
    tunes_on_one_split: bool = since("0.7", "All trials and compared runs share one split of the test set.")
    keeps_named_rates: bool = since("0.7", "A rate that a named setting gives is not tuned.")
    offers_balance: bool = since("0.8", "Gossip has the option `balance`, and a `cutoff` that tuning can vary.")
    skips_idle_options: bool = since("0.9", "An option that has no effect on a method is not tuned for it.")
    tunes_by_main_metric: bool = since(
        "0.10", "Tuning scores the metric that the study's tables show, which gossip does not change."
    )
    tunes_by_own_metric: bool = since(
        "0.7", "A method that does not report the study's metric is tuned by one of its own."
    )

    # Kernels and rounding
    tuned_convolutions: bool = since(
        "0.3", "Convolutional networks may use the kernels `convolution` and `tuned_sequential`."
    )
    sizes_by_memory: bool = since(
        "0.3",
        "Lanes and evaluation batches are sized by the forward pass's memory, and fine-tuning uses the module of the "
        "run's seed.",
    )
    avoids_vmap: bool = since(
        "0.4", "The kernels `dense`, `stack` and a plain loop replace `vmap` where they are faster."
    )
    stateful_lanes: bool = since("0.4", "On a GPU, networks with batch normalization or dropout train in lanes.")
    caches_features: bool = since("0.4", "The features of a frozen backbone are computed once.")
    extended_convnets: bool = since(
        "0.4", "The convolution kernels take batch normalization, functional layers, means, `len` and `view`."
    )
    special_convolutions: bool = since(
        "0.4", "Convolutions use strips and padded sides, and skip Winograd's algorithm for small batches."
    )
    tuned_evaluation: bool = since(
        "0.4", "Evaluation folds normalizations, stacks personal models, and uses batches that suit the kernel."
    )
    native: bool = since("0.5", "Clients train and evaluate with the C library.")
    chunks_dp_sgd: bool = since("0.5", "DP-SGD clips the gradients of a batch's examples in chunks.")
    extended_native: bool = since(
        "0.6",
        "The C library takes further layers, such as grouped convolutions, and models that test their input's shape.",
    )
    thorough_trials: bool = since(
        "0.6", "The trial of a kernel also compares buffers and an evaluation, and detects batch statistics."
    )
    checks_joined_lanes: bool = since("0.6", "A run's lanes are joined only where that changes no bit on this machine.")
    native_sequences: bool = since(
        "0.8", "The C library takes embeddings, recurrent layers and one-dimensional convolutions."
    )
    native_small_models: bool = since("0.9", "The C library trains a small model if no local step needs Python.")
    skips_padding: bool = since(
        "0.10", "A pretrained text model runs a batch in parts of similar length, which have their own dropout masks."
    )
    recomputes_with_same_masks: bool = corrected_in(
        "0.11", "A text model whose config.json turns on `gradient_checkpointing` is differentiated with its own masks."
    )
    draws_fast_masks: bool = since(
        "0.11", "A model that only PyTorch's modules can train draws its large dropout masks with a faster generator."
    )
    has_one_node_on_one_gpu: bool = since("0.8", "On one GPU, the default of `engine.nodes` is 1 instead of 4.")
    restores_moved_weights: bool = corrected_in(
        "0.8",
        "Methods with a frozen model, such as FedNTD and MOON, get the right gradient if the forward pass gives "
        "weights new memory, as `flatten_parameters()` does on a GPU.",
    )

    @staticmethod
    @cache
    def of_format(first_format: int | None) -> Behaviors:
        """Return the behaviors of a run that began in this format of the run folder. None stands for a new run."""
        if first_format is None:
            return CURRENT
        return Behaviors(**{name: FORMATS[change.release] <= first_format for name, change in CHANGES.items()})

    @staticmethod
    def of_release(release: str | None) -> Behaviors:
        """Return the behaviors of a release, such as "0.6". None stands for the current one."""
        return Behaviors.of_format(None if release is None else FORMATS[release])

    def __and__(self, other: Behaviors) -> Behaviors:
        return Behaviors(**{name: getattr(self, name) and getattr(other, name) for name in CHANGES})

    def __repr__(self) -> str:
        return f"Behaviors({', '.join(f'{name}=False' for name in CHANGES if not getattr(self, name))})"


CHANGES: dict[str, Change] = {row.name: row.metadata["change"] for row in fields(Behaviors)}
CURRENT = Behaviors()
KERNELS_OF_0_3 = replace(
    CURRENT,
    avoids_vmap=False,
    stateful_lanes=False,
    caches_features=False,
    extended_convnets=False,
    special_convolutions=False,
    tuned_evaluation=False,
    native=False,
    chunks_dp_sgd=False,
    extended_native=False,
    thorough_trials=False,
    checks_joined_lanes=False,
)
"""What the keyword `earlier_kernels` of release 0.4 selects."""


def began_before(first_format: int | None, version: int) -> bool:
    """Compare formats for `Experiment.began_before_format`, which programs of 0.6 may call."""
    return first_format is not None and first_format < version


def is_earlier_format(first_format: int | None) -> bool:
    """Return whether an earlier release began a run of this format."""
    return began_before(first_format, max(RELEASES))
