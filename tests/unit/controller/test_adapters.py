"""The catalog of LoRA adapters, under seeded schedules of changes, requests and outages."""

import random

import pytest

from elastic_daemon.controller.adapters import (
    DELETED_AFTER_S,
    Adapter,
    AdapterCatalog,
    Withheld,
    admit,
    expire,
    list_trials,
    restore,
)


@pytest.mark.parametrize("seed", range(30))
def test_requests_find_their_version_and_unused_ones_go(seed):
    rng, catalog, last_used = random.Random(seed), AdapterCatalog(), {}
    expected, running, outage_until = {}, [], 0
    for now in range(400):
        is_serving, name = now >= outage_until, rng.choice("abc")
        match rng.choices(("load", "unload", "request", "outage", "failover"), (4, 1, 4, 0.2, 0.2))[0]:
            case "load":
                expected[name] = Adapter(name, "latest", str(rng.randrange(20)))
                catalog = catalog.change(name, expected[name])
            case "unload":
                expected.pop(name, None)
                catalog = catalog.change(name, None)
            case "request" if is_serving and name in expected:
                running.append((catalog.find(name), rng.randrange(1, 60)))
            case "outage":
                outage_until = now + rng.randrange(100)
            case "failover":
                last_used = {}
        running = [(adapter, left - is_serving) for adapter, left in running if left]
        in_use = {adapter.digest for adapter, _ in running} if is_serving else None
        catalog, last_used = expire(catalog, last_used, in_use, now)
        assert {adapter.name: adapter for adapter in catalog.served} == expected
        assert {adapter for adapter, _ in running} <= {*catalog.served, *catalog.retired}
        assert catalog.digests <= last_used.keys()
    catalog, last_used = expire(catalog, last_used, (), 400 + DELETED_AFTER_S)
    assert catalog.digests == last_used.keys() == {adapter.digest for adapter in expected.values()}


def test_changes_outlast_a_restart_unless_the_flag_has_changed_for_that_name():
    earlier = [Adapter(name, name, "flag") for name in ("same", "replaced", "unloaded", "edited", "back", "removed")]
    loaded = {
        name: Adapter(name, name, "loaded", "w", "c") for name in ("replaced", "edited", "removed", "new", "added")
    }
    stored = AdapterCatalog(tuple(earlier)).change("unloaded", None).change("back", None)
    for name, adapter in loaded.items():
        stored = stored.change(name, adapter)
    edits = (
        Adapter("edited", "edited", "other"),
        Adapter("back", "elsewhere", "flag"),
        Adapter("added", "added", "flag"),
    )
    catalog = restore(stored.without({"loaded"}, "a reason of the last run"), earlier, [*earlier[:3], *edits], "c")
    assert catalog.served == (earlier[0], *edits)
    assert catalog.withheld == (Withheld(loaded["replaced"]), Withheld(loaded["new"]))


def test_stored_adapters_wait_for_the_vote_and_for_a_trial_of_a_new_config():
    same, moved = Adapter("a", "/a", "1", "good", "now"), Adapter("b", "/b", "2", "good", "before")
    catalog = AdapterCatalog(withheld=(Withheld(same), Withheld(moved)))
    assert list_trials(catalog, "good", "now") == [moved] and not list_trials(catalog, "bad", "now")
    assert admit(catalog, "", "now", {moved: None}) == catalog
    assert admit(catalog, "good", "now", {}) == AdapterCatalog((same,), (), (Withheld(moved),))
    assert admit(catalog, "good", "now", {moved: "why"}) == AdapterCatalog((same,), (), (Withheld(moved, "why"),))
    assert [one.config for one in admit(catalog, "good", "now", {moved: None}).served] == ["now", "now"]
    other = admit(catalog, "bad", "now", {moved: None})
    assert not other.served and not other.waiting and len(other.withheld) == 2
