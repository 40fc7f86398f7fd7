"""The console's defences that need no browser: sign-out, the types of stored objects, names in ZIP archives."""

import io
import zipfile
from typing import Any

import pytest
from conftest import Cluster
from console_http import console, fetch, sign_in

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
