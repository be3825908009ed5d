"""An expert kernel computes the right experts wherever its rank is, also one that notes its place when it is made."""

import pytest

from tests.support import fork_server

pytestmark = pytest.mark.contract


def moved(scratch, members, kernel):
    return fork_server.run_for_json(
        "tests.contract.rank.experts.moved_rank", str(scratch), str(members), kernel, timeout_s=180
    )


@pytest.mark.parametrize(
    ("members", "kernel"),
    [(1, "vllm"), (1, "noting"), (2, "vllm"), pytest.param(2, "noting", marks=pytest.mark.newer_vllm)],
)
def test_a_kernel_is_right_in_each_place_of_smaller_and_larger_groups(tmp_path, members, kernel):
    found = moved(tmp_path, members, kernel)
    assert (found["refused"], found["wrong"]) == (None, [])
    assert found["loaded_for"] == [members], "the kernel for another group may have another layout"


def test_a_kernel_is_made_for_as_many_ranks_as_it_can_tell_apart(tmp_path):
    found = moved(tmp_path, 4, "bounded")
    assert (found["refused"], found["wrong"], found["loaded_for"]) == (None, [], [1])


def test_a_kernel_that_wants_a_round_number_of_ids_gets_it_from_the_first_step_on(tmp_path):
    found = moved(tmp_path, 2, "rounding")
    assert (found["refused"], found["wrong"]) == (None, [])


def test_a_rank_that_starts_alone_takes_the_kernel_of_those_that_will_join_it(tmp_path):
    found = moved(tmp_path, 1, "choosy")
    assert found["kernel"].endswith("CPUUnquantizedExperts")  # each kind of processor has its own
    assert (found["refused"], found["wrong"]) == (None, [])


def test_a_kernel_that_trusts_the_size_of_its_group_is_told_of_a_second_rank_from_the_first_step_on(tmp_path):
    found = moved(tmp_path, 1, "trusting")
    assert (found["refused"], found["wrong"]) == (None, [])


def test_the_layout_goes_by_the_kernel_and_not_by_the_group(tmp_path):
    made = [(1, "vllm"), (2, "vllm"), (2, "swapping")]
    alone, second, swapped = (moved(tmp_path, members, kernel)["layout"] for members, kernel in made)
    assert alone == second != swapped


def test_a_kernel_that_would_be_wrong_is_refused(tmp_path):
    found = moved(tmp_path, 1, "greedy")
    assert found["wrong"]
    assert "would compute the wrong experts" in found["refused"]


def test_a_weight_that_only_the_code_of_the_model_loads_is_refused(tmp_path):
    assert "adds own_scale to each expert" in moved(tmp_path, 2, "scaled")["refused"]
