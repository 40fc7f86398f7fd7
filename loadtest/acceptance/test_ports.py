"""Tests that run side by side never get the same port."""

import pathlib
import socket
import subprocess
import sys

import pytest
from conftest import Cluster
from ports import PORTS, free_port


def test_another_process_does_not_get_a_reserved_port() -> None:
    port = free_port()
    script = f"import ports; ports.free_port(range({port}, {port + 1}))"
    other = subprocess.run([sys.executable, "-c", script], cwd=pathlib.Path(__file__).parent, capture_output=True, text=True)
    assert "OSError: no port in" in other.stderr


def test_a_stopped_cluster_keeps_its_ports(own_cluster: Cluster) -> None:
    processes = own_cluster.start().info["processes"]
    own_cluster.stop()
    for process in processes:
        port = int(process["addr"].rpartition(":")[2])
        assert port not in PORTS
        with socket.socket(type=socket.SOCK_DGRAM) as reservation, pytest.raises(OSError, match="in use"):
            reservation.bind(("127.0.0.1", port))
