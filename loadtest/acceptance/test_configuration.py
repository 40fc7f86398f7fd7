"""Mistakes in a daemon's configuration: what `--check` finds, what a start refuses, and what can be corrected afterwards."""

import contextlib
import json
import os
import pathlib
import shutil
import socket
import subprocess
from collections.abc import Iterator

import pytest
from conftest import BIN, Cluster, has_ended, wait_for

SECRET, OTHER_SECRET = "ab" * 32, "cd" * 32


class Node:
    """A storage node that is configured by hand, on ports that the system picks."""

    def __init__(self, directory: pathlib.Path) -> None:
        self.dir, self.file, self.log = directory, directory / "storage.toml", directory / "storage.log"
        self.data = directory / "data"
        self.keys: dict[str, object] = {}
        self.configure(
            metadata_dir=str(directory / "meta"), data_dir=str(self.data), rpc_secret=SECRET, rpc_bind_addr="127.0.0.1:0"
        )

    def configure(self, **keys: object) -> None:
        self.keys |= keys
        lines = [f"{key} = {json.dumps(value)}" for key, value in self.keys.items()]
        self.file.write_text("\n".join([*lines, "[admin]", 'api_bind_addr = "127.0.0.1:0"']))
        self.file.chmod(0o600)

    def command(self, *words: str) -> subprocess.CompletedProcess[str]:
        return hayloft(self.dir, "storage", "--config", str(self.file), *words)

    @contextlib.contextmanager
    def running(self) -> Iterator[subprocess.Popen[bytes]]:
        """Yields when the node is up or has refused to start."""
        with self.log.open("wb") as log:
            process = subprocess.Popen([BIN / "hayloft", "storage", "--config", self.file], cwd=self.dir, stderr=log)
        try:
            wait_for(lambda: process.poll() is not None or "storage node is up" in self.log.read_text())
            yield process
        finally:
            process.terminate()
            process.wait(60)

    def starts(self) -> bool:
        with self.running() as process:
            return process.poll() is None

    def said(self) -> str:
        return self.log.read_text()


def hayloft(cwd: pathlib.Path, *words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([BIN / "hayloft", *words], cwd=cwd, capture_output=True, text=True, timeout=60)


def files(top: pathlib.Path) -> dict[pathlib.Path, int]:
    return {path: path.stat().st_mtime_ns for path in top.rglob("*")}


@pytest.fixture
def node(tmp_path: pathlib.Path) -> Node:
    # A cluster of the same test keeps its own `data` in `tmp_path`.
    (tmp_path / "node").mkdir()
    return Node(tmp_path / "node")


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path_factory.mktemp("home"), storage=1, zones=1, gateways=1, replication=1).start()
    yield cluster
    cluster.stop()


@pytest.fixture
def with_secret(own_cluster: Cluster) -> Cluster:
    """A running cluster of one node, whose secret a `Node` can be given."""
    own_cluster.options |= {"storage": 1, "zones": 1, "gateways": 1, "replication": 1}
    own_cluster.encrypted = False
    return own_cluster.start()


def test_check_changes_nothing(node: Node) -> None:
    for _ in ("before the first start", "after it"):
        before = files(node.dir)
        checked = node.command("--check")
        assert (checked.returncode, checked.stderr) == (0, "") and "is valid" in checked.stdout
        assert files(node.dir) == before
        assert node.starts(), node.said()


def test_check_works_beside_running_daemons(home: Cluster) -> None:
    for process in home.info["processes"]:
        checked = hayloft(home.dir, process["role"], "--check", "--config", home.info["config"][process["name"]])
        assert checked.returncode == 0, checked.stderr


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"data_dir": "~/hay"}, "use the absolute path"),
        ({"zone": "paris"}, "hayloft layout assign"),
        ({"data_dir": "."}, "is not empty"),
        ({"metadata_dir": "storage.toml/meta"}, "metadata_dir"),
    ],
)
def test_check_and_start_refuse_the_same_mistakes(node: Node, keys: dict[str, object], message: str) -> None:
    node.configure(**keys)
    checked = node.command("--check")
    assert checked.returncode == 1 and message in checked.stderr, checked.stderr
    assert not node.starts() and message in node.said(), node.said()
    assert not (node.dir / "~").exists()


@pytest.mark.parametrize("key", ["rpc_bind_addr", "rpc_public_addr"])
def test_a_new_node_refuses_an_address_that_its_peers_cannot_dial(node: Node, key: str) -> None:
    # The port is taken, so the node never gets as far as dialling its peer, even if it accepts the address.
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        node.configure(rpc_bind_addr=f"0.0.0.0:{port}", bootstrap_peers=["lyon.invalid:3901"])
        if key == "rpc_public_addr":
            node.configure(rpc_public_addr=f"127.0.0.1:{port}")
        checked = node.command("--check")
        assert checked.returncode == 1 and "cannot dial: set `rpc_public_addr`" in checked.stderr, checked.stderr
        assert not node.starts() and "cannot dial: set `rpc_public_addr`" in node.said(), node.said()
        assert "cannot listen" not in node.said()


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        ("s3_api.tls_cert = 'missing.pem'\ns3_api.tls_key = 'missing.key'", "missing.pem"),
        ("identity_file = 'missing/key.pem'", "identity_file"),
        ("blok_size = '1MiB'", "did you mean `block_size`"),
    ],
)
def test_check_of_a_gateway_loads_the_files_it_names(tmp_path: pathlib.Path, lines: str, message: str) -> None:
    file = tmp_path / "gateway.toml"
    file.write_text(f"storage_peers = ['127.0.0.1:3901']\nrpc_secret = '{SECRET}'\n{lines}\n")
    file.chmod(0o600)
    checked = hayloft(tmp_path, "gateway", "--check", "--config", str(file))
    assert checked.returncode == 1 and message in checked.stderr, checked.stderr


def test_a_new_node_refuses_the_public_address_of_another(with_secret: Cluster, node: Node) -> None:
    (other,) = with_secret.ctl("status")["nodes"]
    node.configure(rpc_secret=(with_secret.dir / "data/rpc_secret").read_text().strip(), rpc_public_addr=other["addr"])
    assert not node.starts() and f"another node ({other['id'][:8]}" in node.said(), node.said()
    assert len(with_secret.ctl("status")["nodes"]) == 1


def test_a_node_without_a_layout_takes_a_corrected_secret(node: Node) -> None:
    # Preallocated segments are not data.
    node.configure(data_preallocate="always")
    with node.running():
        wait_for(lambda: any(path.stat().st_size > 4096 for path in (node.data / "segments").iterdir()))
    before = json.loads((node.data / "hayloft-disk").read_text())
    node.configure(rpc_secret=OTHER_SECRET)
    assert node.command("--check").returncode == 0
    assert node.starts() and "joins the cluster of the new secret" in node.said(), node.said()
    after = json.loads((node.data / "hayloft-disk").read_text())
    assert after["cluster"] != before["cluster"] and after["node"] == before["node"]


def test_a_node_with_data_keeps_its_cluster(with_secret: Cluster, node: Node) -> None:
    cluster = with_secret
    cluster.client().put_object(Bucket=cluster.s3["bucket"], Key="hay", Body=os.urandom(300_000))
    (process,) = cluster.processes("storage")
    cluster.stop()
    wait_for(lambda: has_ended(process["pid"]))
    meta, data = (pathlib.Path(process["dir"]) / name for name in ("meta", "data"))
    marker = (data / "hayloft-disk").read_text()
    node.configure(metadata_dir=str(meta), data_dir=str(data), rpc_secret=OTHER_SECRET)
    assert node.command("--check").returncode == 1
    assert not node.starts() and "belongs to cluster" in node.said(), node.said()
    # Without its metadata the node looks new, but its disk holds blocks.
    shutil.rmtree(meta / "db")
    assert not node.starts() and "belongs to cluster" in node.said(), node.said()
    assert (data / "hayloft-disk").read_text() == marker
    node.configure(rpc_secret=(cluster.dir / "data/rpc_secret").read_text().strip())
    assert node.starts(), node.said()


def test_a_member_of_a_cluster_only_warns_about_its_address(with_secret: Cluster, node: Node) -> None:
    """An upgrade must not stop a node that its peers reach by a configured address."""
    (process,) = with_secret.processes("storage")
    with_secret.stop()
    meta, data = (f"{process['dir']}/{name}" for name in ("meta", "data"))
    node.configure(metadata_dir=meta, data_dir=data, rpc_secret=(with_secret.dir / "data/rpc_secret").read_text().strip())
    with socket.create_server(("127.0.0.1", 0)) as taken:
        node.configure(rpc_bind_addr=f"0.0.0.0:{taken.getsockname()[1]}", bootstrap_peers=["lyon.invalid:3901"])
        node.starts()
    # It got past the warning, as far as opening its port.
    assert "cannot dial" in node.said() and "cannot listen" in node.said(), node.said()


def test_a_disk_is_the_same_in_any_spelling_of_its_path(node: Node) -> None:
    assert node.starts()
    for configured, typed in [("{}", "{}/"), ("{}/", "{}"), ("{}", "data")]:
        shutil.rmtree(node.data)
        node.data.mkdir()
        node.configure(data_dir=configured.format(node.data))
        assert node.starts() and "is it mounted?" in node.said(), node.said()
        accepted = node.command("accept-disk", typed.format(node.data))
        assert accepted.returncode == 0, accepted.stderr
        assert node.starts() and (node.data / "hayloft-disk").exists()


def test_a_list_of_paths_and_one_preallocation_decision_for_each(node: Node) -> None:
    disks = [node.dir / "a", node.dir / "b"]
    node.configure(data_dir=[str(disk) for disk in disks], data_preallocate="never")
    assert node.starts() and all((disk / "hayloft-disk").exists() for disk in disks), node.said()
    assert node.said().count("preallocation (data_preallocate) is off") == 2
    checked = node.command("--check")
    assert checked.returncode == 0 and "are on one file system" in checked.stderr
