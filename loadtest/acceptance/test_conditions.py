"""Conditional writes as the SDK's, the command line's and raw HTTP users make them, and `hayloft lock`."""

import concurrent.futures
import hashlib
import json
import os
import signal
import socket
import subprocess
import time
import urllib.parse
from typing import Any

import pytest
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from botocore.exceptions import ClientError
from conftest import AWS, BIN, has_ended, wait_for

MIB = 1 << 20


def refused(call, *args, **kwargs):
    """The status and code with which a call is refused."""
    with pytest.raises(ClientError) as error:
        call(*args, **kwargs)
    response = error.value.response
    return response["ResponseMetadata"]["HTTPStatusCode"], response["Error"]["Code"]


def get(s3, bucket, key):
    return s3.get_object(Bucket=bucket, Key=key)["Body"].read()


EXISTS = (412, "PreconditionFailed")
MISSING = (404, "NoSuchKey")


@pytest.mark.parametrize("size", [5, 100_000, 3 * MIB])
def test_puts_depend_on_what_is_there(s3, bucket, size):
    old, new = os.urandom(size), os.urandom(size)
    put = lambda **condition: s3.put_object(Bucket=bucket, Key="k", **condition)
    assert refused(put, Body=old, IfMatch='"x"') == MISSING
    assert refused(put, Body=old, IfMatch="*") == MISSING
    etag = put(Body=old, IfNoneMatch="*")["ETag"]
    assert refused(put, Body=new, IfNoneMatch="*") == EXISTS
    assert refused(put, Body=new, IfMatch='"x"') == EXISTS
    assert get(s3, bucket, "k") == old
    newer = put(Body=new, IfMatch=etag)["ETag"]
    assert refused(put, Body=old, IfMatch=etag) == EXISTS
    put(Body=old, IfMatch=newer.strip('"'))
    assert get(s3, bucket, "k") == old
    assert refused(put, Body=new, IfNoneMatch=etag) == EXISTS


def test_copies_and_deletes_depend_on_what_is_there(s3, bucket):
    s3.put_object(Bucket=bucket, Key="from", Body=b"data")
    copy = lambda **c: s3.copy_object(
        Bucket=bucket, Key="k", CopySource={"Bucket": bucket, "Key": "from"}, **c
    )["CopyObjectResult"]["ETag"]
    assert refused(copy, IfMatch='"x"') == MISSING
    etag = copy(IfNoneMatch="*")
    assert refused(copy, IfNoneMatch="*") == EXISTS
    assert refused(copy, CopySourceIfMatch='"x"') == EXISTS
    copy(IfMatch=etag)
    delete = lambda **c: s3.delete_object(Bucket=bucket, Key="k", **c)
    assert refused(delete, IfMatch='"x"') == EXISTS
    assert refused(delete, IfMatchSize=5) == EXISTS
    delete(IfMatch=etag)
    assert refused(delete, IfMatch=etag) == MISSING
    assert refused(delete, IfMatch="*") == MISSING
    delete()


def test_a_wildcard_delete_fails_its_precondition_on_a_delete_marker(s3: Any, bucket: str) -> None:
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    assert refused(s3.delete_object, Bucket=bucket, Key="k", IfMatch="*") == MISSING
    s3.put_object(Bucket=bucket, Key="k", Body=b"data")
    s3.delete_object(Bucket=bucket, Key="k", IfMatch="*")
    assert refused(s3.delete_object, Bucket=bucket, Key="k", IfMatch="*") == EXISTS
    answer = s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "k", "ETag": "*"}]})
    assert [error["Code"] for error in answer["Errors"]] == ["PreconditionFailed"]
    assert len(s3.list_object_versions(Bucket=bucket)["DeleteMarkers"]) == 1


def test_delete_objects_takes_an_etag_for_each(s3, bucket):
    etags = {k: s3.put_object(Bucket=bucket, Key=k, Body=k.encode())["ETag"] for k in "abc"}
    answer = s3.delete_objects(
        Bucket=bucket,
        Delete={
            "Objects": [
                {"Key": "a", "ETag": etags["a"]},
                {"Key": "b", "ETag": etags["a"]},
                {"Key": "c"},
                {"Key": "d", "ETag": "*"},
            ]
        },
    )
    assert {d["Key"] for d in answer["Deleted"]} == {"a", "c"}
    assert {(e["Key"], e["Code"]) for e in answer["Errors"]} == {("b", "PreconditionFailed"), ("d", "NoSuchKey")}
    assert get(s3, bucket, "b") == b"b"


def test_completes_depend_on_what_is_there(s3, bucket):
    def upload(data):
        start = s3.create_multipart_upload(Bucket=bucket, Key="k")
        ids = {"Bucket": bucket, "Key": "k", "UploadId": start["UploadId"]}
        parts = []
        for number, piece in enumerate([data[: 5 * MIB], data[5 * MIB :]], 1):
            etag = s3.upload_part(**ids, PartNumber=number, Body=piece)["ETag"]
            parts.append({"ETag": etag, "PartNumber": number})
        return {**ids, "MultipartUpload": {"Parts": parts}}

    one, two = os.urandom(6 * MIB), os.urandom(6 * MIB)
    first, second = upload(one), upload(two)
    complete = s3.complete_multipart_upload
    assert refused(complete, **first, IfMatch='"x"') == MISSING
    made = complete(**first, IfNoneMatch="*")["ETag"]
    # A repeat of what was done is no failure.
    assert complete(**first, IfNoneMatch="*")["ETag"] == made
    assert refused(complete, **second, IfNoneMatch="*") == EXISTS
    assert get(s3, bucket, "k") == one
    # The upload is still there, and a plain write in between is seen.
    plain = s3.put_object(Bucket=bucket, Key="k", Body=b"plain")["ETag"]
    assert refused(complete, **second, IfMatch=made) == EXISTS
    complete(**second, IfMatch=plain)
    assert get(s3, bucket, "k") == two


def test_one_of_many_creates_an_object_or_a_bucket(cluster, bucket):
    clients = [cluster.client(i % len(cluster.s3["endpoints"])) for i in range(12)]

    def create(key, n):
        try:
            clients[n].put_object(Bucket=bucket, Key=key, Body=str(n).encode(), IfNoneMatch="*")
            return "won"
        except ClientError as error:
            return error.response["Error"]["Code"]

    def make(name, n):
        try:
            clients[n].create_bucket(Bucket=name)
            return "won"
        except ClientError as error:
            return error.response["Error"]["Code"]

    with concurrent.futures.ThreadPoolExecutor(12) as pool:
        for i in range(10):
            results = list(pool.map(lambda n: create(f"lock-{i}", n), range(12)))
            assert results.count("won") == 1, results
            assert set(results) <= {"won", "PreconditionFailed", "ConditionalRequestConflict"}
            assert get(clients[0], bucket, f"lock-{i}") == str(results.index("won")).encode()
        for i in range(5):
            results = list(pool.map(lambda n: make(f"{bucket}-{i}", n), range(12)))
            assert results.count("won") == 1 and set(results) == {"won", "BucketAlreadyOwnedByYou"}, results


def test_a_list_grows_by_compare_and_swap_while_others_write_plainly(cluster, bucket):
    clients = [cluster.client(i % len(cluster.s3["endpoints"])) for i in range(6)]
    clients[0].put_object(Bucket=bucket, Key="list", Body=b"")

    def append(n):
        for i in range(8):
            while True:
                seen = clients[n].get_object(Bucket=bucket, Key="list")
                body = seen["Body"].read() + f"{n}.{i} ".encode()
                try:
                    clients[n].put_object(Bucket=bucket, Key="list", Body=body, IfMatch=seen["ETag"])
                    break
                except ClientError as error:
                    assert error.response["Error"]["Code"] in ("PreconditionFailed", "ConditionalRequestConflict")
            clients[n].put_object(Bucket=bucket, Key=f"other-{n}", Body=body)

    with concurrent.futures.ThreadPoolExecutor(6) as pool:
        list(pool.map(append, range(6)))
    found = get(clients[0], bucket, "list").decode().split()
    assert sorted(found) == sorted(f"{n}.{i}" for n in range(6) for i in range(8))


def test_the_aws_command_line(cluster, bucket, tmp_path):
    file = tmp_path / "f"
    file.write_bytes(b"one")

    def run(command, *args):
        words = [*AWS, "s3api", command, "--bucket", bucket, "--key", "k", *args]
        return subprocess.run([str(w) for w in words], env=cluster.env(), capture_output=True, text=True)

    made = run("put-object", "--body", file, "--if-none-match", "*")
    assert made.returncode == 0, made.stderr
    again = run("put-object", "--body", file, "--if-none-match", "*")
    assert again.returncode != 0 and "PreconditionFailed" in again.stderr
    etag = json.loads(made.stdout)["ETag"]
    file.write_bytes(b"two")
    newer = run("put-object", "--body", file, "--if-match", etag)
    assert newer.returncode == 0, newer.stderr
    stale = run("delete-object", "--if-match", etag)
    assert stale.returncode != 0 and "PreconditionFailed" in stale.stderr
    gone = run("delete-object", "--if-match", json.loads(newer.stdout)["ETag"])
    assert gone.returncode == 0, gone.stderr


class Unsigned(S3SigV4Auth):
    def payload(self, request):
        return "UNSIGNED-PAYLOAD"


def raw_put(cluster, bucket, length, headers):
    """A connection on which the head of a PUT was sent."""
    url = f"{cluster.s3['endpoints'][0]}/{bucket}/k"
    request = AWSRequest("PUT", url, headers=headers)
    credentials = Credentials(cluster.s3["access_key"], cluster.s3["secret_key"])
    Unsigned(credentials, "s3", cluster.s3["region"]).add_auth(request)
    place = urllib.parse.urlsplit(url)
    lines = [f"PUT {place.path} HTTP/1.1", f"Host: {place.netloc}", f"Content-Length: {length}"]
    lines += [f"{name}: {value}" for name, value in request.headers.items()]
    connection = socket.create_connection((place.hostname, place.port), timeout=20)
    connection.sendall("\r\n".join([*lines, "", ""]).encode())
    return connection


def read_all(connection):
    data = b""
    try:
        while piece := connection.recv(65536):
            data += piece
            if b"</Error>" in data:
                break
    except ConnectionResetError:
        pass
    return data


def test_a_condition_that_fails_is_answered_before_the_body(cluster, s3, bucket):
    s3.put_object(Bucket=bucket, Key="k", Body=b"there")
    waiting = {"Expect": "100-continue", "If-None-Match": "*"}
    with raw_put(cluster, bucket, 5 << 30, waiting) as connection:
        answer = read_all(connection)
        assert answer.startswith(b"HTTP/1.1 412 ") and b"PreconditionFailed" in answer, answer
    # Who may write is asked for the body.
    with raw_put(cluster, bucket, 3, {"Expect": "100-continue", "If-Match": "*"}) as connection:
        assert connection.recv(25).startswith(b"HTTP/1.1 100 ")
        connection.sendall(b"new")
        assert connection.recv(65536).startswith(b"HTTP/1.1 200 ")
    assert get(s3, bucket, "k") == b"new"
    # A client that sends all before it reads gets the answer too.
    body = os.urandom(4 * MIB)
    with raw_put(cluster, bucket, len(body), {"If-None-Match": "*"}) as connection:
        for start in range(0, len(body), MIB):
            time.sleep(0.05)
            connection.sendall(body[start : start + MIB])
        assert read_all(connection).startswith(b"HTTP/1.1 412 ")
    # One that goes on sending a very long one is cut off, not left hanging.
    with raw_put(cluster, bucket, 5 << 30, {"If-None-Match": "*"}) as connection:
        end = time.time() + 30
        with pytest.raises(OSError):
            while time.time() < end:
                connection.sendall(body)
        assert time.time() < end, "the server read on and on"


class Locks:
    def __init__(self, cluster, key):
        self.cluster, self.key = cluster, key

    def words(self, command, *args):
        return [str(BIN / "hayloft"), "--cluster", str(self.cluster.file), "lock", command, self.key, *args]

    def run(self, command, *args, **kwargs):
        return subprocess.run(self.words(command, *args), capture_output=True, text=True, timeout=90, **kwargs)

    def acquire(self, *args):
        done = self.run("acquire", *args)
        if done.returncode:
            return done.returncode, None
        values = dict(line.split("=", 1) for line in done.stdout.split())
        return int(values["HAYLOFT_FENCE"]), values["HAYLOFT_LOCK_TOKEN"]


@pytest.fixture
def locks(cluster, bucket):
    return Locks(cluster, f"{bucket}/a lock")


def test_a_lock_is_held_by_one_and_its_fence_grows(locks, s3, bucket):
    fence, token = locks.acquire("--wait", "0s")
    assert fence == 1
    assert locks.acquire("--wait", "0s") == (75, None)
    assert locks.run("renew", "--token", token).returncode == 0
    assert locks.run("renew", "--token", "other").returncode == 76
    assert locks.run("release", "--token", token).returncode == 0
    assert locks.run("release", "--token", token).returncode == 0
    fence, second = locks.acquire("--wait", "0s", "--owner", "me")
    assert fence == 2 and json.loads(get(s3, bucket, "a lock"))["owner"] == "me"
    assert locks.run("release", "--token", token).returncode == 76
    assert locks.run("release", "--token", second).returncode == 0
    assert Locks(locks.cluster, "no-such-bucket/x").run("acquire").returncode == 1


def test_a_dead_holders_lock_is_taken_over(locks):
    _, token = locks.acquire("--lease", "3s")
    began = time.time()
    fence, _ = locks.acquire("--lease", "3s", "--wait", "30s")
    assert fence == 2 and time.time() - began >= 3
    assert locks.run("renew", "--token", token).returncode == 76


def test_commands_run_one_at_a_time(locks, tmp_path):
    log = tmp_path / "log"
    script = f'echo "begin $HAYLOFT_FENCE" >> {log}; sleep 0.3; echo "end $HAYLOFT_FENCE" >> {log}; exit 7'
    runs = [subprocess.Popen(locks.words("run", "--", "sh", "-c", script), stdin=subprocess.DEVNULL) for _ in range(5)]
    assert [run.wait(90) for run in runs] == [7] * 5
    lines = log.read_text().split("\n")[:-1]
    assert lines == [f"{what} {fence}" for fence in range(1, 6) for what in ("begin", "end")]
    assert locks.run("run", "--", "no-such-program-at-all").returncode == 127


def test_a_command_is_renewed_for_and_killed_when_the_lock_is_lost(locks, s3, bucket, tmp_path):
    pid = tmp_path / "pid"
    script = f"echo $$ > {pid}; while true; do sleep 0.1; done"
    words = locks.words("run", "--lease", "3s", "--", "sh", "-c", script)
    run = subprocess.Popen(words, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
    try:
        time.sleep(6)  # Two leases.
        assert not has_ended(int(pid.read_text()))
        assert run.poll() is None and locks.acquire("--wait", "0s") == (75, None)
        # Somebody takes the lock by force.
        state = json.loads(get(s3, bucket, "a lock"))
        s3.put_object(Bucket=bucket, Key="a lock", Body=json.dumps({**state, "token": "thief"}).encode())
        assert run.wait(20) == 76
        wait_for(lambda: has_ended(int(pid.read_text())), timeout=0.5)
    finally:
        run.kill()


def test_signals_reach_the_command_and_the_lock_is_given_back(locks, tmp_path):
    ready = tmp_path / "ready"
    script = f"trap 'exit 5' TERM; touch {ready}; while true; do sleep 0.1; done"
    run = subprocess.Popen(locks.words("run", "--", "sh", "-c", script), stdin=subprocess.DEVNULL)
    wait_for(ready.exists)
    run.send_signal(signal.SIGTERM)
    assert run.wait(30) == 5
    fence, _ = locks.acquire("--wait", "0s")
    assert fence == 2


def test_etags_are_those_of_the_content(s3, bucket):
    """What a client may compute by itself, it may use as a condition."""
    s3.put_object(Bucket=bucket, Key="k", Body=b"one")
    s3.put_object(Bucket=bucket, Key="k", Body=b"two", IfMatch=f'"{hashlib.md5(b"one").hexdigest()}"')
