"""Clients that go on working while something is done to their cluster, and remember what they were told."""

import random
import threading
import time
from collections.abc import Callable
from typing import Any

from botocore.exceptions import BotoCoreError, ClientError
from conftest import Cluster
from k2v_http import K2V, b64

SIZES = [0, 900, 30_000, 1_500_000]


class Load:
    """They work inside of `with`, which may come again. Each has keys of its own, and reads what it wrote elsewhere.

    A gateway that stops breaks connections: then the same is asked of another one. One that finds too few nodes for a moment
    is asked again, as SDKs do, twice at most. Any other failure is one.
    """

    def __init__(self, cluster: Cluster, clients: int = 4) -> None:
        self.cluster, self.bucket = cluster, cluster.s3["bucket"]
        self.stop, self.failed = threading.Event(), list[BaseException]()
        self.objects: dict[str, bytes | None] = {}
        self.items: dict[str, bytes | None] = {}
        self.repeated: dict[str, set[str]] = {}
        self.done = 0
        self.clients, self.threads = clients, list[threading.Thread]()

    def __enter__(self) -> Load:
        self.stop.clear()
        self.threads = [threading.Thread(target=self.run, args=(n,)) for n in range(self.clients)]
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop.set()
        for thread in self.threads:
            thread.join()

    def run(self, number: int) -> None:
        client = Client(self.cluster)
        draw = random.Random(number)
        try:
            while not self.stop.is_set():
                self.one_object(client, f"{number}/{draw.randrange(8)}", draw)
                self.one_item(client, f"{number}-{draw.randrange(4)}", draw)
                self.done += 1
        except BaseException as error:
            self.failed.append(error)

    def one_object(self, client: Client, key: str, draw: random.Random) -> None:
        where = {"Bucket": self.bucket, "Key": key}
        body: bytes | None = draw.randbytes(draw.choice(SIZES))
        kind = draw.randrange(10)
        if kind == 0:
            body = None
            client.s3(lambda s3: s3.delete_object(**where))
        elif kind == 1:
            client.s3(lambda s3: in_parts(s3, where, body))
        else:
            client.s3(lambda s3: s3.put_object(**where, Body=body))
        self.objects[key] = body
        assert read(client, where) == body, f"{key} is not what was written last"

    def one_item(self, client: Client, key: str, draw: random.Random) -> None:
        token = client.k2v(self.bucket, lambda k2v: k2v.get("load", key, accept="application/json")).token
        value = None if draw.randrange(5) == 0 and token else draw.randbytes(50)
        repeats = client.repeats
        if value is None:
            written = client.k2v(self.bucket, lambda k2v: k2v.delete("load", key, token))
        else:
            written = client.k2v(self.bucket, lambda k2v: k2v.put("load", key, value, token))
        assert written.status == 204, written.body
        self.items[key] = value
        if value and client.repeats > repeats:
            self.repeated.setdefault(key, set()).add(b64(value))

    def check(self) -> None:
        """Everything is what was acknowledged last."""
        if self.failed:
            raise self.failed[0]
        assert self.done >= self.clients, "nothing was done"
        client = Client(self.cluster)
        for key, body in self.objects.items():
            assert read(client, {"Bucket": self.bucket, "Key": key}) == body, key
        listed = client.s3(lambda s3: s3.list_objects_v2(Bucket=self.bucket)).get("Contents", [])
        assert [entry["Key"] for entry in listed] == sorted(k for k, body in self.objects.items() if body is not None)
        for key, value in self.items.items():
            got = client.k2v(self.bucket, lambda k2v, key=key: k2v.get("load", key, accept="application/json"))
            held = set(got.json) if got.status == 200 else {None}
            wanted = value and b64(value)
            # A write whose answer was lost may arrive after the one that was made instead, and even after later ones.
            late = self.repeated.get(key, set())
            assert held - late <= {wanted} and (value is None or wanted in held), (key, got.status)


class Client:
    """Asks one gateway after the other."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.turn, self.repeats = cluster, 0, 0
        self.gateways = [cluster.client(n) for n in range(len(cluster.s3["endpoints"]))]

    def insist(self, ask: Callable[[int], Any]) -> Any:
        end, refused = time.time() + 60, 0
        while True:
            self.turn += 1
            try:
                return ask(self.turn % len(self.gateways))
            except ClientError as error:
                refused += 1
                if error.response["ResponseMetadata"]["HTTPStatusCode"] != 503 or refused > 2:
                    raise
                time.sleep(1)
            except (BotoCoreError, OSError):
                self.repeats += 1
                if time.time() > end:
                    raise
                time.sleep(0.1)

    def s3(self, ask: Callable[[Any], Any]) -> Any:
        return self.insist(lambda gateway: ask(self.gateways[gateway]))

    def k2v(self, bucket: str, ask: Callable[[K2V], Any]) -> Any:
        return self.insist(lambda gateway: ask(K2V(self.cluster, bucket, gateway)))


def read(client: Client, where: dict[str, str]) -> bytes | None:
    try:
        found: bytes = client.s3(lambda s3: s3.get_object(**where)["Body"].read())
        return found
    except ClientError as error:
        if error.response["Error"]["Code"] != "NoSuchKey":
            raise
        return None


def in_parts(s3: Any, where: dict[str, str], body: bytes | None) -> None:
    upload = where | {"UploadId": s3.create_multipart_upload(**where)["UploadId"]}
    made = s3.upload_part(**upload, PartNumber=1, Body=body)
    s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": made["ETag"]}]})
