"""The chart fits a platform through values alone."""

import shutil

import pytest
import yaml

from tests.support.documents import ROOT
from tests.unit.project.helm_chart import AUTOSCALED, CHART, MULTI, SINGLE, container_of, helm, of_kind, pods
from tests.unit.project.kubernetes_schemas import SCHEMAS, validate

pytestmark = pytest.mark.long

PLATFORM = ROOT / "tests" / "unit" / "project" / "data" / "platform-values.yaml"
DIGEST = "sha256:" + "ab" * 32
LIST_KEYS = {"env": "name", "volumes": "name", "containers": "name", "volumeMounts": "mountPath"}


class UniqueKeyLoader(yaml.SafeLoader):
    def construct_mapping(self, node, deep=False):
        mapping = super().construct_mapping(node, deep=True)
        assert len(mapping) == len(node.value), [key.value for key, _ in node.value]
        for field in mapping.keys() & LIST_KEYS:
            keys = [item[LIST_KEYS[field]].rstrip("/") for item in mapping[field]]
            assert len(set(keys)) == len(keys), keys
        return mapping


def render(values, *flags, chart=CHART):
    """Return the objects by kind and name."""
    result = helm("template", "llm", str(chart), "--set", values, *flags)
    assert result.returncode == 0, result.stderr
    found = filter(None, yaml.load_all(result.stdout, UniqueKeyLoader))
    return {(one["kind"], one["metadata"]["name"]): one for one in found}


def template_of(resource):
    return resource["spec"].get("template", resource)


def env_of(container):
    return {entry["name"]: entry.get("value") for entry in container["env"]}


@pytest.mark.parametrize(("values", "name"), [(SINGLE, "llm"), (MULTI, "llm-worker")])
def test_users_values_reach_the_pod_and_keep_the_rest(values, name):
    objects = render(f"{values},serviceMonitor.enabled=true", "-f", str(PLATFORM))
    for resource in objects.values():
        assert resource["metadata"]["labels"]["app.kubernetes.io/name"] == "elastic-daemon"
        assert resource["metadata"]["labels"]["team"] in ("ml", "monitoring")
        if resource["kind"] in SCHEMAS:
            validate(resource)
    pod = template_of(objects["Deployment", name])
    spec, (main, sidecar) = pod["spec"], pod["spec"]["containers"]
    assert (sidecar["name"], spec["initContainers"][0]["name"], spec["schedulerName"]) == ("logs", "fetch", "volcano")
    assert (spec["hostNetwork"], spec["dnsPolicy"]) == (True, "ClusterFirstWithHostNet")
    assert objects["ServiceAccount", spec["serviceAccountName"]]["metadata"]["annotations"]
    assert env_of(main).items() >= {"HF_HOME": "/models", "LEVEL": "512"}.items() and main["envFrom"]
    assert main["securityContext"]["capabilities"] == {"add": ["IPC_LOCK"], "drop": ["ALL"]}
    assert (main["startupProbe"]["failureThreshold"], main["startupProbe"]["httpGet"]["path"]) == (900, "/livez")
    assert {"name": "dshm", "mountPath": "/dev/shm/"} in main["volumeMounts"]
    assert pod["metadata"]["labels"]["team"] == "ml"
    ports = [
        port["port"] for rule in objects["NetworkPolicy", "llm"]["spec"]["ingress"] for port in rule.get("ports", ())
    ]
    assert 7700 in ports, "an agent on the host's network matches no pod selector"


@pytest.mark.parametrize("values", [SINGLE, MULTI])
@pytest.mark.parametrize("hook", [("Job", "llm-upgrade"), ("Pod", "llm-test")])
def test_hooks_are_placed_like_other_pods_and_can_finish(values, hook):
    pod = template_of(render(values, "-f", str(PLATFORM))[hook])
    assert pod["metadata"]["annotations"]["sidecar.istio.io/inject"] == "false"
    assert (pod["spec"]["schedulerName"], len(pod["spec"]["containers"])) == ("volcano", 1)
    assert list(pod["spec"].get("affinity", {})) == (["nodeAffinity"] if values == SINGLE else [])
    assert not pod["spec"].keys() & {"initContainers", "hostNetwork", "topologySpreadConstraints"}


@pytest.mark.parametrize(
    ("change", "named"),
    [
        ("env[0].name=RUNTIME_DIRECTORY,env[0].value=/x", "RUNTIME_DIRECTORY"),
        ("worker.container.env[0].name=NODE_NAME,worker.container.env[0].value=x", "NODE_NAME"),
        ("extraVolumes[0].name=keys", "keys"),
        ("extraVolumeMounts[0].name=a,extraVolumeMounts[0].mountPath=/run/elastic/", "/run/elastic"),
        ("worker.podSpec.containers[0].name=worker", "worker.container"),
        ("head.container.args[0]=--port=1", "extraArgs"),
        ("head.podSpec.serviceAccountName=a", "serviceAccountName"),
        ("httpRoute.enabled=true", "parentRefs"),
        *((f"image.tag={tag}", "image.tag") for tag in ("a:b", "sha256:12", "1.0+build", "-a")),
        ("shmSize=8GB", "shmSize"),
    ],
)
def test_what_the_chart_depends_on_is_refused_by_name(change, named):
    result = helm("template", "llm", str(CHART), "--set", f"{MULTI},{change}")
    assert result.returncode and named in result.stderr


@pytest.mark.parametrize(
    ("tag", "reference"),
    [
        ("20270105", ":20270105"),
        (DIGEST, f"@{DIGEST}"),
        (f"'@{DIGEST}'", f"@{DIGEST}"),
        (f"v1@{DIGEST}", f":v1@{DIGEST}"),
    ],
)
def test_usual_forms_of_a_tag(tmp_path, tag, reference):
    (file := tmp_path / "values.yaml").write_text(f"image:\n  tag: {tag}\n")
    pod = template_of(render(SINGLE, "-f", str(file))["Deployment", "llm"])
    assert container_of(pod)["image"].endswith(f"/elastic-daemon{reference}")


@pytest.mark.parametrize("size", ["16G", "1.5Gi", "17179869184"])
def test_usual_forms_of_a_quantity(size):
    [shm] = (one for one in pods(f"{SINGLE},shmSize={size}")["daemon"]["spec"]["volumes"] if one["name"] == "shm")
    assert float(str(shm["emptyDir"]["sizeLimit"]).rstrip("Gi")) == float(size.rstrip("Gi"))


def test_chart_works_as_a_dependency(tmp_path):
    shutil.copytree(CHART, tmp_path / "charts" / CHART.name)
    dependency = {"name": CHART.name, "version": ">=0", "condition": f"{CHART.name}.enabled"}
    parent = {"apiVersion": "v2", "name": "parent", "version": "1.0.0", "dependencies": [dependency]}
    (tmp_path / "Chart.yaml").write_text(yaml.safe_dump(parent))
    values = ",".join(f"{CHART.name}.{value}" for value in MULTI.split(","))
    assert ("Deployment", "llm-head") in render(f"{values},{CHART.name}.enabled=true,global.a=b", chart=tmp_path)
    assert not render(f"{CHART.name}.enabled=false", chart=tmp_path)


def test_openshift_assigns_the_ids_that_the_user_has_not_chosen():
    objects = render(f"{MULTI},podSecurityContext.fsGroup=7", "--api-versions", "security.openshift.io/v1")
    for key in (key for key in objects if key[0] in ("Deployment", "Job", "Pod")):
        context = template_of(objects[key])["spec"]["securityContext"]
        assert context["fsGroup"] == 7 and not context.keys() & {"runAsUser", "runAsGroup"}


@pytest.mark.parametrize(
    ("volume", "is_kept"),
    [
        ("", False),
        (",modelCache.persistentVolumeClaim.claimName=a", True),
        (",modelCache.hostPath.path=/a", True),
        (",modelCache.persistentVolumeClaim.claimName=a,modelCache.persistentVolumeClaim.readOnly=true", False),
        (",modelCache.image.reference=a", False),
    ],
)
def test_state_and_compile_caches_are_on_a_writable_volume(volume, is_kept):
    for name in ("head", "worker"):
        assert env_of(container_of(pods(MULTI + volume)[name]))["HOME"].startswith("/models/") == is_kept


def test_routes_lead_to_the_clients_service_and_publish_only_inference():
    objects = render(
        f"{MULTI},service.port=80,ingress.enabled=true,httpRoute.enabled=true,httpRoute.parentRefs[0].name=a"
    )
    [path] = objects["Ingress", "llm"]["spec"]["rules"][0]["http"]["paths"]
    [rule] = objects["HTTPRoute", "llm"]["spec"]["rules"]
    assert (path["path"], path["backend"]["service"]) == ("/v1", {"name": "llm", "port": {"name": "http"}})
    assert (rule["matches"][0]["path"]["value"], rule["backendRefs"]) == ("/v1", [{"name": "llm", "port": 80}])


def test_scaler_follows_one_worker_of_many_and_a_pending_one_blocks_no_drain():
    values = f"{AUTOSCALED},gpus=96,autoscale.scaler=keda,worker.spares=1"
    behavior = of_kind(values, "ScaledObject")[0]["spec"]["advanced"]["horizontalPodAutoscalerConfig"]["behavior"]
    assert behavior["scaleUp"]["tolerance"] == behavior["scaleDown"]["tolerance"] == "0"
    budget = render(values)["PodDisruptionBudget", "llm-worker"]["spec"]
    assert budget["minAvailable"] == 2 and "maxUnavailable" not in budget


def test_upgrade_hook_reaches_a_single_pod_that_is_not_ready():
    host = env_of(container_of(pods(SINGLE)["upgrade"]))["DAEMON_URL"].removeprefix("http://").partition(".")[0]
    assert render(SINGLE)["Service", host]["spec"]["publishNotReadyAddresses"]
