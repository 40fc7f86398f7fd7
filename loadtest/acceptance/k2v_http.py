"""K2V over raw HTTP, signed by botocore for the service `k2v`: sends exactly what a test says."""

import base64
import http.client
import json
import urllib.parse

from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

TOKEN = "x-garage-causality-token"


def quote(text):
    return urllib.parse.quote(text, safe="-._~")


def b64(data):
    return base64.b64encode(data if isinstance(data, bytes) else data.encode()).decode()


class Answer:
    def __init__(self, response):
        self.status = response.status
        self.headers = {name.lower(): value for name, value in response.getheaders()}
        self.body = response.read()

    @property
    def token(self):
        return self.headers.get(TOKEN)

    @property
    def json(self):
        return json.loads(self.body)

    @property
    def code(self):
        """The error's code; its body must have all that errors have."""
        error = self.json
        assert set(error) == {"code", "message", "region", "path"}, error
        assert self.headers["content-type"] == "application/json"
        return error["code"]


class K2V:
    """A client of one gateway and one bucket."""

    def __init__(self, cluster, bucket, gateway=0, service="k2v", region=None, secret=None):
        s3 = cluster.s3
        self.url = cluster.info["k2v"]["endpoints"][gateway]
        self.bucket = bucket
        self.region = region or s3["region"]
        self.service = service
        self.credentials = Credentials(s3["access_key"], secret or s3["secret_key"])

    def send(self, method, path, query=None, body=b"", headers=None, drop=(), timeout=90):
        """`path` as it stands in the address. `drop`: headers to leave out after signing."""
        if not isinstance(body, bytes):
            body = json.dumps(body).encode()
        pairs = "&".join(f"{quote(k)}={quote(v)}" if v is not None else quote(k) for k, v in (query or {}).items())
        url = f"{self.url}{path}" + (f"?{pairs}" if pairs else "")
        request = AWSRequest(method=method, url=url, data=body, headers=dict(headers or {}))
        request.context["payload_signing_enabled"] = True
        K2VAuth(self.credentials, self.service, self.region).add_auth(request)
        host = urllib.parse.urlparse(self.url)
        connection = http.client.HTTPConnection(host.hostname, host.port, timeout=timeout)
        sent = {name: value for name, value in request.headers.items() if name.lower() not in drop}
        connection.request(method, url[len(self.url) :], body=body, headers=sent)
        try:
            return Answer(connection.getresponse())
        finally:
            connection.close()

    def item(self, method, pk, sk, body=b"", token=None, accept=None, query=None, **more):
        headers = {}
        if token:
            headers[TOKEN] = token
        if accept:
            headers["accept"] = accept
        path = f"/{self.bucket}/{quote(pk)}"
        return self.send(method, path, {"sort_key": sk, **(query or {})}, body, headers, **more)

    def get(self, pk, sk, accept=None):
        return self.item("GET", pk, sk, accept=accept)

    def put(self, pk, sk, value, token=None):
        return self.item("PUT", pk, sk, value, token)

    def delete(self, pk, sk, token=None):
        return self.item("DELETE", pk, sk, token=token)

    def poll(self, pk, sk, token, timeout=None, accept=None):
        query = {"causality_token": token}
        if timeout is not None:
            query["timeout"] = str(timeout)
        return self.item("GET", pk, sk, query=query, accept=accept)

    def values(self, pk, sk):
        """The item's values as bytes and None, sorted."""
        answer = self.get(pk, sk)
        assert answer.status == 200, answer.body
        values = [None if v is None else base64.b64decode(v) for v in answer.json]
        return sorted(values, key=lambda v: (v is not None, v))

    def index(self, **query):
        return self.send("GET", f"/{self.bucket}", query)

    def insert_batch(self, items):
        return self.send("POST", f"/{self.bucket}", body=items)

    def search(self, searches, method="POST"):
        query = {"search": None} if method == "POST" else None
        return self.send(method, f"/{self.bucket}", query, searches)

    def delete_batch(self, ranges):
        return self.send("POST", f"/{self.bucket}", {"delete": None}, ranges)

    def poll_range(self, pk, body, method="POST"):
        return self.send(method, f"/{self.bucket}/{quote(pk)}", {"poll_range": None}, body)


class K2VAuth(SigV4Auth):
    """Signature version 4 with the header of the payload's hash, and without normalising the path."""

    def _modify_request_before_signing(self, request):
        super()._modify_request_before_signing(request)
        request.headers["X-Amz-Content-SHA256"] = self.payload(request)

    def _normalize_url_path(self, path):
        return path
