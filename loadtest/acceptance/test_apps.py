"""Programs that build on S3: OpenTofu, Ansible, Iceberg, Delta. `deploy/scripts/test.sh apps` installs and runs them."""

import os
import pathlib
import subprocess
from collections.abc import Iterator

import pytest
from conftest import Cluster, run, wait_for

# A virtual environment with Ansible, Iceberg and Delta Lake.
APPS = os.environ.get("HAYLOFT_APPS")
TOFU = os.environ.get("HAYLOFT_TOFU", "tofu")
# A directory that holds the AWS provider in the layout of `tofu init -plugin-dir`.
PLUGINS = os.environ.get("HAYLOFT_TOFU_PLUGINS")
# How often each writer appends to the Delta table.
DELTA_ROUNDS = os.environ.get("HAYLOFT_DELTA_ROUNDS", "50")
FILES = pathlib.Path(__file__).parent / "apps"

pytestmark = pytest.mark.skipif(not APPS, reason="HAYLOFT_APPS is not set: deploy/scripts/test.sh apps")


@pytest.fixture
def home(own_cluster: Cluster) -> Iterator[Cluster]:
    own_cluster.options |= {"storage": 1, "zones": 1, "gateways": 1, "replication": 1}
    yield own_cluster.start()


def test_a_state_in_a_bucket_is_locked(home: Cluster, tmp_path: pathlib.Path) -> None:
    home.client().create_bucket(Bucket="states")
    until = tmp_path / "until"
    env = {**home.env(), "AWS_ENDPOINT_URL_S3": home.s3["endpoints"][0], "TF_VAR_until": str(until)}
    (tmp_path / "main.tf").write_text((FILES / "main.tf").read_text())
    run([TOFU, "init"], env, cwd=tmp_path)
    apply = [TOFU, "apply", "-auto-approve", "-no-color"]
    first = subprocess.Popen(apply, env=env, cwd=tmp_path, stdout=subprocess.DEVNULL)
    wait_for(lambda: "Contents" in home.client().list_objects_v2(Bucket="states"))
    second = subprocess.run(apply, env=env, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert second.returncode != 0 and "Error acquiring the state lock" in second.stderr, second.stderr
    until.touch()
    assert first.wait(60) == 0
    run(apply, env, cwd=tmp_path)
    assert [o["Key"] for o in home.client().list_objects_v2(Bucket="states")["Contents"]] == ["infra/terraform.tfstate"]


def test_the_aws_provider_manages_a_bucket(home: Cluster, tmp_path: pathlib.Path) -> None:
    env = {**home.env(), "TF_VAR_endpoint": home.s3["endpoints"][0], "TF_CLI_ARGS": "-no-color"}
    (tmp_path / "main.tf").write_text((FILES / "bucket.tf").read_text())
    run([TOFU, "init", f"-plugin-dir={PLUGINS}"], env, cwd=tmp_path)
    for team in ("web", "platform"):
        env["TF_VAR_team"] = team
        run([TOFU, "apply", "-auto-approve"], env, cwd=tmp_path)
        assert home.client().get_bucket_tagging(Bucket="site")["TagSet"] == [{"Key": "team", "Value": team}]
        # It exits with 2 if there is a difference.
        run([TOFU, "plan", "-detailed-exitcode"], env, cwd=tmp_path)
    run([TOFU, "destroy", "-auto-approve"], env, cwd=tmp_path)
    assert "site" not in [bucket["Name"] for bucket in home.client().list_buckets()["Buckets"]]


def test_ansibles_modules(home: Cluster, tmp_path: pathlib.Path) -> None:
    env = {**home.env(), "HOME": str(tmp_path), "LC_ALL": "C.UTF-8"}
    python = f"ansible_python_interpreter={APPS}/bin/python"
    options = ["-i", "localhost,", "-c", "local", "-e", python, "-e", f"folder={tmp_path}"]
    run([f"{APPS}/bin/ansible-playbook", *options, str(FILES / "playbook.yml")], env)
    assert (tmp_path / "back.yml").read_bytes() == (FILES / "playbook.yml").read_bytes()


def test_an_iceberg_table_with_credentials_of_its_catalogue(home: Cluster, tmp_path: pathlib.Path) -> None:
    run([f"{APPS}/bin/python", str(FILES / "iceberg.py"), str(tmp_path)], home.env())


def test_no_version_of_a_delta_table_changes_under_concurrent_appends(own_cluster: Cluster) -> None:
    own_cluster.options["gateways"] = 3
    cluster = own_cluster.start()
    # Each process names its own gateway, which the environment must not override.
    env = {name: value for name, value in cluster.env().items() if name != "AWS_ENDPOINT_URL"}
    run([f"{APPS}/bin/python", str(FILES / "delta.py"), DELTA_ROUNDS, *cluster.s3["endpoints"]], env)
