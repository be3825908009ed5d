"""The support matrix is complete, and every result in it has evidence that exists."""

import re
import shlex

import pytest

from scripts.support_matrix_doc import CELL_STATES, MANUAL_RUN, SECTIONS, STATUSES, has_run, load_rows, render
from tests.support.documented_commands import BENCH_COMMAND, import_bench
from tests.support.documents import ROOT
from tests.support.turns import turn_of

ROWS = load_rows()

each_row = pytest.mark.parametrize("row", [row for rows in ROWS.values() for row in rows], ids=lambda row: row.title)


def test_all_sections_have_rows():
    assert ROWS.keys() == SECTIONS.keys()


@each_row
def test_cells_have_known_values(row):
    assert row.status in STATUSES
    assert {cell.partition(":")[0] for cell in row.cells} <= set(CELL_STATES)


@each_row
def test_results_have_evidence(row):
    assert row.evidence or not has_run(row.cpu, row.multi_node)
    assert row.gpu_evidence or not has_run(row.one_gpu, row.multi_gpu)


def test_the_page_calls_a_row_supported_only_if_a_gpu_has_run_it():
    table_rows = [line.strip("| ").split(" | ") for line in render().splitlines() if line.startswith("| ")]
    accepted = [cells for cells in table_rows if cells[1] in ("supported", "untested")]
    assert len(accepted) == sum(row.status == "accepted" for rows in ROWS.values() for row in rows)
    for title, status, _, one_gpu, multi_gpu, *_ in accepted:
        ran_on_gpu = one_gpu.startswith("tested") or multi_gpu.startswith("tested")
        assert status == ("supported" if ran_on_gpu else "untested"), title


@each_row
def test_a_simulation_is_never_gpu_evidence(row):
    simulations = {item for rows in ROWS.values() for other in rows for item in other.simulated_evidence}
    assert not simulations & set(row.gpu_evidence)
    assert not any(cell.startswith("simulated") for cell in (row.one_gpu, row.multi_gpu))


@each_row
def test_evidence_exists(row):
    for item in {*row.evidence, *row.simulated_evidence, *row.gpu_evidence} - {MANUAL_RUN}:
        bench = re.match(BENCH_COMMAND, item)
        if not bench:
            assert (ROOT / item).is_file(), item
        elif arguments := shlex.split(item)[3:]:
            import_bench(bench["module"]).make_parser().parse_args(arguments)
        else:
            assert import_bench(bench["module"]).main, item


def find_daemon_tests(row):
    return [name for name in row.evidence if name.startswith(("tests/e2e/", "tests/chaos/"))]


@pytest.mark.parametrize("row", ROWS["features"], ids=lambda row: row.title)
def test_each_feature_has_an_end_to_end_test_for_the_vllm_of_gpus(row):
    """CPU ranks have an older vLLM and another model runner, which would hide what only users see."""
    names = find_daemon_tests(row)
    assert not names or any("mark.newer_vllm" in (ROOT / name).read_text() for name in names)


@pytest.mark.parametrize("row", ROWS["faults"], ids=lambda row: row.title)
def test_each_fault_runs_with_the_vllm_of_gpus_on_every_commit(row):
    names = find_daemon_tests(row)
    sources = [(ROOT / name).read_text() for name in names if turn_of(name) is None]
    assert not names or any(re.search(r"mark\.newer_vllm(?!\()", source) for source in sources)
