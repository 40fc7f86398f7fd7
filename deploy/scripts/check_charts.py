"""Checks the Helm chart and the Nomad job without a cluster: `deploy/scripts/test.sh charts`.

Helm lints and renders the chart, and the result is validated against Kubernetes' own schemas. Helm must be on PATH;
`test.sh` installs it from conda-forge if it is missing.
Nomad, if installed, validates the job except for its Docker settings.
"""

import json
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
from typing import Any

import hcl2
import kubernetes_validate
import yaml

Object = dict[str, Any]

DEPLOY = pathlib.Path(__file__).resolve().parents[1]
CHART = str(DEPLOY / "helm")
KUBERNETES = "1.34"
SETTINGS: list[list[str]] = [
    [],
    ["--set", "existingSecret=mine,storage.nodes=5,storage.storageClass=fast"],
    ["--set-string", "gateway.environment.HAYLOFT_S3_API_ROOT_DOMAIN=.s3.example.org"],
    ["--set-string", "storage.environment.HAYLOFT_DATA_PREALLOCATE=always"],
]
# Nomad's default is 300 MB, which a gateway's waiting K2V polls alone can fill.
MIN_NOMAD_MEMORY = {"storage": 512, "gateway": 1024, "server": 1536}
READY = {"path": "/health/ready", "port": "admin"}
SHARED_SECRET = ["--set", "membership=secret,existingSecret=shared"]
ROSTER = ["--set", "server.existingSecret=admin"]


def helm(*arguments: str) -> str:
    return subprocess.run(["helm", *arguments], check=True, stdout=subprocess.PIPE, text=True).stdout


def render(*settings: str, release: str = "hay") -> list[Object]:
    return [o for o in yaml.safe_load_all(helm("template", release, CHART, *settings)) if o]


def only(objects: list[Object], kind: str) -> Object:
    (found,) = (o for o in objects if o["kind"] == kind)
    return found


def check_objects(objects: list[Object]) -> None:
    for o in objects:
        kubernetes_validate.validate(o, KUBERNETES, strict=True)
        assert "helm.sh/hook" not in o["metadata"].get("annotations", {}), "a hook would deadlock `helm install --wait`"
    storage, gateway = (only(objects, kind)["spec"]["template"] for kind in ("StatefulSet", "Deployment"))
    (container,) = gateway["spec"]["containers"]
    assert container["readinessProbe"]["httpGet"] == READY, container["readinessProbe"]
    assert storage["spec"]["securityContext"].get("fsGroupChangePolicy") == "OnRootMismatch"
    budgets = [o["spec"] for o in objects if o["kind"] == "PodDisruptionBudget"]
    for pod in (storage, gateway):
        assert {"maxUnavailable": 1, "selector": {"matchLabels": pod["metadata"]["labels"]}} in budgets, budgets
        assert pod["spec"]["containers"][0]["resources"]["requests"]["memory"]


def check_server(*settings: str) -> None:
    """A new release gets one `hayloft server` for each node, and no shared secret."""
    objects = render(*settings)
    for o in objects:
        kubernetes_validate.validate(o, KUBERNETES, strict=True)
    servers = only(objects, "StatefulSet")["spec"]
    (container,) = servers["template"]["spec"]["containers"]
    variables = {variable["name"]: variable.get("value") for variable in container["env"]}
    addresses = [
        variables["HAYLOFT_PUBLIC_ADDRESS"].replace("$(POD)", f"hay-server-{n}") for n in range(servers["replicas"])
    ]
    assert variables["HAYLOFT_MEMBERS"] == ",".join(addresses), variables
    assert container["command"][:2] == ["hayloft", "server"] and "rpc_secret" not in str(objects)
    assert container["readinessProbe"]["httpGet"] == READY
    assert container["startupProbe"]["httpGet"]["path"] == "/health/started"


def check_secrets() -> None:
    """A render without a cluster, as in Argo CD, is the same every time, or names what to set."""
    for settings, value in [([], "set server.existingSecret"), (["--is-upgrade"], "set existingSecret")]:
        refusal = subprocess.run(["helm", "template", "hay", CHART, *settings], capture_output=True, text=True)
        assert refusal.returncode and value in refusal.stderr, refusal
    for settings in (ROSTER, SHARED_SECRET):
        assert render(*settings) == render(*settings)


def check_mistakes() -> None:
    for mistake in ("image.tag=1", "storage.capacity=500GB", "publicUrl=s3.example.org", "provision.file=hayloft.toml"):
        refusal = subprocess.run(["helm", "template", CHART, *ROSTER, "--set", mistake], capture_output=True, text=True)
        assert refusal.returncode and mistake.partition("=")[0].removesuffix(".tag") in refusal.stderr, refusal
    notes = helm("install", "hay", CHART, "--dry-run=client", *ROSTER, "--set", "server.tolerrations=1,nodeSelector.a=b")
    assert re.findall("value (.*) has no effect", notes) == ["nodeSelector", "server.tolerrations"], notes
    assert "'10000000'" in str(render(*ROSTER, '--set-json=server.environment={"HAYLOFT_CACHE_DATA_SIZE": 10000000}'))


def check_platform_settings(*settings: str) -> None:
    """Each setting reaches every pod of its section."""
    placement = {
        "nodeSelector": {"disk": "large"},
        "tolerations": [{"key": "storage", "operator": "Exists"}],
        "topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "rack", "whenUnsatisfiable": "DoNotSchedule"}],
    }
    volume, mount = {"name": "ca", "configMap": {"name": "ca"}}, {"name": "ca", "mountPath": "/ca"}
    section = placement | {"podAnnotations": {"a": "1"}, "extraVolumes": [volume], "extraVolumeMounts": [mount]}
    values = {name: section for name in ("storage", "server", "gateway")} | {
        "imagePullSecrets": [{"name": "registry"}],
        "service": {"type": "LoadBalancer", "annotations": {"b": "2"}},
        "ingress": {"enabled": True, "host": "s3.example.org", "consoleHost": "console.example.org", "tlsSecret": "tls"},
        "serviceMonitor": {"enabled": True},
        "provision": {"file": "[[bucket]]\nname = 'photos'", "revoke": True},
    }
    objects = render(*settings, *(f"--set-json={name}={json.dumps(value)}" for name, value in values.items()))
    monitor = only(objects, "ServiceMonitor")
    for o in objects:
        if o is not monitor:
            kubernetes_validate.validate(o, KUBERNETES, strict=True)
    for pod in (o["spec"]["template"] for o in objects if o["kind"] in ("StatefulSet", "Deployment")):
        spec, (container,) = pod["spec"], pod["spec"]["containers"]
        assert spec.items() >= placement.items() and spec["imagePullSecrets"] == values["imagePullSecrets"], spec
        assert (
            pod["metadata"]["annotations"] == {"a": "1"} and volume in spec["volumes"] and mount in container["volumeMounts"]
        )
        url = {"name": "HAYLOFT_PUBLIC_URL", "value": "https://s3.example.org"}
        assert container["name"] == "storage" or url in container["env"], container
    services = {o["metadata"]["name"]: o for o in objects if o["kind"] == "Service"}
    assert [name for name, o in services.items() if o["spec"].get("type") == "LoadBalancer"] == ["hay"]
    for rule in only(objects, "Ingress")["spec"]["rules"]:
        backend = rule["http"]["paths"][0]["backend"]["service"]
        assert backend["port"]["name"] in [port["name"] for port in services[backend["name"]]["spec"]["ports"]]
    scraped = [o for o in services.values() if o["metadata"].get("labels") == monitor["spec"]["selector"]["matchLabels"]]
    ports = {port["name"] for o in scraped for port in o["spec"]["ports"]}
    assert ports >= {endpoint["port"] for endpoint in monitor["spec"]["endpoints"]}, ports


def check_pool(nodes: int, *options: str) -> None:
    objects = render("--set", f"storage.nodes={nodes},gateway.poolSecret=pool,gateway.maxReplicas=5", *ROSTER, *options)
    for o in objects:
        kubernetes_validate.validate(o, KUBERNETES, strict=True)
    names = [(o["kind"], o["metadata"]["name"]) for o in objects]
    assert len(set(names)) == len(names) and (("StatefulSet", "hay-server") in names) == bool(nodes), names
    assert {("PodDisruptionBudget", "hay-gateway"), ("HorizontalPodAutoscaler", "hay-gateway")} <= set(names), names
    gateways = only(objects, "Deployment")["spec"]
    assert "replicas" not in gateways and "rpc_secret" not in str(objects)
    assert gateways["template"]["spec"]["volumes"] == [{"name": "secrets", "secret": {"secretName": "pool"}}]


def check_upgrades() -> None:
    """Kubernetes refuses to change a Job's pod template, so the name must change exactly when the template does."""
    installed = only(render(*SHARED_SECRET), "Job")
    for setting in ("image=hayloft:next", "storage.nodes=4", "existingSecret=mine", "gateway.replicas=3"):
        job = only(render("--is-upgrade", *SHARED_SECRET, "--set", setting), "Job")
        assert (job["metadata"]["name"] == installed["metadata"]["name"]) == (job["spec"] == installed["spec"]), setting
    assert len(only(render(*SHARED_SECRET, release="h" * 53), "Job")["metadata"]["name"]) <= 63


def blocks(parent: Object, kind: str) -> dict[str, Object]:
    """The HCL blocks of one kind, by label."""
    return {label.strip('"'): body for block in parent[kind] for label, body in block.items()}


def check_job(job: pathlib.Path, task_with_s3: str, variable: str) -> None:
    tasks = blocks(blocks(blocks(hcl2.loads(job.read_text()), "job")["hayloft"], "group")["site"], "task")
    for name, task in tasks.items():
        (resources,) = task["resources"]
        assert resources["memory"] >= MIN_NOMAD_MEMORY[name] and resources["cpu"] > 100, (name, resources)
    checks = [check for service in tasks[task_with_s3]["service"] for check in service["check"]]
    assert [check["type"].strip('"') for check in checks] == ["tcp"], checks
    if not shutil.which("nomad"):
        print("nomad is not installed: the job's syntax, resources and checks are right, but Nomad has not validated it")
        return
    # Where it finds no agent, it validates by itself.
    with tempfile.TemporaryDirectory() as empty:
        subprocess.run(["nomad", "job", "validate", f"-address=unix://{empty}/agent", "-var", variable, job], check=True)


def main() -> None:
    if not shutil.which("helm"):
        sys.exit("helm is not on PATH: install it, or run `deploy/scripts/test.sh charts`, which gets it from conda-forge")
    print(helm("lint", "--strict", CHART, *ROSTER))
    for settings in SETTINGS:
        objects = render("--is-upgrade", "--set", "existingSecret=shared", *settings)
        check_objects(objects)
        print(f"{len(objects)} objects are right with {settings}")
    check_upgrades()
    check_objects(render("--set", "existingSecret=mine"))
    check_pool(0)
    check_pool(0, "--is-upgrade")
    check_pool(3, "--is-upgrade")
    kubernetes_validate.validate(yaml.safe_load((DEPLOY / "examples/sidecar.yaml").read_text()), KUBERNETES, strict=True)
    check_secrets()
    check_mistakes()
    check_platform_settings(*SHARED_SECRET)
    check_platform_settings(*ROSTER, "--set", "gateway.poolSecret=pool")
    check_server(*ROSTER)
    check_server("--is-upgrade", "--set", "membership=roster,storage.nodes=5,server.existingSecret=mine")
    check_job(DEPLOY / "nomad/hayloft.nomad.hcl", "server", 'members=["192.0.2.1", "192.0.2.2", "192.0.2.3"]')
    check_job(DEPLOY / "nomad/shared-secret.nomad.hcl", "gateway", 'nodes=["a.example.org:3901", "b.example.org:3901"]')


if __name__ == "__main__":
    main()
