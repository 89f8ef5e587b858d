"""A file that the user names as an output is replaced, but one that fedsim did not write is set aside first."""

import json
from pathlib import Path

import numpy as np
import pytest

from fedsim.cli import main
from fedsim.system.owned_files import write_named_output

SCENARIO = {
    "name": "s",
    "rounds": 2,
    "data": {"dataset": "npz", "path": "rows.npz", "clients": 2},
    "model": "linear",
    "engine": {"kind": "serial", "nodes": 1},
}
COMMANDS = {
    "export run": ".csv",
    "table run": ".md",
    "predict run rows.npz": ".csv",
    "schedule s.json": ".npz",
    "schema": ".json",
    "report run": ".html",
    "figure run": ".svg",
    "data s.json": ".png",
}


@pytest.mark.slow
def test_no_command_destroys_a_file_that_it_did_not_write():
    x = np.random.default_rng(0).normal(size=(40, 2)).astype("float32")
    np.savez("rows.npz", x=x, y=x[:, 0] > 0)
    Path("s.json").write_text(json.dumps(SCENARIO))
    assert main(["run", "s.json", "--out", "run", "--quiet"]) == 0
    for command, suffix in COMMANDS.items():
        out = Path(command.split()[0] + suffix)
        out.write_text("the only copy")
        assert main([*command.split(), "--out", str(out)]) == 0, command
        assert out.read_bytes() != b"the only copy"
        assert Path(f"{out}.kept-1").read_text() == "the only copy"


def test_only_what_fedsim_wrote_last_is_replaced_without_a_copy(caplog):
    out = Path("out.csv")
    out.touch()
    for content in (b"first", b"second"):
        write_named_output(out, content)
    assert not caplog.text
    out.write_text("edited")
    Path("link.csv").symlink_to(out)
    write_named_output(Path("link.csv"), b"third")
    assert {path.name: path.read_text() for path in Path().glob("out*")} == {
        "out.csv": "third",
        "out.csv.kept-1": "edited",
    }
    assert "out.csv.kept-1" in caplog.text
