"""MoE kernels compute the right experts at any position in any group, even if they fix their id range when built."""

import pytest

from tests.support import fork_server

pytestmark = [pytest.mark.contract, pytest.mark.long]


def run_moved_rank(scratch, group_size, kernel):
    return fork_server.run_for_json(
        "tests.contract.rank.experts.moved_rank", str(scratch), str(group_size), kernel, timeout_s=180
    )


@pytest.mark.parametrize(
    ("group_size", "kernel"),
    [(1, "vllm"), (1, "fixed-range"), (2, "vllm"), pytest.param(2, "fixed-range", marks=pytest.mark.newer_vllm)],
)
def test_kernel_is_correct_at_every_position_and_group_size(tmp_path, group_size, kernel):
    report = run_moved_rank(tmp_path, group_size, kernel)
    assert (report["refused"], report["wrong"]) == (None, [])
    assert report["loaded_for"] == [group_size], "the kernel for another group size may use another weight layout"


def test_kernel_group_is_limited_by_max_expert_ids(tmp_path):
    report = run_moved_rank(tmp_path, 4, "bounded")
    assert (report["refused"], report["wrong"], report["loaded_for"]) == (None, [], [1])


def test_id_count_is_padded_from_the_first_step(tmp_path):
    report = run_moved_rank(tmp_path, 2, "rounding")
    assert (report["refused"], report["wrong"]) == (None, [])


def test_single_rank_uses_the_kernel_of_future_peers(tmp_path):
    report = run_moved_rank(tmp_path, 1, "group-dependent")
    assert report["kernel"].endswith("CPUUnquantizedExperts")  # the class depends on the CPU type
    assert (report["refused"], report["wrong"]) == (None, [])


def test_single_rank_kernel_is_given_a_second_rank_from_the_first_step(tmp_path):
    report = run_moved_rank(tmp_path, 1, "trusting")
    assert (report["refused"], report["wrong"]) == (None, [])


def test_layout_depends_on_kernel_but_not_group_size(tmp_path):
    variants = [(1, "vllm"), (2, "vllm"), (2, "swapping")]
    alone, second, swapped = (run_moved_rank(tmp_path, group_size, kernel)["layout"] for group_size, kernel in variants)
    assert alone == second != swapped


def test_incorrect_kernel_is_rejected(tmp_path):
    report = run_moved_rank(tmp_path, 1, "greedy")
    assert report["wrong"]
    assert report["kernel"] in report["refused"] and "--moe-backend" in report["refused"]


def test_kernel_never_gets_more_rows_than_the_limit(tmp_path):
    report = run_moved_rank(tmp_path, 2, "chunked")
    assert (report["refused"], report["wrong"]) == (None, [])


def test_kernel_that_is_wrong_in_chunks_is_rejected(tmp_path):
    assert "chunks" in run_moved_rank(tmp_path, 2, "confused")["refused"]


def test_weight_with_custom_loader_is_rejected(tmp_path):
    assert "own_scale" in run_moved_rank(tmp_path, 2, "scaled")["refused"]
