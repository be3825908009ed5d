"""The Helm chart renders valid resources whose commands the daemon accepts, and refuses values that cannot work."""

import base64
import contextlib
import json
import re
import shlex
import ssl
from pathlib import Path
from typing import Any

import jsonschema
import pytest
import yaml

from bench.kubernetes.cluster import HOSTS_GAUGE
from elastic_daemon import __version__
from elastic_daemon.cluster.kubernetes import decisions
from elastic_daemon.head.supervisor.links.systemd import EXIT_TIMEOUT_S
from elastic_daemon.settings.early_flags import partition_flags
from elastic_daemon.settings.schema import Settings
from elastic_daemon.settings.sources import SettingsSources
from elastic_daemon.wire.tls import load_client_context, load_server_context
from tests.support.command_parsers import parse_command
from tests.support.documents import ROOT, commands
from tests.unit.project.helm_chart import AUTOSCALED, CHART, MULTI, SINGLE, container_of, helm, of_kind, pods, render
from tests.unit.project.kubernetes_schemas import validate
from tests.unit.settings.test_joined_flags import JOINED, VALID

pytestmark = pytest.mark.long

ALERTS = ROOT / "deploy" / "prometheus" / "alerts.yml"

CPU = "image.repository=elastic-daemon,device=cpu,gpus=4"
EXISTING_SECRETS = (
    "secrets.apiKey=a,secrets.adminKey=b,secrets.hostsKey=c,secrets.huggingFaceToken=d,secrets.gatewayKey=e"
)
CUSTOMIZED = ",".join((
    MULTI, EXISTING_SECRETS, "tensorParallelSize=2,surviveNodes=2,worker.spares=1,head.replicas=1",
    "timeouts.shutdown=300,timeouts.hold=400,timeouts.drain=500,fullnameOverride=other,service.port=80",
    "extraArgs={--max-waiting=9},worker.extraArgs={--watchdog-flags=--probation=5}",
    "modelCache.persistentVolumeClaim.claimName=models,image.pullSecrets[0].name=pull,priorityClassName=high",
    "extraVolumes[0].name=extra,extraVolumes[0].configMap.name=extra,worker.runtimeClassName=nvidia",
    "extraVolumeMounts[0].name=extra,extraVolumeMounts[0].mountPath=/extra,env[0].name=A,env[0].value=b",
    "worker.nodeSelector.gpu=h200,worker.tolerations[0].operator=Exists,head.tolerations[0].operator=Exists",
    "worker.podLabels.team=a,head.podAnnotations.note=b,service.annotations.note=c,worker.resources.limits.memory=1Ti",
    "head.affinity.podAntiAffinity.requiredDuringSchedulingIgnoredDuringExecution[0].topologyKey=zone",
    "gateway.extraArgs={--workers=2},gateway.tolerations[0].operator=Exists,gateway.podAnnotations.note=d",
    "networkPolicy.clients[0].podSelector.matchLabels.app=gateway",
))  # fmt: skip
KEDA = f"{AUTOSCALED},autoscale.scaler=keda,worker.spares=1"
REPLICAS, DIRECT = f"{SINGLE},replicas=3", f"{MULTI},gateway.enabled=false"
MODES = {
    "replicas": REPLICAS,
    "direct": DIRECT,
    "single": SINGLE,
    "multi": MULTI,
    "cpu": CPU,
    "cpu-multi": f"{CPU},gpusPerNode=2",
    "customized": CUSTOMIZED,
}

each_mode = pytest.mark.parametrize("values", MODES.values(), ids=MODES)
each_multi_node_mode = pytest.mark.parametrize("values", [MULTI, CUSTOMIZED], ids=["multi", "customized"])


def arguments_of(pod: dict[str, Any]) -> list[str]:
    """Expand variables as Kubernetes does."""
    container = container_of(pod)
    fields = {"status.podIP": "10.0.0.1", "spec.nodeName": "node-1", "metadata.name": "pod-1"}
    references = {entry["name"]: entry.get("valueFrom", {}).get("fieldRef") for entry in container["env"]}
    return [re.sub(r"\$\((\w+)\)", lambda m: fields[references[m[1]]["fieldPath"]], word) for word in container["args"]]


def parse(words: list[str]) -> dict[str, Any]:
    return vars(parse_command(shlex.join(["elastic-daemon", *words])))


def settings_of(pod: dict[str, Any], directory: Path) -> Settings:
    """Load the settings, with the pod's key files in `directory`."""
    [keys] = (volume for volume in pod["spec"]["volumes"] if volume["name"] == "keys")
    for source in keys["projected"]["sources"]:
        [item] = source["secret"]["items"]
        (directory / item["path"]).write_text(f"secret-of-{item['key']}")
    [mount] = (mount["mountPath"] for mount in container_of(pod)["volumeMounts"] if mount["name"] == "keys")
    words = [word.replace(mount, str(directory)) for word in arguments_of(pod)]
    engine_flags, own = partition_flags(words, {"--tensor-parallel-size"})
    flags = {name: value for name, value in parse(list(own)).items() if value is not None and name != "command"}
    return SettingsSources({**flags, "engine_flags": engine_flags}, environ={}).load().settings


def deployments(values):
    found = of_kind(values, "Deployment")
    return {one["spec"]["selector"]["matchLabels"]["app.kubernetes.io/component"]: one for one in found}


def ports_of(pod: dict[str, Any]) -> dict[str, int]:
    return {port["name"]: port["containerPort"] for port in container_of(pod)["ports"]}


def selected(values: str, labels: dict[str, str]) -> set[str]:
    return {name for name, pod in pods(values).items() if labels.items() <= pod["metadata"]["labels"].items()}


@each_mode
def test_lint(values: str) -> None:
    result = helm("lint", "--strict", str(CHART), "--set", values)
    assert result.returncode == 0, result.stdout + result.stderr


@each_mode
def test_resources_match_the_schemas(values: str) -> None:
    assert render(values)
    for resource in render(values):
        validate(resource)


def test_misspelled_field_is_detected() -> None:
    [deployment] = json.loads(json.dumps(of_kind(SINGLE, "Deployment")))
    container_of(deployment["spec"]["template"])["livenessProb"] = {}
    with pytest.raises(jsonschema.ValidationError, match="livenessProb"):
        validate(deployment)


def test_package_image_and_chart_share_one_version() -> None:
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == __version__
    assert re.findall(r"^ARG VERSION=(.*)", (ROOT / "Dockerfile").read_text(), re.MULTILINE) == [__version__]
    assert {container_of(pod)["image"] for pod in pods(CPU).values()} == {f"elastic-daemon:{__version__}-cpu"}


@pytest.mark.parametrize(("values", "ranks"), [(SINGLE, 8), (f"{SINGLE},tensorParallelSize=4", 2)])
def test_single_pod(values: str, ranks: int, tmp_path: Path) -> None:
    pod = pods(values)["daemon"]
    settings = settings_of(pod, tmp_path)
    assert (settings.model, settings.device, settings.data_parallel_size) == ("org/model", "cuda", ranks)
    assert container_of(pod)["resources"]["limits"] == {"nvidia.com/gpu": 8}
    assert settings.api_key and settings.admin_key and settings.hosts_listen is None
    assert ports_of(pod) == {"http": settings.port}
    _, pause = container_of(pod)["lifecycle"]["preStop"]["exec"]["command"]
    assert pod["spec"]["terminationGracePeriodSeconds"] >= int(pause) + settings.shutdown_timeout + EXIT_TIMEOUT_S
    assert [selected(values, service["spec"]["selector"]) for service in of_kind(values, "Service")] == [{"daemon"}] * 2


def test_cpu_mode_serves_the_bundled_model_without_gpus(tmp_path: Path) -> None:
    pod = pods(CPU)["daemon"]
    assert settings_of(pod, tmp_path).uses_bundled_model
    assert "limits" not in container_of(pod)["resources"]


@pytest.mark.parametrize(("values", "ranks", "losses", "workers"), [(MULTI, 24, 8, 3), (CUSTOMIZED, 12, 8, 4)])
def test_heads_and_workers_agree(values: str, ranks: int, losses: int, workers: int, tmp_path: Path) -> None:
    head, worker = pods(values)["head"], pods(values)["worker"]
    settings, agent = settings_of(head, tmp_path), parse(arguments_of(worker))
    assert (settings.data_parallel_size, settings.local_ranks, settings.losses_to_survive) == (ranks, 0, losses)
    assert (agent["ranks"], agent["device"], agent["name"]) == (settings.ranks_per_node, settings.device, "node-1")
    assert deployments(values)["worker"]["spec"]["replicas"] == workers
    assert "limits" not in container_of(head)["resources"]
    assert container_of(worker)["resources"]["limits"]["nvidia.com/gpu"] == 8
    assert ports_of(worker) == {"health": agent["health_port"]}
    assert ports_of(head) == {"http": settings.port, "health": settings.health_port, "agents": 7700}
    assert settings.hosts_listen == "10.0.0.1:7700"

    _, agents, clients = of_kind(values, "Service")
    assert agent["first"] == f"{agents['metadata']['name']}.ns.svc:{agents['spec']['ports'][0]['port']}"
    assert clients["spec"]["selector"] == {"elastic-daemon/clients": settings.leader_lease}
    assert agents["spec"]["selector"] == {"elastic-daemon/leader": settings.leader_lease}
    assert selected(values, {"elastic-daemon/lease": settings.leader_lease}) == {"head"}
    assert selected(values, dict(term.split("=") for term in settings.evict_workers.split(","))) == {"worker"}

    assert head["spec"]["terminationGracePeriodSeconds"] > settings.shutdown_timeout + EXIT_TIMEOUT_S
    assert worker["spec"]["terminationGracePeriodSeconds"] >= agent["drain_timeout"] + EXIT_TIMEOUT_S


@pytest.mark.parametrize("values", [MULTI, CUSTOMIZED, REPLICAS, f"{SINGLE},gateway.enabled=true"])
def test_clients_reach_the_daemons_through_gateways(values, tmp_path):
    found, (clients, *_, daemons) = pods(values), of_kind(values, "Service")
    gateway, settings = (
        parse(arguments_of(found["gateway"])),
        settings_of(found.get("head") or found["daemon"], tmp_path),
    )
    assert selected(values, clients["spec"]["selector"]) == {"gateway"}
    assert ports_of(found["gateway"]) == {"http": gateway["port"]}
    assert gateway["urls"] == [f"http://{daemons['metadata']['name']}.ns.svc:{settings.port}"]
    assert (daemons["spec"].get("clusterIP") == "None") == ("daemon" in found)
    assert settings.gateway_secret == (tmp_path / gateway["gateway_key"].name).read_text()
    assert found["gateway"]["spec"]["terminationGracePeriodSeconds"] > gateway["shutdown_timeout"] + 10
    [keys] = found["gateway"]["spec"]["volumes"]
    assert len(keys["projected"]["sources"]) == 1, "a gateway needs no other key"


def test_without_gateways_clients_reach_the_leader(tmp_path):
    clients, _ = of_kind(DIRECT, "Service")
    assert clients["spec"]["selector"] == {"elastic-daemon/clients": "llm"}
    assert "gateway" not in pods(DIRECT) and settings_of(pods(DIRECT)["head"], tmp_path).gateway_key is None


@each_multi_node_mode
def test_a_disruption_takes_at_most_one_head_and_one_worker(values: str) -> None:
    budgets = [budget["spec"] for budget in of_kind(values, "PodDisruptionBudget")]
    assert [(selected(values, budget["selector"]["matchLabels"]), budget["maxUnavailable"]) for budget in budgets] == [
        ({"head"}, 1),
        ({"worker"}, 1),
        ({"gateway"}, 1),
    ]
    assert budgets[1]["unhealthyPodEvictionPolicy"] == "IfHealthyBudget", "an unready worker may still hold experts"
    for name in ("head", "worker"):
        affinity = pods(values)[name]["spec"]["affinity"]["podAntiAffinity"]
        term = affinity["requiredDuringSchedulingIgnoredDuringExecution"][0]
        assert term["topologyKey"] == "kubernetes.io/hostname"
        assert selected(values, term["labelSelector"]["matchLabels"]) == {name}


@each_mode
def test_a_rollout_leaves_a_pod_running(values: str) -> None:
    for name, deployment in deployments(values).items():
        unavailable = deployment["spec"]["strategy"]["rollingUpdate"]["maxUnavailable"]
        assert unavailable == (0 if name == "gateway" else min(1, deployment["spec"]["replicas"] - 1))


def test_accepting_an_outage_skips_the_check_and_replaces_all_pods() -> None:
    values = f"{MULTI},upgrade.acceptOutage=true"
    assert of_kind(MULTI, "Job") and not of_kind(values, "Job")
    assert [deployments(values)[name]["spec"]["strategy"] for name in ("head", "worker")] == [{"type": "Recreate"}] * 2


def test_workers_restart_for_a_new_model_but_not_for_a_spare() -> None:
    assert pods(f"{MULTI},model=org/other")["worker"] != pods(MULTI)["worker"]
    assert pods(f"{MULTI},worker.spares=1")["worker"] == pods(MULTI)["worker"]


@each_mode
def test_pods_are_restricted(values: str) -> None:
    for name, pod in pods(values).items():
        spec, context = pod["spec"], container_of(pod)["securityContext"]
        assert spec["securityContext"]["runAsNonRoot"] and spec["securityContext"]["fsGroup"]
        assert spec["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
        assert context["readOnlyRootFilesystem"] and not context["allowPrivilegeEscalation"]
        assert context["capabilities"] == {"drop": ["ALL"]}
        assert spec.get("automountServiceAccountToken", True) == (
            name == "head" or (bool(of_kind(values, "Lease")) and name == "daemon")
        )
    [policy] = of_kind(values, "NetworkPolicy")
    assert selected(values, policy["spec"]["ingress"][0]["from"][0]["podSelector"]["matchLabels"]) == set(pods(values))


def test_generated_keys_work(tmp_path: Path) -> None:
    [secret] = of_kind(MULTI, "Secret")
    keys = {name: base64.b64decode(text).decode() for name, text in secret["data"].items()}
    assert keys["api-key"] != keys["admin-key"]
    assert not any(key in json.dumps(render(MULTI)) for key in keys.values())
    [volume] = (volume for volume in pods(MULTI)["worker"]["spec"]["volumes"] if volume["name"] == "keys")
    assert volume["projected"]["defaultMode"] == 0o440

    path = tmp_path / "hosts.pem"
    path.touch(0o600)
    path.write_text(keys["hosts.pem"])
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = load_client_context(path).wrap_bio(to_client, to_server)
    server = load_server_context(path).wrap_bio(to_server, to_client, server_side=True)
    for side in (client, server) * 2:
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()
    assert client.getpeercert() and server.getpeercert()


def test_existing_secrets_make_the_output_repeatable() -> None:
    values = f"{MULTI},{EXISTING_SECRETS}"
    assert render(values) == render.__wrapped__(values)
    assert not of_kind(values, "Secret")


def test_monitoring_has_the_project_s_alerts() -> None:
    assert (CHART / "files" / "alerts.yml").read_text() == ALERTS.read_text(), f"copy {ALERTS} into the chart"
    [rule] = of_kind(f"{MULTI},prometheusRule.enabled=true", "PrometheusRule")
    assert rule["spec"] == yaml.safe_load(ALERTS.read_text())

    values = f"{MULTI},prometheusRule.enabled=true,serviceMonitor.enabled=true,serviceMonitor.labels.release=prometheus"
    [monitor, _], [rule] = of_kind(values, "ServiceMonitor"), of_kind(values, "PrometheusRule")
    assert monitor["metadata"]["labels"]["release"] == "prometheus"
    wanted = monitor["spec"]["selector"]["matchLabels"].items()
    [service] = (service for service in of_kind(values, "Service") if wanted <= service["metadata"]["labels"].items())
    assert service["spec"]["selector"] == {"elastic-daemon/clients": "llm"}
    [endpoint] = monitor["spec"]["endpoints"]
    assert endpoint["port"] == service["spec"]["ports"][0]["name"] == "http"
    target = ",".join(f'{each["targetLabel"]}="{each["replacement"]}"' for each in endpoint["relabelings"])
    assert rule["spec"]["groups"][0]["rules"][0]["expr"] == f'up{{job="elastic-daemon"}} == 0 or absent(up{{{target}}})'


@pytest.mark.parametrize(
    ("values", "mode", "sizes", "reserve"),
    [
        (f"{SINGLE},autoscale.mode=advise,autoscale.minGpus=4,tensorParallelSize=2", "advise", (2, 4, 4), 1),
        (f"{AUTOSCALED},autoscale.mode=true", "on", (16, 32, 32), 8),  # an unquoted `on` in a values file
        (KEDA, "on", (16, 16, 32), 8),
    ],
)
def test_autoscaled_group(values: str, mode: str, sizes: tuple[int, ...], reserve: int, tmp_path: Path) -> None:
    found = pods(f"{values},autoscale.ttft=0.5,autoscale.downWindow=60")
    settings = settings_of(found.get("head") or found["daemon"], tmp_path)
    assert (settings.effective_min_ranks, settings.data_parallel_size, settings.effective_max_ranks) == sizes
    assert (settings.autoscale, settings.losses_at_min_ranks) == (mode, reserve)
    assert (settings.autoscale_ttft, settings.autoscale_itl, settings.autoscale_down_window) == (0.5, None, 60)


def test_only_the_scaler_sets_the_number_of_workers() -> None:
    external = f"{KEDA},autoscale.scaler=external"
    replicas = [deployments(values)["worker"]["spec"].get("replicas") for values in (AUTOSCALED, KEDA, external)]
    assert replicas == [4, None, None]
    assert not of_kind(AUTOSCALED, "ScaledObject") and not of_kind(external, "ScaledObject")

    [scaled], workers = of_kind(KEDA, "ScaledObject"), deployments(KEDA)["worker"]
    spec, [trigger] = scaled["spec"], scaled["spec"]["triggers"]
    assert spec["scaleTargetRef"]["name"] == workers["metadata"]["name"]
    assert (spec["minReplicaCount"], spec["maxReplicaCount"]) == (3, 5)
    assert spec["advanced"]["scalingModifiers"]["formula"] == f"{trigger['name']} + 1"
    assert trigger["metadata"]["url"] == "http://llm-daemon.ns.svc:8000/metrics"
    assert trigger["metadata"]["valueLocation"] == HOSTS_GAUGE
    [policy] = spec["advanced"]["horizontalPodAutoscalerConfig"]["behavior"]["scaleDown"]["policies"]
    assert policy["value"] == 1
    assert policy["periodSeconds"] >= workers["spec"]["template"]["spec"]["terminationGracePeriodSeconds"]


@pytest.mark.parametrize(
    ("change", "named"),
    [
        ("gpu=8", "gpu"),
        ("worker.spare=1", "spare"),
        ("device=rocm", "device"),
        ("gpus=many", "gpus"),
        ("gpus=0", "gpus:"),
        ("model=", "model:"),
        ("image.repository=", "image.repository:"),
        ("image.repository=daemon:1", "image.repository:"),
        ("fullnameOverride=qwen3.5", "fullnameOverride:"),
        ("replicas=2", "replicas:"),
        ("gpusPerNode=0,replicas=2,gateway.enabled=false", "replicas:"),
        ("secrets.apiKey=a,secrets.adminKey=b,secrets.hostsKey=c", "secrets.gatewayKey:"),
        ("gateway.extraArgs={--port=1}", "gateway.extraArgs:"),
        ("gpus=20", "gpusPerNode:"),
        ("gpusPerNode=0,worker.spares=1", "gpusPerNode:"),
        ("tensorParallelSize=3", "tensorParallelSize:"),
        ("gpusPerNode=0,tensorParallelSize=5", "tensorParallelSize:"),
        ("gpus=8", "surviveNodes:"),
        ("surviveNodes=3", "surviveNodes:"),
        ("surviveNodes=0", "surviveNodes"),
        ("timeouts.shutdown=61,gateway.enabled=false", "timeouts.hold:"),
        ("timeouts.drain=39", "timeouts.drain:"),
        ("timeouts.head=5", "head"),
        ("timeouts.hold=null", "hold"),
        (r"head.resources.limits.nvidia\.com/gpu=1", "head.resources.limits:"),
        ("extraArgs={--api_key=hunter2}", "--api_key"),
        ("model=org/model --api-key hunter2", "model: --api-key"),
        ("extraArgs={-tp=2}", "tensorParallelSize"),
        ("extraArgs={--survive-losses=2}", "surviveNodes"),
        ("autoscale.minGpus=16", "autoscale.mode:"),
        ("autoscale.mode=on,autoscale.minGpus=8", "autoscale.minGpus:"),
        ("autoscale.mode=on,autoscale.minGpus=20", "autoscale.minGpus:"),
        ("autoscale.mode=on,autoscale.minGpus=24", "autoscale.minGpus:"),
        ("autoscale.mode=on,autoscale.minGpus=16,gpus=16", "autoscale.mode:"),
        ("autoscale.mode=advise,autoscale.minGpus=16,autoscale.scaler=keda", "autoscale.scaler:"),
        ("autoscale.mode=on,autoscale.minGpus=16,autoscale.ttft=1s", "ttft"),
        ("extraArgs={--autoscale=on}", "set autoscale"),
        ("worker.extraArgs={--drain-timeout=999}", "worker.extraArgs:"),
    ],
)
def test_bad_values_are_refused_by_name(change: str, named: str) -> None:
    result = helm("template", "llm", str(CHART), "--set", f"{MULTI},{change}")
    assert result.returncode and named in result.stderr and "hunter2" not in result.stderr, result.stderr


@pytest.mark.parametrize("values", ["extraArgs", "worker.extraArgs"])
def test_a_flag_and_its_value_in_one_item_are_refused(values):
    def template(arguments):
        return helm("template", "llm", str(CHART), "--set", MULTI, "--set-json", f"{values}={json.dumps(arguments)}")

    refused = template(list(JOINED))
    assert re.findall(rf"- {values}: (\S+) shares one item", refused.stderr) == list(JOINED.values())
    assert refused.returncode and "hunter2" not in refused.stderr
    accepted = template([word for arguments in VALID for word in arguments])
    assert accepted.returncode == 0, accepted.stderr


def head_policy(values):
    [policy] = of_kind(values, "ValidatingAdmissionPolicy")
    return policy, " ".join(rule["expression"] for rule in policy["spec"]["validations"])


@each_multi_node_mode
def test_admission_policy_binds_the_head_and_allows_its_patches(values):
    policy, rules = head_policy(values)
    [binding] = of_kind(values, "ValidatingAdmissionPolicyBinding")
    assert binding["spec"] == {"policyName": policy["metadata"]["name"], "validationActions": ["Deny"]}
    [condition] = policy["spec"]["matchConditions"]
    assert f"'system:serviceaccount:ns:{pods(values)['head']['spec']['serviceAccountName']}'" in condition["expression"]
    written = {value for name, value in vars(decisions).items() if name.endswith(("_LABEL", "_ANNOTATION"))}
    assert {key for key in written if f"'{key}'" not in rules} == {decisions.LEASE_LABEL}


@pytest.mark.parametrize("name", ["llm", "x" * 45, "x" * 53])
def test_admission_policy_allows_evicting_only_workers(name):
    [pattern] = re.findall(r"matches\('(.*?)'\)", head_policy(f"{MULTI},fullnameOverride={name}")[1])
    assert re.search(pattern, f"{name}-worker-7d9c5b6f48-"[:58] + "x2k4z")
    for other in (f"{name}-head", f"a{name}-worker", "llm-worker-head", "llm-worker-worker"):
        assert not re.search(pattern, f"{other}-7d9c5b6f48-"[:58] + "x2k4z")


def test_an_old_cluster_must_turn_the_admission_policy_off():
    template = ("template", "llm", str(CHART), "--kube-version", "1.29.0", "--set")
    assert "admissionPolicy.enabled:" in helm(*template, MULTI).stderr
    for values in (SINGLE, f"{MULTI},admissionPolicy.enabled=false"):
        result = helm(*template, values)
        assert result.returncode == 0 and "ValidatingAdmissionPolicy" not in result.stdout


def test_documented_installations_render() -> None:
    lines = [command.line for command in commands() if re.match(r"helm (install|upgrade)", command.line)]
    assert lines
    for line in lines:
        if " two-models " in line:  # test_helm_aliases.py writes this chart
            continue
        _, verb, *arguments = shlex.split(line.replace("$REPOSITORY", "elastic-daemon"))
        # An upgrade adds to the installed values.
        earlier = ("--set", MULTI) if verb == "upgrade" else ()
        result = helm("template", *earlier, *(word for word in arguments if word != "--reset-then-reuse-values"))
        assert result.returncode == 0, (line, result.stderr)
