"""Callers for the access control tests: keys, sessions, and the entry points by which they reach a bucket."""

import io
import json
import secrets
import urllib.parse
import zipfile
from dataclasses import dataclass, field
from http.client import HTTPConnection
from typing import Any

import boto3
from botocore import UNSIGNED
from botocore.config import Config
from botocore.exceptions import ClientError
from conftest import Cluster

Statement = dict[str, Any]
Response = tuple[int, dict[str, str], bytes]
SIGNATURES = ["s3v4", "s3v4-query", "s3", "s3-query"]


def http(method: str, url: str, body: bytes | None = None, headers: dict[str, str] | None = None) -> Response:
    parts = urllib.parse.urlsplit(url)
    connection = HTTPConnection(parts.netloc, timeout=30)
    try:
        connection.request(method, url.split(parts.netloc, 1)[1], body, headers or {})
        response = connection.getresponse()
        return response.status, {name.lower(): value for name, value in response.getheaders()}, response.read()
    finally:
        connection.close()


def status(call: Any, **arguments: Any) -> int:
    """The HTTP status of a boto3 call."""
    try:
        response = call(**arguments)
    except ClientError as error:
        response = error.response
    return int(response["ResponseMetadata"]["HTTPStatusCode"])


def rule(effect: str, who: Caller | None, actions: str | list[str], *resources: str, **condition: Any) -> Statement:
    """A statement about `who`, or about everybody. Resources are written without their ARN prefix."""
    statement = {
        "Effect": effect,
        "Principal": {"AWS": who.id} if who and who.id else "*",
        "Action": actions,
        "Resource": [f"arn:aws:s3:::{resource}" for resource in resources],
    }
    return statement | ({"Condition": condition} if condition else {})


def document(*statements: Statement) -> str:
    return json.dumps({"Version": "2012-10-17", "Statement": statements})


def form_body(fields: list[tuple[str, str]], data: bytes, file_name: str = "file") -> bytes:
    head = "".join(f'--B\r\nContent-Disposition: form-data; name="{name}"\r\n\r\n{value}\r\n' for name, value in fields)
    head += f'--B\r\nContent-Disposition: form-data; name="file"; filename="{file_name}"\r\n\r\n'
    return head.encode() + data + b"\r\n--B--\r\n"


def hide_body(request: Any, **_: Any) -> None:
    request.context["hidden body"], request.data = request.data, b""


def restore_body(request: Any, **_: Any) -> None:
    request.data = request.context["hidden body"]


FORM_TYPE = {"Content-Type": "multipart/form-data; boundary=B"}


@dataclass
class Caller:
    """An access key, temporary credentials, or (without an id) an anonymous caller."""

    cluster: Cluster
    id: str = ""
    secret: str = ""
    token: str | None = None
    # Making a client takes far longer than a request.
    clients: dict[str, Any] = field(default_factory=dict)

    @staticmethod
    def with_rights(cluster: Cluster, bucket: str, *rights: str) -> Caller:
        key = cluster.ctl("key", "create", f"key-{secrets.token_hex(4)}")
        if rights:
            cluster.ctl("bucket", "allow", bucket, *(f"--{right}" for right in rights), "--key", key["accessKeyId"])
        return Caller(cluster, key["accessKeyId"], key["secretAccessKey"])

    @staticmethod
    def owner(cluster: Cluster) -> Caller:
        return Caller(cluster, cluster.s3["access_key"], cluster.s3["secret_key"])

    def client(self, signature: str = "s3v4", service: str = "s3") -> Any:
        """A client with one of SIGNATURES, or `console` for one that goes through the console."""
        name = f"{service} {signature}"
        if name not in self.clients:
            self.clients[name] = self.console() if signature == "console" else self.new_client(signature, service)
        return self.clients[name]

    def new_client(self, signature: str, service: str) -> Any:
        config = Config(
            signature_version=("v4" if service == "sts" else signature) if self.id else UNSIGNED,
            retries={"total_max_attempts": 1},
            s3={"addressing_style": "path"},
            parameter_validation=False,
            request_checksum_calculation="when_required",
        )
        client = boto3.client(
            service,
            endpoint_url=self.cluster.s3["endpoints"][0],
            region_name=self.cluster.s3["region"],
            aws_access_key_id=self.id or None,
            aws_secret_access_key=self.secret or None,
            aws_session_token=self.token,
            config=config,
        )
        if signature.endswith("-query"):
            # botocore would move the body into the query; a presigned URL leaves it unsigned.
            client.meta.events.register("before-sign", hide_body)
            client.meta.events.register_last("request-created", restore_body)
        return client

    def session(self, *statements: Statement) -> Caller:
        policy = document(*({name: part for name, part in one.items() if name != "Principal"} for one in statements))
        role = {"RoleArn": "arn:aws:iam::000000000000:role/any", "RoleSessionName": "test"}
        made = self.client(service="sts").assume_role(Policy=policy, **role)["Credentials"]
        return Caller(self.cluster, made["AccessKeyId"], made["SecretAccessKey"], made["SessionToken"])

    def console_headers(self) -> dict[str, str]:
        mark = {"x-hayloft-console": "1"}
        body = json.dumps({"accessKeyId": self.id, "secretAccessKey": self.secret}).encode()
        cookie = http("POST", f"{self.cluster.info['admin']['url']}/session", body, mark)[1]["set-cookie"]
        return mark | {"Cookie": cookie.split(";")[0]}

    def console(self) -> Any:
        """An S3 client whose requests go through the console, with its cookie in place of a signature."""
        client, headers = Caller(self.cluster).client(), self.console_headers()

        def divert(request: Any, **_: Any) -> None:
            request.url = request.url.replace(self.cluster.s3["endpoints"][0], f"{self.cluster.info['admin']['url']}/s3")
            request.headers.update(headers)

        client.meta.events.register("before-send", divert)
        return client

    def archive(self, bucket: str, prefix: str = "") -> list[str]:
        """The names in the console's ZIP download; none if it is refused."""
        query = urllib.parse.urlencode({"bucket": bucket, "prefix": prefix})
        code, _, body = http("GET", f"{self.cluster.info['admin']['url']}/archive?{query}", None, self.console_headers())
        return zipfile.ZipFile(io.BytesIO(body)).namelist() if code == 200 else []

    def form_fields(self, bucket: str, key: str, fields: dict[str, str], signature: str = "s3v4") -> list[tuple[str, str]]:
        if not self.id:
            return [("key", key), *fields.items()]
        conditions = [["starts-with", f"${name}", ""] for name in fields]
        return list(self.client(signature).generate_presigned_post(bucket, key, dict(fields), conditions)["fields"].items())

    def post(self, bucket: str, key: str, fields: dict[str, str] | None = None, signature: str = "s3v4") -> int:
        """Uploads by HTML form and returns the status."""
        body = form_body(self.form_fields(bucket, key, fields or {}, signature), b"by form")
        return http("POST", f"{self.cluster.s3['endpoints'][0]}/{bucket}", body, FORM_TYPE)[0]
