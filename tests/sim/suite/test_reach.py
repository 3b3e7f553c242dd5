"""`make sim-reach` lists the branches that no seed has taken, over all runs with the same source."""

import runpy
from concurrent.futures import ProcessPoolExecutor
from functools import partial

import pytest

from tests.sim.soaks import reach

pytestmark = pytest.mark.processes

SOURCE = """\
def run_seed(seed):
    if seed == 1:
        return "one"
    if seed == 2:
        raise AssertionError("planted")
"""


def run_seed_of(path, seed):
    runpy.run_path(str(path))["run_seed"](seed)


def test_runs_add_up_also_if_they_fail_until_the_source_changes(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(reach, "ROOT", tmp_path)
    monkeypatch.setattr(reach, "MEASUREMENTS", tmp_path / "reach")
    file, link = tmp_path / "code.py", tmp_path / "link"
    file.write_text(SOURCE)
    link.symlink_to(tmp_path)

    def report_after(*seeds):
        folder = reach.folder_for([file])
        with ProcessPoolExecutor(1) as pool:
            for seed in seeds:
                pool.submit(reach.run_traced, folder, (file,), partial(run_seed_of, link / "code.py"), seed)
        reach.print_report(folder, {"the part": [file]})
        return capsys.readouterr().out

    report = report_after(1)
    assert "code.py:2 run_seed: if seed == 1:\n    never to 4: if seed == 2:\n" in report
    assert "code.py:4 run_seed: if seed == 2:\n    never to the exit\n" in report
    assert "never to 3" not in report and "1 of     4   25.0%  the part" in report
    report = report_after(0, 2)
    assert "never" not in report and "100.0%  the part" in report
    file.write_text("\n" + SOURCE)
    assert "0 of     4" in report_after()


def test_each_part_has_files_and_names_them_by_their_real_paths():
    for patterns in reach.PARTS.values():
        assert all(file == file.resolve() for file in reach.files_of(patterns))
