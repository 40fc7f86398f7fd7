"""Publishes the release to a local registry, and spends a user's first ten minutes with the image that it serves.

Run by `deploy/scripts/test.sh packages`, as root.
"""

import json
import os
import pathlib
import re
import shutil
import socket
import subprocess
import tarfile
from collections.abc import Iterator

import pytest
from playwright.sync_api import expect, sync_playwright
from test_containers import DIST, KEY, NETWORK, Container, eventually, image, podman  # noqa: F401

ROOT = DIST.parents[1]
PASSWORD = "publish"
PASSWORD_HASH = "$2b$05$nvx7wrwiO.gpsv5kisE/Z.IHu.8zdf.FRZBbl5SIQJvzyyB32p0QO"


def run(*command: str | pathlib.Path, **variables: str) -> str:
    return subprocess.run(command, env=os.environ | variables, check=True, stdout=subprocess.PIPE, text=True).stdout


@pytest.fixture
def registry(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Like a public registry, it has TLS, and refuses a push without a password."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    certificate, key, users, config = (tmp_path / name for name in ("tls.crt", "tls.key", "users", "registry.yml"))
    request = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=registry -addext subjectAltName=IP:127.0.0.1"
    run(*request.split(), "-out", certificate, "-keyout", key)
    users.write_text(f"owner:{PASSWORD_HASH}\n")
    settings = {
        "version": "0.1",
        "log": {"level": "error", "accesslog": {"disabled": True}},
        "storage": {"filesystem": {"rootdirectory": str(tmp_path / "blobs")}},
        "http": {"addr": f"127.0.0.1:{port}", "tls": {"certificate": str(certificate), "key": str(key)}},
        "auth": {"htpasswd": {"realm": "test", "path": str(users)}},
    }
    config.write_text(json.dumps(settings))
    with subprocess.Popen(["docker-registry", "serve", config]) as server:
        try:
            eventually(lambda: socket.create_connection(("127.0.0.1", port)).close())
            # Only now, because the registry takes any variable `REGISTRY_*` as a setting.
            monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
            monkeypatch.setenv("REGISTRY_AUTH_FILE", str(tmp_path / "podman.json"))
            monkeypatch.setenv("HELM_REGISTRY_CONFIG", str(tmp_path / "helm.json"))
            yield f"127.0.0.1:{port}"
        finally:
            server.kill()


def publish(name: str, top: pathlib.Path) -> str:
    """Publishes a copy of the release under `name`, with a second architecture if it has only one. Returns its version."""
    dist = shutil.copytree(DIST, top / "target/dist")
    (top / "deploy/scripts").mkdir(parents=True)
    script = shutil.copy(ROOT / "deploy/scripts/publish.sh", top / "deploy/scripts")
    variables = {"HAYLOFT_PUBLISHED_IMAGE": name, "REGISTRY_USER": "owner", "REGISTRY_PASSWORD": PASSWORD}
    with pytest.raises(subprocess.CalledProcessError):
        run(script, **variables)
    (chart,) = dist.glob("*.tgz")
    rename = f"tar xf {chart} && sed -i 's|^image: hayloft|image: {name}|' hayloft/values.yaml && tar czf {chart} hayloft"
    subprocess.run(rename, shell=True, cwd=top, check=True)
    other = "arm64" if "amd64" in next(dist.glob("*.image.tar")).name else "amd64"
    (top / "Containerfile").write_text("FROM scratch\nCOPY Containerfile /\n")
    built = podman("build", "--quiet", f"--platform=linux/{other}", f"--file={top}/Containerfile", str(top)).strip()
    podman("save", "--quiet", f"--output={dist}/{other}.image.tar", built)
    podman("rmi", built)
    subprocess.run("sha256sum -- [!S]* >SHA256SUMS", shell=True, cwd=dist, check=True)
    run(script, **variables)
    return chart.stem.removeprefix("hayloft-")


def test_the_bill_of_materials_lists_what_is_shipped() -> None:
    names = {part["name"] for part in json.loads(next(DIST.glob("*.cdx.json")).read_text())["components"]}
    assert {"fjall", "rustls", "tokio", "libc6", "ca-certificates"} <= names and "proptest" not in names


def test_an_archive_loads_under_the_names_of_the_manual_and_the_chart() -> None:
    with tarfile.open(next(DIST.glob("*.image.tar"))) as archive:
        (manifest,) = json.load(archive.extractfile("manifest.json"))
    (in_chart,) = re.findall("^image: (.*)", (ROOT / "deploy/helm/values.yaml").read_text(), re.MULTILINE)
    assert sorted(manifest["RepoTags"]) == [f"docker.io/library/{name}" for name in (in_chart, "hayloft:latest")]


@pytest.mark.usefixtures("image")
def test_from_the_registry_to_a_shared_file(registry: str, tmp_path: pathlib.Path) -> None:
    name = f"{registry}/owner/hayloft"
    version = publish(name, tmp_path / "top")
    accept = "Accept: application/vnd.oci.image.index.v1+json, application/vnd.docker.distribution.manifest.list.v2+json"
    options = ["-fsS", "--cacert", tmp_path / "tls.crt", "--user", f"owner:{PASSWORD}", "--header", accept]
    manifests = json.loads(run("curl", *options, f"https://{registry}/v2/owner/hayloft/manifests/latest"))["manifests"]
    assert sorted(manifest["platform"]["architecture"] for manifest in manifests) == ["amd64", "arm64"]
    chart = [f"oci://{name}/charts/hayloft", f"--version={version}", "--set=server.existingSecret=admin"]
    assert f'image: "{name}:{version}"' in run("helm", "template", "s3", *chart)

    podman("pull", "--quiet", f"{name}:{version}")
    (subnet,) = json.loads(podman("network", "inspect", NETWORK))[0]["subnets"]
    address = subnet["gateway"].removesuffix(".1") + ".50"
    server = Container(f"{name}:{version}", "paris", ip=address, HAYLOFT_PUBLIC_URL="http://nas.test:3900", **KEY).ready()
    (link,) = re.findall(r"http\S+", server.run("sign-in", "--url", f"http://{address}:3909"))
    (tmp_path / "cat.txt").write_text("a cat")
    with sync_playwright() as playwright:
        program = shutil.which("chromium-headless-shell") or shutil.which("chromium")
        browser = playwright.chromium.launch(executable_path=program)
        page = browser.new_page()
        page.goto(link)
        expect(page.get_by_role("link", name="Buckets")).to_be_visible()
        page.goto(f"http://{address}:3909/#/objects/photos")
        page.locator("#choose-files").set_input_files(tmp_path / "cat.txt")
        page.get_by_role("link", name="cat.txt", exact=True).click()
        for button in ("Share", "Create link"):
            page.get_by_role("button", name=button, exact=True).click()
        shared = page.get_by_label("the link", exact=True).inner_text()
        second = browser.new_page()
        second.goto(link)
        expect(second.get_by_role("heading", name="Sign in to Hayloft")).to_be_visible()
        expect(second.get_by_text("docker exec -it hayloft hayloft sign-in")).to_be_visible()
    log = podman("logs", server.name)
    assert "`docker exec -it hayloft hayloft sign-in`" in log and link.partition("=")[2] not in log

    # Another host on the network, which has the name only from its own resolver.
    friend = Container("hayloft", "friend").ready()
    curl = ["curl", "-fsS", "--resolve", f"nas.test:3900:{address}", shared]
    assert run("nsenter", "--net", f"--target={friend.inspect('{{.State.Pid}}')}", *curl) == "a cat"
    podman("untag", f"{name}:{version}", f"{name}:{version}")
