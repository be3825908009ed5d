"""Which responses ran during a corruption, under the ids that their clients saw."""

import pytest

from elastic_daemon.frontend.requests.recent_responses import MAX_ID_LENGTH, RecentResponses, to_response_id


@pytest.mark.parametrize(
    ("external", "seen"),
    [
        ("cmpl-9a-12", "cmpl-9a"),
        ("cmpl-mine-7-0", "cmpl-mine-7"),
        ("chatcmpl-mine-7", "chatcmpl-mine-7"),
        ("resp_9a", "resp_9a"),
        ("cmpl-9a-0-bf01-beam-2", "cmpl-9a"),
        ("chatcmpl-9a-bf01-beam-2", "chatcmpl-9a"),
    ],
)
def test_id_is_the_one_in_the_response(external, seen) -> None:
    assert to_response_id(external) == seen


def test_each_response_counts_once_if_it_ran_in_the_window() -> None:
    recent = RecentResponses(0.0)
    for now, name in enumerate(["early", "cmpl-a-0", "cmpl-a-1", "x" * 999], 1):
        recent.add(name, now)
    assert recent.find(2, ["cmpl-a-2", "running"]) == (["cmpl-a", "x" * MAX_ID_LENGTH, "running"], True)


def test_list_is_incomplete_beyond_the_memory() -> None:
    recent = RecentResponses(10.0, capacity=2)
    assert recent.find(9.0, []) == ([], False)
    for now in (11, 12, 13):
        recent.add(str(now), now)
    assert (recent.find(10.5, []), recent.find(12.5, [])) == ((["12", "13"], False), (["13"], True))
