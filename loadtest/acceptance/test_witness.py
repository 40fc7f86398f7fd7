"""Two sites and a witness: the witness holds blocks only while a site is away, and any one zone can be lost."""

import pytest
import shares
from botocore.exceptions import ClientError
from conftest import Cluster
from metrics import scrape
from shares import MIB, Json, eventually, put, read_all, size_of
from test_machines import CAPACITY, NewMachine, run_all

SPOOL_MIB = 16


def start(cluster: Cluster, spares: int = 0) -> list[Json]:
    """Returns the two sites and the witness."""
    nodes = shares.members(shares.start(cluster, witness=f"{SPOOL_MIB}MiB", spares=spares))
    assert shares.health(cluster)["witness"]["id"] == nodes[2]["node_id"]
    return nodes


def wait_for_spool(cluster: Cluster, at_least: int) -> None:
    def check() -> None:
        assert shares.health(cluster)["witness"].get("spoolUsedBytes", 0) >= at_least

    eventually(check)


def wait_until_drained(cluster: Cluster, stored_bytes: int) -> None:
    """Waits until both sites have all blocks, and the witness has none."""

    def check() -> None:
        witness = shares.health(cluster)["witness"]
        assert witness.get("spoolUsedBytes") == 0, witness
        for node in shares.members(cluster):
            held = shares.verified(cluster, node)["block_bytes"]
            assert held == 0 if node["node_id"] == witness["id"] else held >= stored_bytes, node["name"]

    eventually(check)


def test_the_witness_gets_no_blocks_while_both_sites_are_up(own_cluster: Cluster) -> None:
    *_, witness = start(own_cluster)
    s3, objects = own_cluster.client(), []

    def written() -> float:
        return scrape(f"http://{witness['admin_addr']}")["block_bytes_written"]

    # The witness also stands in for a site that is slow, so an overloaded machine may need several attempts.
    def check() -> None:
        before = written()
        objects.append(put(s3, str(len(objects)), 4 * MIB))
        wait_until_drained(own_cluster, size_of(objects))
        assert written() == before

    eventually(check)
    read_all(own_cluster, objects)


def test_writes_go_on_while_a_site_is_down_and_the_spool_drains_afterwards(own_cluster: Cluster) -> None:
    stays, away, _ = start(own_cluster)
    s3 = own_cluster.client()
    objects = [put(s3, "before", 2 * MIB)]
    shares.stop(away)
    meanwhile = [put(s3, "meanwhile", 2 * MIB + 1), shares.put_in_parts(s3, "parts")]
    objects += meanwhile
    wait_for_spool(own_cluster, size_of(meanwhile))
    shares.wait_for_metrics(own_cluster, "hayloft_witness_spool_used_bytes", "hayloft_witness_spool_limit_bytes")
    read_all(own_cluster, objects)
    shares.bring_back(own_cluster, away)
    wait_until_drained(own_cluster, size_of(objects))
    shares.destroy(stays)
    read_all(own_cluster, objects)


def test_the_spool_is_the_second_copy(own_cluster: Cluster) -> None:
    lost, away, _ = start(own_cluster)
    shares.stop(away)
    stored = put(own_cluster.client(), "meanwhile", 3 * MIB)
    shares.destroy(lost)
    shares.bring_back(own_cluster, away)

    def check() -> None:
        try:
            read_all(own_cluster, [stored])
        except ClientError as error:  # A gateway has not reconnected yet.
            raise AssertionError(error) from error

    eventually(check)


def test_a_full_spool_refuses_only_uploads_of_blocks(own_cluster: Cluster) -> None:
    _, away, witness = start(own_cluster)
    s3 = own_cluster.client()
    doomed, objects = put(s3, "doomed", MIB), [put(s3, "before", MIB)]
    wait_until_drained(own_cluster, 2 * MIB)
    shares.stop(away)
    # The write that meets the limit may have an unknown outcome. Later ones are refused.
    with pytest.raises(ClientError, match=r"InsufficientStorage|not known whether the write took effect"):
        for n in range(SPOOL_MIB + 1):
            objects.append(put(s3, str(n), MIB))
    with pytest.raises(ClientError, match="InsufficientStorage") as refusal:
        put(s3, "refused", MIB)
    assert len(objects) > SPOOL_MIB / 2
    for word in ["spool", witness["name"], away["name"]]:
        assert word in refusal.value.response["Error"]["Message"]

    def check() -> None:
        assert f"spool of witness {witness['name']}" in str(shares.health(own_cluster).get("problems"))

    eventually(check)
    objects.append(put(s3, "small", 1000))
    s3.delete_object(**doomed.request)
    read_all(own_cluster, objects)
    listed = {entry["Key"] for entry in s3.list_objects_v2(Bucket="dev")["Contents"]}
    assert listed - {str(n)} == {stored.request["Key"] for stored in objects}

    shares.bring_back(own_cluster, away)
    wait_until_drained(own_cluster, size_of(objects) - 1000)
    put(s3, "afterwards", MIB).check(s3)


def test_objects_survive_the_loss_of_each_zone(own_cluster: Cluster) -> None:
    nodes = start(own_cluster, spares=3)
    s3 = own_cluster.client()
    objects = [put(s3, "large", 3 * MIB + 1), put(s3, "medium", 100_000)]
    inline = put(s3, "inline", 100)
    for node in nodes:
        shares.destroy(node)
        objects.append(put(s3, f"without {node['name']}", MIB))
        read_all(own_cluster, [*objects, inline])
        shares.replace(own_cluster, node)
        wait_until_drained(own_cluster, size_of(objects))
    read_all(own_cluster, [*objects, inline])
    own_cluster.ctl("verify")


def test_an_invited_witness_lets_two_homes_write_while_one_is_down(new: NewMachine) -> None:
    paris, lyon, office = new("paris"), new("lyon"), new("office")
    paris.init(*CAPACITY)
    lyon.join(paris.invite("lyon"), *CAPACITY)
    office.join(paris.invite("office", "--witness"), "--capacity", "100M")

    def check() -> None:
        assert paris.nodes_up() == 3

    eventually(check)
    run_all(paris, ["hayloft layout apply --copies 3", "hayloft layout wait"])
    assert paris.ctl("status")["health"]["witness"]["name"].startswith("office")
    s3 = paris.s3(paris.ctl("key", "create", "test", "--allow-create-bucket"))
    s3.create_bucket(Bucket="dev")
    lyon.stop()
    put(s3, "meanwhile", 2 * MIB).check(s3)
