"""Many objects in a short time."""

import concurrent.futures
import http.client
import json
import urllib.parse
from collections.abc import Callable
from typing import Any


def fill(
    store: Any, bucket: str, count: int, body: Callable[[int], bytes], key: Callable[[int], str] = "{:07}".format
) -> None:
    """Puts objects by plain requests of strangers: an SDK would take most of the time."""
    arn = f"arn:aws:s3:::{bucket}/*"
    allow = {"Effect": "Allow", "Principal": {"AWS": ["*"]}, "Action": ["s3:PutObject"], "Resource": [arn]}
    policy = json.dumps({"Version": "2012-10-17", "Statement": [allow]})
    store.client().put_bucket_policy(Bucket=bucket, Policy=policy)
    address = urllib.parse.urlsplit(store.s3["endpoints"][0]).netloc

    def put(part: int) -> None:
        connection = http.client.HTTPConnection(address, timeout=60)
        for n in range(part, count, 8):
            connection.request("PUT", f"/{bucket}/{key(n)}", body=body(n), headers={"Content-Type": "text/n"})
            answer = connection.getresponse()
            assert answer.read() == b"" and answer.status == 200

    with concurrent.futures.ThreadPoolExecutor(8) as pool:
        list(pool.map(put, range(8)))
