"""Checks the Helm chart and the Nomad job without a cluster: `deploy/scripts/test.sh charts`.

Helm lints and fills in the chart, the result is held against Kubernetes' own schemas. If Helm is not installed,
Go builds it, which takes minutes the first time. Nomad validates the job, but for what it says to Docker.
conda-forge has both programs.
"""

import pathlib
import shutil
import subprocess
import tempfile

import hcl2
import kubernetes_validate
import yaml

DEPLOY = pathlib.Path(__file__).resolve().parents[1]
HELM = ["helm"] if shutil.which("helm") else ["go", "run", "helm.sh/helm/v4/cmd/helm@v4.3.2"]
KUBERNETES = "1.34"
SETTINGS: list[list[str]] = [
    [],
    ["--set", "existingSecret=mine,storage.nodes=5,storage.storageClass=fast"],
    ["--set-string", "gateway.environment.HAYLOFT_S3_API_ROOT_DOMAIN=.s3.example.org"],
]


def helm(*arguments: str) -> str:
    return subprocess.run([*HELM, *arguments], check=True, stdout=subprocess.PIPE, text=True).stdout


def check_job(job: pathlib.Path) -> None:
    if not shutil.which("nomad"):
        assert "job" in hcl2.loads(job.read_text())
        print("nomad is not installed: of its job, only the language was checked")
        return
    nodes = 'nodes=["a.example.org:3901", "b.example.org:3901", "c.example.org:3901"]'
    # Where it finds no agent, it validates by itself.
    with tempfile.TemporaryDirectory() as empty:
        subprocess.run(["nomad", "job", "validate", f"-address=unix://{empty}/agent", "-var", nodes, job], check=True)


def main() -> None:
    chart = str(DEPLOY / "helm")
    print(helm("lint", "--strict", chart))
    for settings in SETTINGS:
        objects = [o for o in yaml.safe_load_all(helm("template", "hay", chart, *settings)) if o]
        kinds = {o["kind"] for o in objects}
        assert {"StatefulSet", "Deployment", "Service", "Job"} <= kinds, kinds
        for o in objects:
            kubernetes_validate.validate(o, KUBERNETES, strict=True)
        print(f"{len(objects)} objects are right with {settings}")
    check_job(DEPLOY / "nomad/hayloft.nomad.hcl")


if __name__ == "__main__":
    main()
