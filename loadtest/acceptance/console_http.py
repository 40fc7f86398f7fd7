"""Calls the console as a browser would, without one."""

import http.client
import json
import urllib.parse
from dataclasses import dataclass
from typing import Any

from conftest import Cluster


@dataclass
class Reply:
    status: int
    headers: http.client.HTTPMessage
    body: bytes

    @property
    def cookie(self) -> str:
        return self.headers["set-cookie"].partition(";")[0]

    def json(self) -> Any:
        return json.loads(self.body)


def fetch(url: str, cookie: str = "", method: str = "GET", body: bytes | None = None, **headers: str) -> Reply:
    """Follows no redirect."""
    host = urllib.parse.urlsplit(url).netloc
    connection = http.client.HTTPConnection(host, timeout=60)
    connection.request(method, url.partition(host)[2], body, {"cookie": cookie, "x-hayloft-console": "1"} | headers)
    response = connection.getresponse()
    return Reply(response.status, response.headers, response.read())


def console(cluster: Cluster, gateway: int = 0) -> str:
    return f"http://{cluster.processes('gateway')[gateway]['admin_addr']}"


def sign_in(cluster: Cluster, **credentials: str) -> str:
    """Returns the cookie. Without credentials it is that of the admin token."""
    body = json.dumps(credentials or {"token": cluster.info["admin"]["token"]}).encode()
    return fetch(f"{console(cluster)}/session", method="POST", body=body).cookie


def admin(cluster: Cluster, endpoint: str, body: Any = None, gateway: int = 0) -> Any:
    """Calls the admin API with the admin token, and returns the JSON of its response or error."""
    connection = http.client.HTTPConnection(cluster.processes("gateway")[gateway]["admin_addr"], timeout=60)
    method, data = ("GET", None) if body is None else ("POST", json.dumps(body))
    connection.request(method, f"/v2/{endpoint}", data, {"authorization": f"Bearer {cluster.info['admin']['token']}"})
    return json.loads(connection.getresponse().read())
