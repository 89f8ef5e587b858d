"""The names in a run's folder, and what is done with each. `fedsim.run_folder` reads and writes them."""

SCENARIO_FILE = "scenario.yaml"
METADATA_FILE = ".run.json"
DEPLOYMENT_FILE = "deployment.json"
REPLAY_FILE = "replay.yaml"
"""What a Flower deployment has in place of the scenario and the metadata."""
INITIAL_MODEL_FILE = "initial.safetensors"
"""A deployment's model before round 1."""
SUMMARY_FILE = "summary.json"
ROUNDS_FILE = "rounds.csv"
SCALARS = "scalars.csv"
CLIENT_VALUES = "client_values.csv"
EVENT_LOG = "events.jsonl"
HIDDEN_EVENT_LOG = ".events.jsonl"
"""The log's name while a custom sink may need the usual one."""
PARAMS_FILE = "params.npz"
CLIENT_MODELS_FILE = "clients.npy"
COHORTS_FILE = "cohorts.npz"
"""The clients that a selector chose in each round, as a schedule file."""
POPULATION_FILE = "population.npz"
BRANCH_FILE = "branch.npz"
PREPROCESSING_FILE = "preprocessing.json"
EXAMPLES_FILE = "examples.npz"
LOCK_FILE = ".lock"
ERROR_LOG = "error.log"
RAY_LOG = "ray.log"
SPOOL_FILE = "spool.jsonl"
SERVICE_SPOOL_FILE = "spool-service.jsonl"
CODE_FOLDER = "code"
ADAPTER_FOLDER = "adapter"
MERGED_MODEL_FOLDER = "merged"
CHECKPOINT_FOLDER = "checkpoints"
MANIFEST_FILE = "manifest.json"
"""The file in each checkpoint that names its run."""
MEMORY_FOLDER = "memory"
INPUTS_FOLDER = "inputs"
"""The input files of a run that was restored from remote storage."""
BACKUP_FOLDER = ".earlier"
NEW_ID_NOTE = ".new-id.json"
"""It exists while a copy gets an id of its own."""
USER_FILES_NOTE = ".user-files.json"
"""Lists the user's files under a run's names while no summary tells them from the run's."""
TRACKER_FOLDERS = ("tensorboard", "wandb")

ROUND_TABLES = (ROUNDS_FILE, SCALARS, CLIENT_VALUES)
"""The files whose lines begin with their round."""
_RESULTS = (SCENARIO_FILE, METADATA_FILE, *ROUND_TABLES, EVENT_LOG, PARAMS_FILE, CLIENT_MODELS_FILE)
BACKED_UP_FILES = (*_RESULTS, COHORTS_FILE)
"""What a resumed run overwrites, and therefore keeps in `BACKUP_FOLDER` until it ends."""
CHECKSUMMED_FILES = (*_RESULTS, PREPROCESSING_FILE, EXAMPLES_FILE, POPULATION_FILE, BRANCH_FILE, COHORTS_FILE)
OPTIONAL_FILES = (CLIENT_MODELS_FILE, COHORTS_FILE, SCALARS, CLIENT_VALUES, EXAMPLES_FILE, BRANCH_FILE)
"""What only some runs write. The others leave these names to the user."""
CHECKSUMMED_FOLDERS = (CODE_FOLDER, ADAPTER_FOLDER, MERGED_MODEL_FOLDER, CHECKPOINT_FOLDER)
RUN_OUTPUT_NAMES = (
    *CHECKSUMMED_FILES,
    *CHECKSUMMED_FOLDERS,
    SUMMARY_FILE,
    HIDDEN_EVENT_LOG,
    LOCK_FILE,
    ERROR_LOG,
    BACKUP_FOLDER,
    NEW_ID_NOTE,
    USER_FILES_NOTE,
    RAY_LOG,
    SPOOL_FILE,
    SERVICE_SPOOL_FILE,
    "spool-service.refused",
    MEMORY_FOLDER,
    *TRACKER_FOLDERS,
)
"""All that a run writes into its folder. `--overwrite` removes only these, and keeps the user's files among them."""
