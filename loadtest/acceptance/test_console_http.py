"""The console's routes, without a browser: sign-out, the types of stored objects, ZIP archives, share links and K2V."""

import io
import json
import urllib.error
import urllib.request
import zipfile
from typing import Any

import pytest
from botocore.credentials import Credentials
from callers import document, rule
from conftest import Cluster
from console_http import admin, console, fetch, sign_in
from k2v_http import K2V, b64

BINARY = "application/octet-stream"


@pytest.mark.parametrize("user", ["operator", "key"])
def test_sign_out_ends_one_session_on_all_gateways(cluster: Cluster, user: str) -> None:
    key = {"accessKeyId": cluster.s3["access_key"], "secretAccessKey": cluster.s3["secret_key"]}
    credentials = key if user == "key" else {}
    ended = sign_in(cluster, **credentials)
    assert fetch(f"{console(cluster, 1)}/s3/dev", ended).status == 200
    # Two, because one in 4,096 sessions shares the record of a sign-out.
    others = [sign_in(cluster, **credentials) for _ in range(2)]
    assert fetch(f"{console(cluster)}/session", ended, "DELETE").status == 200
    for gateway in (1, 0):
        url = console(cluster, gateway)
        assert [fetch(f"{url}/{path}", ended).status for path in ("s3/dev", "api/GetClusterStatus")] == [401, 401]
        assert not fetch(f"{url}/session", ended).json()["signedIn"]
        assert any(fetch(f"{url}/s3/dev", cookie).status == 200 for cookie in others)
    tokens = fetch(f"{console(cluster)}/api/ListAdminTokens", sign_in(cluster)).json()
    assert all(token["name"] for token in tokens), "a sign-out is not listed as a token"


def test_without_a_quorum_only_cluster_management_works(own_cluster: Cluster) -> None:
    own_cluster.options |= {"storage": 1, "zones": 1, "gateways": 1, "replication": 1}
    cookie = sign_in(own_cluster.start())
    own_cluster.kill(own_cluster.processes("storage")[0])
    url = console(own_cluster)
    assert fetch(f"{url}/session", cookie).json()["signedIn"]
    assert fetch(f"{url}/api/GetClusterHealth", cookie).status == 200
    assert fetch(f"{url}/api/GetCurrentAdminTokenInfo", cookie).status == 503


@pytest.mark.parametrize(
    ("stored", "disposition", "served", "is_download"),
    [
        ("application/pdf;,text/html", "inline", "application/pdf", False),
        ("image/png,text/html", "inline", BINARY, True),
        ("Image/PNG", "inline", "image/png", False),
        ("image/x+xml", "inline", BINARY, True),
        ("text/plain; charset=UTF-8", "inline", "text/plain; charset=utf-8", False),
        ("text/plain; charset=x,text/html", "inline", "text/plain", False),
        ("text/html", "attachment=no", BINARY, True),
        ("text/javascript", "attachment; filename=a.js", BINARY, True),
    ],
)
def test_stored_types_come_from_a_fixed_list(
    cluster: Cluster, s3: Any, bucket: str, stored: str, disposition: str, served: str, is_download: bool
) -> None:
    s3.put_object(Bucket=bucket, Key="page", Body=b"<form>", ContentType=stored, ContentDisposition=disposition)
    headers = fetch(f"{console(cluster)}/s3/{bucket}/page", sign_in(cluster)).headers
    assert headers.get_all("content-type") == [served]
    assert (headers["content-disposition"].partition(";")[0] == "attachment") == is_download
    assert "form-action 'none'" in headers["content-security-policy"]
    assert ("sandbox" in headers["content-security-policy"]) == (served != "application/pdf")


def test_zip_entries_stay_inside_the_folder(cluster: Cluster, s3: Any, bucket: str) -> None:
    names = {
        "../up": "%2E%2E/up",
        "a/.. /b": "a/%2E%2E /b",
        "..\\start.bat": "..%5Cstart.bat",
        "C:/boot.ini": "C%3A/boot.ini",
        "//etc/passwd": "etc/passwd",
        "logs/.hidden 12:00..txt": "logs/.hidden 12:00..txt",
    }
    for key in names:
        s3.put_object(Bucket=bucket, Key=key, Body=key.encode())
    archive = zipfile.ZipFile(io.BytesIO(fetch(f"{console(cluster)}/archive?bucket={bucket}", sign_in(cluster)).body))
    assert {archive.read(name).decode(): name for name in archive.namelist()} == names


def test_an_archive_of_a_selection_has_each_selected_object_once(cluster: Cluster, s3: Any, bucket: str) -> None:
    for key in ("top/a", "top/ab", "top/b", "top/sub/1", "top/sub/2", "top/sub2/1", "other"):
        s3.put_object(Bucket=bucket, Key=key, Body=key.encode())
    names = "".join(f"&name={name}" for name in ("sub/1", "a", "sub/", "a", "missing", "../other"))
    reply = fetch(f"{console(cluster)}/archive?bucket={bucket}&prefix=top/{names}", sign_in(cluster))
    assert zipfile.ZipFile(io.BytesIO(reply.body)).namelist() == ["top/a", "top/sub/1", "top/sub/2"]


def test_a_share_link_lasts_seven_days_at_most(cluster: Cluster, bucket: str) -> None:
    def status(seconds: int) -> int:
        body = json.dumps({"bucket": bucket, "object": "a", "seconds": seconds}).encode()
        return fetch(f"{console(cluster)}/share", sign_in(cluster), "POST", body).status

    assert [status(seconds) for seconds in (0, 1, 604_800, 604_801, 2**64 - 1)] == [400, 200, 200, 400, 400]


K2V_REQUESTS: list[tuple[str, str, Any]] = [
    ("GET", "", None),
    ("POST", "?search", [{"partitionKey": "p"}]),
    ("POST", "", [{"pk": "p", "sk": "s", "ct": None, "v": b64(b"x")}]),
    ("POST", "", [{"pk": "p", "sk": "s", "ct": None, "v": None}]),
    ("POST", "?delete", [{"partitionKey": "p"}]),
]


@pytest.mark.parametrize(
    ("rights", "denied", "allowed"),
    [
        ([], None, [False] * 5),
        (["read"], None, [True, True, False, False, False]),
        (["write"], None, [False, False, True, True, True]),
        (["read", "write"], "s3:DeleteObject", [True, True, True, False, False]),
    ],
)
def test_k2v_in_the_console_is_authorized_as_on_its_own_port(
    cluster: Cluster, s3: Any, bucket: str, rights: list[str], denied: str | None, allowed: list[bool]
) -> None:
    key = admin(cluster, "CreateKey", {"name": bucket})
    grant = {"bucketId": admin(cluster, f"GetBucketInfo?globalAlias={bucket}")["id"], "accessKeyId": key["accessKeyId"]}
    admin(cluster, "AllowBucketKey", {**grant, "permissions": dict.fromkeys(rights, True)})
    if denied:
        s3.put_bucket_policy(Bucket=bucket, Policy=document(rule("Deny", None, denied, f"{bucket}/*")))
    cookie = sign_in(cluster, accessKeyId=key["accessKeyId"], secretAccessKey=key["secretAccessKey"])
    direct = K2V(cluster, bucket)
    direct.credentials = Credentials(key["accessKeyId"], key["secretAccessKey"])
    for (method, query, body), is_allowed in zip(K2V_REQUESTS, allowed, strict=True):
        data = json.dumps(body).encode() if body else b""
        expected = direct.send(method, f"/{bucket}", {query[1:]: None} if query else None, data).status
        status = fetch(f"{console(cluster)}/k2v/{bucket}{query}", cookie, method, data).status
        assert (status, status < 300) == (expected, is_allowed), (method, query, body)


def test_k2v_in_the_console_needs_a_session_with_full_access_and_the_mark(cluster: Cluster, bucket: str) -> None:
    url, operator = f"{console(cluster)}/k2v/{bucket}", sign_in(cluster)
    assert fetch(f"{url}/p?sort_key=s", operator, "PUT", b"<script>").status == 204
    item = fetch(f"{url}/p?sort_key=s", operator)
    assert item.status == 200 and "sandbox" in item.headers["content-security-policy"]
    token = admin(cluster, "CreateAdminToken", {"name": bucket, "scope": ["ListBuckets"]})
    assert [fetch(url, cookie).status for cookie in ("", sign_in(cluster, token=token["secretToken"]))] == [401, 403]
    admin(cluster, f"DeleteAdminToken?id={token['id']}", {})
    with pytest.raises(urllib.error.HTTPError, match="403"):
        urllib.request.urlopen(urllib.request.Request(f"{url}?delete", b'[{"partitionKey": "p"}]', {"cookie": operator}))
    assert K2V(cluster, bucket).values("p", "s") == [b"<script>"]
