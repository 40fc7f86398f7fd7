"""A write that gets 507 has no effect, although the owner's node has space and only the two friends' nodes are full."""

import os
from collections.abc import Callable
from typing import Any

import pytest
from botocore.exceptions import ClientError
from conftest import wait_for
from k2v_http import K2V
from machines import Gateways, Machine, hayloft

NewMachine = Callable[[str], Machine]


def status_of(operation: Callable[..., Any], key: str, **arguments: Any) -> int:
    try:
        return int(operation(Bucket="photos", Key=key, **arguments)["ResponseMetadata"]["HTTPStatusCode"])
    except ClientError as error:
        return int(error.response["ResponseMetadata"]["HTTPStatusCode"])


def offer(friends: list[Machine], capacity: str) -> None:
    for friend in friends:
        hayloft("capacity", capacity, env={"HAYLOFT_DIR": str(friend.dir)}).check_returncode()


@pytest.mark.parametrize("is_versioned", [False, True], ids=["plain", "versioned"])
def test_no_refused_write_is_ever_visible(new: NewMachine, is_versioned: bool) -> None:
    paris, *friends = (new(name) for name in ("paris", "lyon", "nantes"))
    paris.init("--capacity", "1G")
    for friend in friends:
        friend.join(paris.invite(friend.name), "--capacity", "1G")
    wait_for(lambda: paris.nodes_up() == 3)
    paris.ctl("layout", "apply", "--copies", 3)
    paris.ctl("layout", "wait")
    gateways = Gateways(paris)
    s3, k2v = gateways.client(), K2V(gateways, "photos")
    s3.create_bucket(Bucket="photos")
    if is_versioned:
        s3.put_bucket_versioning(Bucket="photos", VersioningConfiguration={"Status": "Enabled"})
    for key, size in ("film", 12_000_000), ("note", 3), ("spare", 3):
        s3.put_object(Bucket="photos", Key=key, Body=os.urandom(size))
    assert k2v.put("p", "item", b"old").status == 204

    def state() -> object:
        versions = s3.list_object_versions(Bucket="photos")["Versions"]
        uploads = s3.list_multipart_uploads(Bucket="photos").get("Uploads", [])
        return versions, uploads, k2v.get("p", "item").body, k2v.get("p", "new").status

    def write_all() -> list[int]:
        return [
            status_of(s3.put_object, "note", Body=b"new"),
            status_of(s3.put_object, "created", Body=b"new", IfNoneMatch="*"),
            status_of(s3.put_object, "one block", Body=os.urandom(100_000)),
            status_of(s3.put_object, "blocks", Body=os.urandom(3_000_000)),
            status_of(s3.copy_object, "copy", CopySource="photos/film"),
            status_of(s3.create_multipart_upload, "upload"),
            k2v.put("p", "item", b"new").status,
            k2v.put("p", "new", b"new").status,
        ]

    before = state()
    offer(friends, "10M")
    wait_for(lambda: paris.run("status").stdout.count("offers is full") == 2)
    assert write_all() == [507] * 8
    paris.stop("gateway")
    paris.start()
    wait_for(lambda: paris.run("health").returncode == 0)
    assert write_all() == [507] * 8, "a gateway that has just started"
    assert state() == before

    offer(friends, "1G")
    wait_for(lambda: paris.run("health", "--strict").returncode == 0)
    assert state() == before, "repair has had space to spread a stored row"
    assert status_of(s3.put_object, "note", Body=b"new") == 200
    offer(friends, "10M")
    wait_for(lambda: paris.run("status").stdout.count("offers is full") == 2)
    assert (status_of(s3.delete_object, "spare"), status_of(s3.head_object, "spare")) == (204, 404)
