"""What idle buckets, lifecycle rules, deleted buckets and batches cost between three homes.

The client runs in a process of this module, on the host of the gateway.
"""

import concurrent.futures
import http.server
import json
import pathlib
import statistics
import sys
import threading
import time
import urllib.request
from collections.abc import Callable, Iterable
from dataclasses import asdict

from .clusters import BenchmarkError, Endpoint, Json, distant, run
from .home_links import traffic
from .measure import Plan

ADMIN_URL, K2V_URL = "http://10.213.0.1:3903", "http://10.213.0.1:3904"
MONTH_SECONDS = 30 * 86_400
OLD_VERSIONS = {"Status": "Enabled", "Filter": {"Prefix": ""}, "NoncurrentVersionExpiration": {"NoncurrentDays": 30}}


class Receiver(http.server.BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        self.send_response(204)
        self.end_headers()

    def log_message(self, format: str, *args: object) -> None:
        pass


def each(action: Callable[[int], object], numbers: Iterable[int]) -> None:
    with concurrent.futures.ThreadPoolExecutor(48) as pool:
        list(pool.map(action, numbers))


def median_ms(action: Callable[[], object], times: int = 5) -> float:
    seconds = []
    for _ in range(times):
        began = time.monotonic()
        action()
        seconds.append(time.monotonic() - began)
    return 1000 * statistics.median(seconds)


class Client:
    def __init__(self, endpoint: Endpoint, token_file: str, smoke: bool) -> None:
        self.endpoint, self.token_file, self.scale = endpoint, token_file, 100 if smoke else 1
        self.s3 = endpoint.s3_client(max_pool_connections=48)
        self.admin("UpdateKey?id=" + endpoint.access_key, {"allow": {"createBucket": True}})

    def hayloft(self, *arguments: str) -> None:
        run("hayloft", "--admin-url", ADMIN_URL, "--admin-token-file", self.token_file, *arguments)

    def admin(self, call: str, body: Json | None = None) -> bytes:
        token = pathlib.Path(self.token_file).read_text().strip()
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"{ADMIN_URL}/v2/{call}", data, {"authorization": f"Bearer {token}"})
        with urllib.request.urlopen(request, timeout=60) as reply:
            return bytes(reply.read())

    def k2v(self, query: str, body: list[Json]) -> bytes:
        from botocore.auth import S3SigV4Auth
        from botocore.awsrequest import AWSRequest
        from botocore.credentials import Credentials

        s3, data = self.endpoint, json.dumps(body).encode()
        signed = AWSRequest("POST", f"{K2V_URL}/{s3.bucket}{query}", data=data)
        S3SigV4Auth(Credentials(s3.access_key, s3.secret_key), "k2v", s3.region).add_auth(signed)
        with urllib.request.urlopen(urllib.request.Request(signed.url, data, dict(signed.headers)), timeout=60) as reply:
            return bytes(reply.read())

    def received(self, seconds: float) -> int:
        """The bytes that the gateway's home receives in the next `seconds`."""
        before = traffic().received[0]
        time.sleep(seconds / self.scale)
        return traffic().received[0] - before

    def versioned_bucket(self, name: str) -> None:
        self.s3.create_bucket(Bucket=name)
        self.s3.put_bucket_versioning(Bucket=name, VersioningConfiguration={"Status": "Enabled"})

    def set_rule(self, bucket: str, rule: Json) -> None:
        self.s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": [rule]})

    def batches(self) -> Json:
        def churn(number: int) -> None:
            self.s3.create_bucket(Bucket=f"test-{number}")
            self.s3.delete_bucket(Bucket=f"test-{number}")

        each(churn, range(1000 // self.scale))
        listing = median_ms(self.s3.list_buckets)
        self.k2v("", [{"pk": str(n), "sk": "key", "ct": None, "v": "dmFsdWU="} for n in range(200)])
        search = median_ms(lambda: self.k2v("?search=", [{"partitionKey": str(n)} for n in range(200)]))

        self.versioned_bucket("photos")
        keys = [f"library/IMG_{n:07}.jpg" for n in range(5000 // self.scale)]
        each(lambda n: self.s3.put_object(Bucket="photos", Key=keys[n], Body=b"x"), range(len(keys)))
        self.received(20)
        before = traffic().received[0]
        self.set_rule("photos", {"Status": "Enabled", "Filter": {"Prefix": "tmp/"}, "Expiration": {"Days": 1}})
        time.sleep(5)
        empty_pass = traffic().received[0] - before

        def delete() -> None:
            objects = [{"Key": keys.pop()} for _ in range(len(keys[: 1000 // self.scale]))]
            if self.s3.delete_objects(Bucket="photos", Delete={"Objects": objects, "Quiet": True}).get("Errors"):
                raise BenchmarkError("DeleteObjects has failed")

        return {"list_ms": listing, "search_ms": search, "empty_pass_bytes": empty_pass, "delete_ms": median_ms(delete, 3)}

    def add_buckets(self, numbers: range) -> None:
        events = {"QueueConfigurations": [{"QueueArn": "arn:minio:sqs::hook:webhook", "Events": ["s3:ObjectCreated:*"]}]}

        def add(number: int) -> None:
            name = f"user-{number}"
            self.admin("CreateKey", {"name": name})
            self.s3.create_bucket(Bucket=name)
            self.set_rule(name, OLD_VERSIONS | {"AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 7}})
            self.s3.put_bucket_notification_configuration(Bucket=name, NotificationConfiguration=events)

        each(add, numbers)

    def idle(self) -> Json:
        """Alerts read each new feed once, in the next minutes. The median leaves that out."""
        self.received(60)
        month = statistics.median(self.received(60) for _ in range(3)) / (60 / self.scale) * MONTH_SECONDS
        lists = {"status": lambda: self.hayloft("status"), "list": self.s3.list_buckets}
        lists["console"] = lambda: (self.admin("ListBuckets?access=true"), self.admin("ListKeysInfo"))
        return {"month_bytes": month} | {f"{name}_ms": median_ms(action) for name, action in lists.items()}

    def run(self) -> Json:
        receiver = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Receiver)
        threading.Thread(target=receiver.serve_forever, daemon=True).start()
        result, buckets = self.batches(), 0
        url = f"http://127.0.0.1:{receiver.server_port}/"
        self.hayloft("target", "add", "hook", "--webhook", url, "--all-buckets", "--alerts")
        for count in 1000, 10_000:
            self.add_buckets(range(buckets, count // self.scale))
            buckets, result[str(count)] = count // self.scale, self.idle()
        return result


def background(plan: Plan) -> Json:
    with distant(plan.work, "--topology", pathlib.Path(__file__).with_suffix(".toml"), *plan.wan_options) as s3:
        client = ["ip", "netns", "exec", "hlw-home1", "env", "no_proxy=*", sys.executable, "-m", __name__]
        token_file = plan.work / "wan/hayloft/admin_token"
        result: Json = json.loads(run(*client, json.dumps(asdict(s3)), token_file, int(plan.smoke)))
    return result


if __name__ == "__main__":
    print(json.dumps(Client(Endpoint(**json.loads(sys.argv[1])), sys.argv[2], smoke=sys.argv[3] == "1").run()))
