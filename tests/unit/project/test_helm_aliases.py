"""Two aliases of the chart in one release leave each other alone, and installed releases keep their names."""

import asyncio
import itertools
import json
import re
import shlex
import shutil
import subprocess
from contextlib import AsyncExitStack, aclosing

import promql_parser
import pytest
import yaml

from elastic_daemon.cluster.kubernetes.election import LeaderElection
from elastic_daemon.cluster.kubernetes.eviction import evict_worker
from elastic_daemon.telemetry.events import EventLog
from tests.support.documents import DOCS, ROOT, commands
from tests.support.kubernetes_api import FakeApiServer
from tests.support.released import COMMIT
from tests.unit.project.helm_chart import CHART, MULTI, SINGLE, container_of, helm, of_kind, pods
from tests.unit.project.kubernetes_schemas import SCHEMAS, validate

pytestmark = pytest.mark.slow

ONE_POD = {"image": {"repository": "image"}, "model": "org/model", "gpus": 8}
NODES = ONE_POD | {"gpusPerNode": 2}
OPTIONS = {
    "serviceMonitor": {"enabled": True},
    "prometheusRule": {"enabled": True},
    "ingress": {"enabled": True},
    "httpRoute": {"enabled": True, "parentRefs": [{"name": "public"}]},
    "serviceAccount": {"create": True},
    "modelCache": {"persistentVolumeClaim": {"claimName": "models"}},
    "commonLabels": {"team": "ml"},
}
MODES = {
    "single": ONE_POD,
    "gateway": ONE_POD | {"gateway": {"enabled": True}},
    "replicas": ONE_POD | OPTIONS | {"replicas": 2},
    "direct": NODES | OPTIONS | {"gateway": {"enabled": False}},
    "multi": NODES,
    "everything": NODES | OPTIONS | {"autoscale": {"mode": "on", "minGpus": 4, "scaler": "keda"}},
}
INSTANCE = "app.kubernetes.io/instance"


def make_parent(directory, values, chart=CHART, **dependency):
    """Write a chart that has `chart` under each key of `values`."""
    shutil.copytree(chart, directory / "charts" / CHART.name, dirs_exist_ok=True)
    aliases = [{} if alias == CHART.name else {"alias": alias} for alias in values]
    dependencies = [{"name": CHART.name, "version": ">=0", **alias, **dependency} for alias in aliases]
    parent = {"apiVersion": "v2", "name": "parent", "version": "1.0.0", "dependencies": dependencies}
    (directory / "Chart.yaml").write_text(json.dumps(parent))
    (directory / "values.yaml").write_text(json.dumps(values))
    return directory


def template(chart, *flags, release="llm"):
    return helm("template", release, str(chart), "--namespace", "ns", *flags)


def by_alias(result):
    assert result.returncode == 0, result.stderr
    found = {}
    for source, text in re.findall(r"^# Source: (\S+)/templates/\S+\n(.*?)(?=^---$|\Z)", result.stdout, re.M | re.S):
        if resource := yaml.load(text, yaml.CSafeLoader):
            found.setdefault(source.rpartition("/")[2], []).append(resource)
    return found


def walk(value, key=None):
    yield key, value
    if isinstance(value, dict):
        for inner_key, inner in value.items():
            yield from walk(inner, inner_key)
    elif isinstance(value, list):
        for inner in value:
            yield from walk(inner)


def identify(resource):
    return resource["kind"], resource["metadata"]["name"]


def flag(pod, name):
    return next(word.partition("=")[2] for word in container_of(pod)["args"] if word.startswith(f"{name}="))


def pods_of(resources):
    found = [one["spec"].get("template", one) for one in resources if one["kind"] in ("Deployment", "Job", "Pod")]
    return {pod["metadata"]["labels"]["app.kubernetes.io/component"]: pod for pod in found}


def label_sets(resources):
    """Return the labels of all objects and pods, with those that a leader adds."""
    found = [one["metadata"]["labels"] for one in (*resources, *pods_of(resources).values())]
    for labels in list(found):
        if lease := labels.get("elastic-daemon/lease"):
            found.append(labels | {"elastic-daemon/leader": lease, "elastic-daemon/clients": lease})
    return found


def selectors(resources):
    for key, value in walk(resources):
        if key in ("selector", "podSelector", "labelSelector"):
            yield value.get("matchLabels", value)
        elif isinstance(value, str) and value.startswith("--evict-workers="):
            yield dict(term.split("=") for term in value.partition("=")[2].split(","))


def series_selectors(expression):
    found = []

    def visit(node):
        if selector := getattr(node, "vector_selector", node if hasattr(node, "matchers") else None):
            found.append({matcher.name: matcher.value for matcher in selector.matchers.matchers})

    promql_parser.walk(promql_parser.parse(expression), visit)
    return found


def assert_leaves_alone(own, other):
    [name], [other_name] = ({one["metadata"]["labels"][INSTANCE] for one in each} for each in (own, other))
    assert not set(map(identify, own)) & set(map(identify, other))
    for selector in selectors(own):
        assert any(selector.items() <= labels.items() for labels in label_sets(own)), selector
        assert not any(selector.items() <= labels.items() for labels in label_sets(other)), selector
    # This covers references: URLs, Leases, Secrets, accounts, routes, scalers, paths and the admission rules.
    foreign = {other_name, "llm", *(one["metadata"]["name"] for one in other)} - {name}
    assert not foreign & set(re.findall(r"[\w-]+", json.dumps(own)))
    monitors = [one["spec"]["selector"]["matchLabels"] for one in own if one["kind"] == "ServiceMonitor"]
    services = [one["metadata"] for one in own + other if one["kind"] == "Service"]
    scraped = {one["name"] for one in services if any(each.items() <= one["labels"].items() for each in monitors)}
    for key, value in walk(own):
        if key == "expr":
            found = series_selectors(value)
            assert found
            for labels in found:
                if "instance" in labels:
                    assert labels["instance"] in (f"ns/{name}", f"ns/{name}/.+")
                else:
                    assert labels["namespace"] == "ns", value
                    assert {one["name"] for one in services if re.fullmatch(labels["service"], one["name"])} == scraped
        elif key == "expression":
            for pattern, one in itertools.product(re.findall(r"matches\('(.*?)'\)", value), other):
                assert not re.search(pattern, f"{one['metadata']['name']}-7d9c5b6f48-"[:58] + "x2k4z")


def assert_independent(result):
    first, second = by_alias(result).values()
    assert_leaves_alone(first, second)
    assert_leaves_alone(second, first)
    for resource in first + second:
        kind, name = identify(resource)
        assert kind.startswith("Validating") or re.fullmatch(r"[a-z]([-a-z0-9]{0,61}[a-z0-9])?", name)
    for labels in label_sets(first + second):
        assert all(re.fullmatch(r"[^\W_]([-.\w]{0,61}[^\W_])?", value) for value in labels.values()), labels
    return first + second


@pytest.mark.parametrize(("first", "second"), [*zip(MODES, MODES, strict=True), ("single", "everything")])
def test_two_aliases_are_independent(tmp_path, first, second):
    parent = make_parent(tmp_path, {"chat": MODES[first], "codeModel": MODES[second]})
    resources = assert_independent(template(parent))
    assert {("Service", "llm-chat"), ("Service", "llm-code-model")} <= set(map(identify, resources))
    for resource in resources:
        if resource["kind"] in SCHEMAS:
            validate(resource)


@pytest.mark.parametrize(
    ("release", "aliases"),
    [("llm", ("a" * 70 + "1", "a" * 70 + "2")), ("r" * 53, ("a", "b")), ("v1.2", ("_GPT_oss_", "gpt"))],
)
def test_any_alias_gives_valid_names(tmp_path, release, aliases):
    parent = make_parent(tmp_path, dict.fromkeys(aliases, MODES["everything"]))
    assert_independent(template(parent, release=release))


def test_a_shortened_name_never_changes(tmp_path):
    [resources] = by_alias(template(make_parent(tmp_path, {"a" * 50: ONE_POD}))).values()
    assert ("Service", f"llm-{'a' * 40}-e1c503b1") in map(identify, resources)


@pytest.mark.parametrize(
    ("values", "named"),
    [
        ({CHART.name: ONE_POD, "b": NODES | {"fullnameOverride": "llm"}}, "fullnameOverride:"),
        (dict.fromkeys(("myModel", "my_model"), ONE_POD), "fullnameOverride:"),
        (dict.fromkeys("ab", ONE_POD | {"serviceAccount": {"create": True, "name": "s3"}}), "create:"),
        ({"a": ONE_POD | {"prometheusRule": {"enabled": True, "scope": "own"}}}, "prometheusRule.scope:"),
    ],
)
def test_clashes_are_refused_by_name(tmp_path, values, named):
    result = template(make_parent(tmp_path, values))
    assert result.returncode and named in result.stderr


@pytest.mark.parametrize(("first", "second"), list(itertools.product(("replicas", "everything"), repeat=2)))
def test_a_name_that_extends_another_is_refused_only_if_objects_clash(tmp_path, first, second):
    def objects(alias, mode):
        [resources] = by_alias(template(make_parent(tmp_path, {alias: MODES[mode]}))).values()
        head = pods_of(resources).get("head")
        return {*map(identify, resources), *([("Lease", flag(head, "--leader-lease"))] if head else [])}

    taken, others = objects("a", first), objects("b", second)
    for alias in {name.removeprefix("llm-") for _, name in taken if "." not in name} - {"a"}:
        clashes = taken & {(kind, name.replace("llm-b", f"llm-{alias}")) for kind, name in others}
        result = template(make_parent(tmp_path, {"a": MODES[first], alias: MODES[second]}))
        assert ("fullnameOverride:" in result.stderr) if clashes else not result.returncode, alias


def test_two_versions_are_refused(tmp_path):
    parent = make_parent(tmp_path, dict.fromkeys("ab", ONE_POD), version="<99")
    newer = shutil.copytree(CHART, parent / "charts" / "newer") / "Chart.yaml"
    newer.write_text(re.sub(r"(?m)^version: .*", "version: 99.0.0", newer.read_text()))
    (parent / "Chart.yaml").write_text((parent / "Chart.yaml").read_text().replace("<99", "99.0.0", 1))
    assert "dependencies:" in template(parent).stderr


def test_a_parent_can_use_globals_conditions_tags_and_imports(tmp_path):
    values = ONE_POD | {"exports": {"data": {"team": "ml"}}, "tags": {"gpu": True}}
    imports = {"import-values": ["data", {"child": "service", "parent": "imported"}]}
    parent = make_parent(tmp_path, dict.fromkeys("ab", values), tags=["models"], condition="a.enabled", **imports)
    (parent / "templates").mkdir()
    (parent / "templates" / "port.yaml").write_text("port: {{ (.Values.imported).port }}")
    found = by_alias(template(parent, "--set", "global.a=b,tags.models=false,a.enabled=true"))
    assert found.keys() == {"a", "b", "parent"} and found["parent"] == [{"port": 8000}]
    for switch in ("tags.models=false", "a.enabled=false"):
        assert by_alias(template(parent, "--set", switch)).keys() == {"parent"}


@pytest.fixture(scope="module")
def released_chart(tmp_path_factory):
    tree = f"{COMMIT}:{CHART.relative_to(ROOT)}"
    archive = subprocess.run(["git", "archive", tree], cwd=ROOT, capture_output=True)
    if archive.returncode:
        pytest.skip("the git history of this checkout does not reach the last release")
    directory = tmp_path_factory.mktemp("released")
    subprocess.run(["tar", "-x"], input=archive.stdout, cwd=directory, check=True)
    return directory


@pytest.mark.parametrize("alias", [None, CHART.name, "myLlm"])
@pytest.mark.parametrize("mode", MODES)
def test_installed_releases_keep_their_names_and_selectors(tmp_path, released_chart, mode, alias):
    def fixed_parts(chart, directory):
        if alias:
            result = template(make_parent(directory, {alias: MODES[mode]}, chart))
        else:
            (tmp_path / "values.json").write_text(json.dumps(MODES[mode]))
            result = template(chart, "--values", str(tmp_path / "values.json"))
        [resources] = by_alias(result).values()
        return {identify(one): list(selectors(one)) for one in resources}

    old, new = fixed_parts(released_chart, tmp_path / "old"), fixed_parts(CHART, tmp_path / "new")
    assert {key: new.get(key) for key in old} == old


def test_a_second_model_does_not_change_the_first(tmp_path):
    first = MODES["everything"] | {"secrets": dict.fromkeys(("apiKey", "adminKey", "hostsKey", "gatewayKey"), "keys")}
    alone = by_alias(template(make_parent(tmp_path, {"chat": first})))
    assert by_alias(template(make_parent(tmp_path, {"chat": first, "code": NODES})))["chat"] == alone["chat"]


def test_documented_parent_chart_renders(tmp_path):
    (parent := tmp_path / "two-models").mkdir()
    (tmp_path / "deploy").symlink_to(ROOT / "deploy")
    for name, text in re.findall(r"```yaml\n# (\w+\.yaml)\n(.*?)```", (DOCS / "kubernetes.md").read_text(), re.S):
        (parent / name).write_text(text)
    result = helm("dependency", "update", "--skip-refresh", str(parent))
    assert result.returncode == 0, result.stderr
    [line] = (command.line for command in commands() if command.line.startswith("helm install llm two-models "))
    resources = assert_independent(template(parent, *shlex.split(line.replace("$REPOSITORY", "image"))[4:]))
    assert {("Service", "llm-chat"), ("Service", "llm-code")} <= set(map(identify, resources))


async def test_one_alias_loses_its_leader_and_the_other_is_undisturbed(tmp_path, monkeypatch):
    """The real election with the rendered labels and flags, on a fake API server. No daemon runs."""
    rendered = by_alias(template(make_parent(tmp_path / "parent", dict.fromkeys(("chat", "code"), NODES))))
    objects = {identify(one): one for resources in rendered.values() for one in resources}
    tasks, events = {}, {}

    def endpoints(alias):
        services = [objects["Service", f"llm-{alias}-{suffix}"] for suffix in ("agents", "daemon")]
        wanted = [service["spec"]["selector"].items() for service in services]
        found = list(api.pods.items())
        return [[name for name, pod in found if each <= pod["metadata"]["labels"].items()] for each in wanted]

    async def until_led_by(alias, pod):
        while endpoints(alias) != [[pod], [pod]]:
            await asyncio.sleep(0.01)

    with FakeApiServer(tmp_path) as api:
        async with asyncio.timeout(120), AsyncExitStack() as stack:
            for index, alias in itertools.product((1, 2), rendered):
                head, name = pods_of(rendered[alias])["head"], f"{alias}-{index}"
                monkeypatch.setenv("KUBECONFIG", api.add_pod(name, head["metadata"]["labels"])["KUBECONFIG"])
                events[name] = EventLog()
                election = LeaderElection(flag(head, "--leader-lease"), name, events[name], pod=name)
                await stack.enter_async_context(aclosing(election))
                tasks[name] = asyncio.create_task(election.run())
                stack.callback(tasks[name].cancel)
                await until_led_by(alias, f"{alias}-1")
            for alias, resources in rendered.items():
                api.add_pod(f"{alias}-worker", pods_of(resources)["worker"]["metadata"]["labels"], "shared-node")

            tasks["chat-1"].cancel()  # like a kill, this releases nothing
            await until_led_by("chat", "chat-2")
            selector = flag(pods_of(rendered["chat"])["head"], "--evict-workers")
            assert await evict_worker(selector, "shared-node") is None

            assert endpoints("code") == [["code-1"], ["code-1"]] and api.evicted == ["chat-worker"]
            terms = {name: lease["spec"]["leaseTransitions"] for name, lease in api.leases.items()}
            assert terms == {"llm-chat": 2, "llm-code": 1}
            assert [one["event"] for pod in ("code-1", "code-2") for one in events[pod].since(0)] == ["leader_elected"]


@pytest.mark.parametrize("values", [SINGLE, f"{SINGLE},replicas=2", MULTI], ids=["single", "replicas", "multi"])
def test_every_pod_that_downloads_can_reach_s3(values):
    values += r",model=s3://bucket/model,envFrom[0].secretRef.name=aws,serviceAccount.annotations.eks\.io/role-arn=r"
    accounts = {one["metadata"]["name"]: one["metadata"]["annotations"] for one in of_kind(values, "ServiceAccount")}
    downloading = {name: pod for name, pod in pods(values).items() if name in ("daemon", "head", "worker")}
    assert downloading
    for name, pod in downloading.items():
        container = container_of(pod)
        assert container["envFrom"] == [{"secretRef": {"name": "aws"}}]
        assert accounts[pod["spec"]["serviceAccountName"]] == {"eks.io/role-arn": "r"}
        assert name == "worker" or container["args"][:2] == ["serve", "s3://bucket/model"]
    if "daemon" in downloading:  # replicas and later pods agree on a digest of the objects
        [lease], [binding] = of_kind(values, "Lease"), of_kind(values, "RoleBinding")
        assert flag(downloading["daemon"], "--commit-lease") == lease["metadata"]["name"]
        assert [subject["name"] for subject in binding["subjects"]] == list(accounts)
    assert [policy["spec"]["policyTypes"] for policy in of_kind(values, "NetworkPolicy")] == [["Ingress"]]
