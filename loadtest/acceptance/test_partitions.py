"""Clusters with more than 256 partitions, with real processes on loopback."""

import os
from collections.abc import Callable
from typing import Any

from conftest import wait_for
from machines import Machine, hayloft, parsed

NewMachine = Callable[[str], Machine]


def partitions(machine: Machine) -> int:
    return 2 ** machine.ctl("layout", "show")["parameters"]["partitionBits"]


def fill(machine: Machine) -> tuple[dict[str, Any], dict[str, bytes]]:
    """Writes objects into the bucket `photos`, most of them too large to be inline. Returns the key and the objects."""
    key = machine.ctl("key", "create", "test", "--allow-create-bucket")
    s3 = machine.s3(key)
    s3.create_bucket(Bucket="photos")
    objects = {f"object-{n:02}": os.urandom(n * 5_000) for n in range(24)}
    for name, body in objects.items():
        s3.put_object(Bucket="photos", Key=name, Body=body)
    return key, objects


def check(machine: Machine, key: dict[str, Any], objects: dict[str, bytes]) -> None:
    s3 = machine.s3(key)
    assert [entry["Key"] for entry in s3.list_objects_v2(Bucket="photos")["Contents"]] == sorted(objects)
    for name, body in objects.items():
        assert s3.get_object(Bucket="photos", Key=name)["Body"].read() == body


def test_a_cluster_planned_for_200_nodes_keeps_1024_partitions_as_it_grows(new: NewMachine) -> None:
    paris, lyon = new("paris"), new("lyon")
    paris.init("--plan-for", "200")
    assert partitions(paris) == 1024
    key, objects = fill(paris)
    check(paris, key, objects)

    refusal = paris.run("layout", "config", "--partition-bits", "11")
    assert refusal.returncode == 1 and "the first layout fixed it at 1024" in refusal.stderr, refusal.stderr

    lyon.join(paris.invite("lyon"))
    wait_for(lambda: paris.nodes_up() == 2)
    paris.ctl("layout", "apply", "--copies", "2")
    paris.ctl("layout", "wait", "--timeout", "3m")
    assert partitions(paris) == 1024
    paris.stop("storage")
    check(paris, key, objects)


def test_the_number_of_partitions_is_staged_before_the_first_layout(new: NewMachine) -> None:
    paris = new("paris")
    parsed(hayloft(*paris.init_command(), "--json"))
    paris.launch()
    wait_for(lambda: paris.run("layout", "config", "--plan-for", "600").returncode == 0)

    refusal = paris.run("layout", "config", "--partition-bits", "15")
    assert refusal.returncode == 1 and "choose 8 to 14" in refusal.stderr, refusal.stderr

    paris.ctl("layout", "config", "--partition-bits", "10")
    paris.ctl("layout", "init", "--nodes", "1", "--capacity", "1G", "--timeout", "1m")
    paris.start()
    key, objects = fill(paris)
    paris.stop()
    paris.start()
    assert partitions(paris) == 1024
    check(paris, key, objects)
