"""Earlier releases recorded no owner. Their files are recognized by content, and a user's are not."""

import pytest
from matplotlib.figure import Figure

from fedsim.analysis.render.html import page
from fedsim.analysis.render.layout import save_figure
from fedsim.run_folder.user_files import find_user_files, was_begun_by_fedsim
from fedsim.system.owned_files import write_outputs
from tests.compat.freeze import list_releases


@pytest.mark.parametrize("release", list_releases())
def test_all_that_a_release_wrote_is_fedsims(release, unpack):
    project = unpack(release)
    studies = [path.parent for name in ("comparison.json", "sweep.csv") for path in project.rglob(name)]
    runs = [path.parent for path in project.rglob(".run.json")]
    assert studies
    assert runs
    for study in studies:
        names = [path.name for path in study.glob("[!.]*") if path.suffix in (".csv", ".json", ".md", ".tex", ".txt")]
        assert write_outputs(study, dict.fromkeys(names, "new")) == names
    assert [run for run in runs if find_user_files(run) or not was_begun_by_fedsim(run)] == []


def test_an_old_study_renews_its_edited_tables_and_keeps_a_foreign_one(unpack):
    study = unpack("0.10") / "finished/pattern"
    (study / "target.csv").write_text("method,rounds\nmine,3\n")
    (study / "table.tex").write_text((study / "table.tex").read_text() + "\\caption{Mine}\n")
    names = ["comparison.json", "table.md", "table.tex", "target.csv", "table.csv"]
    assert [name for name in names if not write_outputs(study, {name: "new"})] == ["target.csv"]
    assert (study / "table.tex.kept-1").read_text().endswith("{Mine}\n")
    assert (study / "target.csv").read_text() == "method,rounds\nmine,3\n"


@pytest.mark.parametrize("is_users", [False, True])
def test_a_users_own_plot_is_told_from_fedsims(is_users, unpack):
    study = unpack("0.10") / "finished/pattern"
    names = ["target.png", "comparison.pdf", "curves.svg", "target.html"]
    for path in (study / name for name in names):
        if path.suffix == ".html":
            path.write_text("<!doctype html><html></html>" if is_users else page("a", []))
        elif is_users:
            Figure((1, 1)).savefig(path, dpi=130)
        else:
            path.write_bytes(save_figure(Figure((1, 1)), path.suffix[1:]))
    write_outputs(study, dict.fromkeys(names))
    assert [(study / name).exists() for name in names] == [is_users] * 4
