"""Each file that a user may bring is UTF-8, or has the key `encoding`. No encoding is guessed."""

import json

import numpy as np
import pytest

from fedsim.core import ScenarioError
from fedsim.engine.experiment import build_experiment
from fedsim.scenario import from_dict

SITES = ("Plzeň", "Přerov", "Třebíč")
TABLE = "site,a,y\n" + "".join(f"{SITES[k % 3]},{k * k % 7},{('zdravý', 'chřipka')[k % 2]}\n" for k in range(30))
BASE = {
    "name": "czech",
    "rounds": 2,
    "data": {"dataset": "table", "path": "sites.csv", "label": "y", "client": "site"},
    "model": {"name": "linear"},
}
GOSSIP = {"name": "gossip"}


def write_rows(header, *rows):
    return header + "\n" + "".join(f"{site},{row}\n" for site, row in zip(SITES, rows, strict=True))


def list_cohorts(experiment):
    return [experiment.process.cohort(round).tolist() for round in range(1, 20)]


# The file's text, the sections for the given keys of the file, and what the file decides.
FILES = {
    "table": (TABLE, lambda keys: {"data": BASE["data"] | keys("path")}, lambda one: one.data.values.tolist()),
    "text": (
        "ok\n" + "Příliš žluťoučký kůň\n" * 20,
        lambda keys: {"data": {"dataset": "text", "window": 4, "clients": 2} | keys("path"), "model": {"name": "lstm"}},
        lambda one: one.data.x.tolist(),
    ),
    "split": (
        json.dumps({site: [*range(k, 24, 3)] for k, site in enumerate(SITES)}, ensure_ascii=False, indent=1),
        lambda keys: {
            "data": BASE["data"] | {"client": None, "features": ["a"], "partition": {"kind": "indices"} | keys("path")}
        },
        lambda one: one.scenario.data.partition.list_client_names(),
    ),
    "log": (
        write_rows("client,start_s,end_s", "0,2", "1,3", "2,5"),
        lambda keys: {"participation": {"kind": "trace", "round_s": 1} | keys("file")},
        list_cohorts,
    ),
    "matrix": (
        write_rows("client,r1,r2", "1,0", "0,1", "1,1"),
        lambda keys: {"participation": {"kind": "schedule"} | keys("file")},
        list_cohorts,
    ),
    "probabilities": (
        write_rows("client,p", 0.2, 0.9, 0.5),
        lambda keys: {
            "participation": {"kind": "bernoulli", "probabilities": {"law": "table", "column": "p"} | keys("file")}
        },
        list_cohorts,
    ),
    "devices": (
        write_rows("client,steps_per_s,up_bytes_per_s,down_bytes_per_s", "1,9,9", "2,9,9", "3,9,9"),
        lambda keys: {"devices": keys("file")},
        lambda one: one.clock.steps_per_s.tolist(),
    ),
    "edges": (
        "source,target\nPlzeň,Třebíč\nTřebíč,Přerov\n",
        lambda keys: {"strategy": GOSSIP | {"topology": {"kind": "edges"} | keys("path")}},
        lambda one: one.scenario.strategy.topology.get_graph(one.environment_info, 1).senders.tolist(),
    ),
}


def describe(kind, folder, written, **stated):
    """Write the files, and return the scenario as a mapping."""
    text, sections, _ = FILES[kind]
    (folder / "sites.csv").write_text(TABLE, "utf-8")
    (folder / f"{written}.txt").write_text(text, written)
    return BASE | {"folder": str(folder)} | sections(lambda key: {key: f"{written}.txt", **stated})


def read(kind, folder, written, **stated):
    return FILES[kind][2](build_experiment(from_dict(describe(kind, folder, written, **stated))))


@pytest.mark.parametrize("kind", FILES)
def test_a_file_in_another_encoding_is_refused_until_its_key_is_set(kind, tmp_path):
    expected = read(kind, tmp_path, "utf-8")
    np.testing.assert_equal(read(kind, tmp_path, "utf-8-sig"), expected)
    for encoding, line in ("cp1250", 2), ("utf-16", 1), ("utf-16-le", r"\d+"):
        with pytest.raises(ScenarioError, match=rf"(line {line} of \S+|\.txt:{line}:1): .*`encoding`") as error:
            read(kind, tmp_path, encoding)
        assert error.value.exit_code == 2
        np.testing.assert_equal(read(kind, tmp_path, encoding, encoding=encoding), expected)


@pytest.mark.parametrize("kind", FILES)
@pytest.mark.parametrize("stated", ["cp1250", "klingon"])
def test_a_wrong_encoding_of_a_utf_8_file_is_refused(kind, stated, tmp_path):
    with pytest.raises(ScenarioError, match="encoding"):
        read(kind, tmp_path, "utf-8", encoding=stated)
