"""Browsers: websites by host name, and uploads by HTML form."""

import socket
import urllib.parse
from collections.abc import Iterator
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path
from typing import Any

import pytest
from conftest import Cluster

Answer = tuple[int, dict[str, str], bytes]


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A small cluster with a website port."""
    top = tmp_path_factory.mktemp("web")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
    more = top / "web.toml"
    more.write_text(f'[s3_web]\nbind_addr = "127.0.0.1:{port}"\nroot_domain = ".web.test"\n')
    options = {"storage": 1, "zones": 1, "gateways": 1, "replication": 1, "gateway-toml": more}
    cluster = Cluster(top, **options).start()
    cluster.web = port
    yield cluster
    cluster.stop()


def visit(home: Cluster, host: str, path: str, method: str = "GET", **headers: str) -> Answer:
    connection = HTTPConnection("127.0.0.1", home.web, timeout=20)
    connection.request(method, path, headers={"Host": host, **headers})
    answer: HTTPResponse = connection.getresponse()
    return answer.status, {name.lower(): value for name, value in answer.getheaders()}, answer.read()


def test_a_website(home: Cluster) -> None:
    s3 = home.client()
    s3.create_bucket(Bucket="pages")
    for key, text in {"index.html": "home", "docs/index.html": "docs", "404.html": "lost", "old/a": "a"}.items():
        s3.put_object(Bucket="pages", Key=key, Body=text.encode(), ContentType="text/html")
    s3.put_object(Bucket="pages", Key="moved", Body=b"", WebsiteRedirectLocation="/docs/")
    assert visit(home, "pages.web.test", "/")[0] == 404, "it is no website yet"
    rule = {
        "Condition": {"KeyPrefixEquals": "old/"},
        "Redirect": {"ReplaceKeyPrefixWith": "new/", "HttpRedirectCode": "302"},
    }
    application = {"Condition": {"KeyPrefixEquals": "app/"}, "Redirect": {"ReplaceKeyPrefixWith": "#!/ä"}}
    search = {"Condition": {"KeyPrefixEquals": "find"}, "Redirect": {"ReplaceKeyWith": "?q=a%20b"}}
    site = {
        "IndexDocument": {"Suffix": "index.html"},
        "ErrorDocument": {"Key": "404.html"},
        "RoutingRules": [rule, application, search],
    }
    s3.put_bucket_website(Bucket="pages", WebsiteConfiguration=site)
    assert s3.get_bucket_website(Bucket="pages")["RoutingRules"] == site["RoutingRules"]
    assert visit(home, "pages.web.test", "/")[0] == 403, "a website opens nothing by itself"
    policy = (
        '{"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject",'
        ' "Resource": "arn:aws:s3:::pages/*"}]}'
    )
    s3.put_bucket_policy(Bucket="pages", Policy=policy)
    status, headers, body = visit(home, "pages.web.test:80", "/")
    assert (status, headers["content-type"], body) == (200, "text/html", b"home")
    assert visit(home, "pages", "/docs/")[2] == b"docs", "a host may be the bucket's name itself"
    for path, code, location in [
        ("/docs", 302, "/docs/"),
        ("/moved", 301, "/docs/"),
        ("/app/a%3Fb", 301, "http://pages/#!/%C3%A4a%3Fb"),
        ("/find", 301, "http://pages/?q=a%20b"),
        ("/old/a%20b", 302, "http://pages/new/a%20b"),
    ]:
        status, headers, _ = visit(home, "pages", path)
        assert (status, headers["location"]) == (code, location), path
    assert visit(home, "pages", "/nothing")[::2] == (404, b"lost")
    assert visit(home, "pages", "/", Range="bytes=1-2")[::2] == (206, b"om")
    status, headers, body = visit(home, "pages", "/", method="HEAD")
    assert (status, headers["content-length"], body) == (200, "4", b"")
    assert visit(home, "pages", "/", method="PUT")[0] == 405
    status, _, body = visit(home, "<b>.web.test", "/")
    assert (status, b"<b>" in body) == (404, False)


def post(cluster: Cluster, bucket: str, fields: dict[str, str], body: bytes, name: str = "a b.txt") -> Answer:
    boundary = "----hay"
    parts = [
        f'--{boundary}\r\nContent-Disposition: form-data; name="{key}"\r\n\r\n{value}\r\n' for key, value in fields.items()
    ]
    parts.append(f'--{boundary}\r\nContent-Disposition: form-data; name="file"; filename="{name}"\r\n\r\n')
    data = "".join(parts).encode() + body + f"\r\n--{boundary}--\r\n".encode()
    connection = HTTPConnection(urllib.parse.urlsplit(cluster.s3["endpoints"][0]).netloc, timeout=20)
    headers = {"Content-Type": f"multipart/form-data; boundary={boundary}"}
    connection.request("POST", f"/{bucket}", body=data, headers=headers)
    answer = connection.getresponse()
    return answer.status, {key.lower(): value for key, value in answer.getheaders()}, answer.read()


def form(s3: Any, bucket: str, key: str, fields: dict[str, str], *conditions: Any) -> dict[str, str]:
    named = [{name: value} for name, value in fields.items()]
    signed: dict[str, str] = s3.generate_presigned_post(bucket, key, Fields=fields, Conditions=[*named, *conditions])[
        "fields"
    ]
    return signed


def test_uploads_by_form(cluster: Cluster, s3: Any, bucket: str, tmp_path: Path) -> None:
    limit = ["content-length-range", 1, 3_000_000]
    fields = {"Content-Type": "text/plain", "x-amz-meta-a": "ü", "success_action_status": "201"}
    signed = form(s3, bucket, "in/${filename}", fields, limit)
    status, headers, body = post(cluster, bucket, signed, b"hay")
    assert status == 201 and b"<Key>in/a b.txt</Key>" in body, body
    head = s3.get_object(Bucket=bucket, Key="in/a b.txt")
    assert (head["Body"].read(), head["ContentType"], head["ETag"]) == (b"hay", "text/plain", headers["etag"])
    large = bytes(range(256)) * 10_000
    assert post(cluster, bucket, signed, large, "large")[0] == 201
    assert s3.get_object(Bucket=bucket, Key="in/large")["Body"].read() == large

    for wrong, code in [
        ({**signed, "key": "out/a"}, b"AccessDenied"),
        ({**signed, "x-amz-meta-b": "1"}, b"AccessDenied"),
        ({**signed, "x-amz-signature": "0" * 64}, b"SignatureDoesNotMatch"),
        ({"key": "in/a"}, b"AccessDenied"),
    ]:
        status, _, body = post(cluster, bucket, wrong, b"no", "x")
        assert status == 403 and code in body, body
    for size, code in [(0, b"EntityTooSmall"), (3_000_001, b"EntityTooLarge")]:
        status, _, body = post(cluster, bucket, signed, bytes(size), "x")
        assert status == 400 and code in body, body
    assert {entry["Key"] for entry in s3.list_objects_v2(Bucket=bucket)["Contents"]} == {"in/a b.txt", "in/large"}

    done = {"success_action_redirect": "https://app.example.org/done?a=1"}
    status, headers, _ = post(cluster, bucket, form(s3, bucket, "b", done), b"1")
    assert status == 303 and headers["location"].startswith(f"{done['success_action_redirect']}&bucket={bucket}&key=b&etag=")
