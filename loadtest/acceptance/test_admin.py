"""The admin interface, as consoles, operators and providers for Terraform call it."""

import json
import urllib.error
import urllib.request
from typing import Any

from conftest import Cluster

GENERATED = "OpenAPI-Generator/1.0.0/go"


def call(cluster: Cluster, path: str, body: Any = None, token: str | None = None, agent: str = "test") -> tuple[int, Any]:
    admin = cluster.info["admin"]
    headers = {"Authorization": f"Bearer {token or admin['token']}", "User-Agent": agent}
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(f"{admin['url']}/v2/{path}", data=data, headers=headers)
    try:
        with urllib.request.urlopen(request, timeout=30) as answer:
            return answer.status, json.load(answer)
    except urllib.error.HTTPError as error:
        return error.code, json.load(error)


def done(cluster: Cluster, path: str, body: Any = None, **how: Any) -> Any:
    status, answer = call(cluster, path, body, **how)
    assert status == 200, (path, answer)
    return answer


def test_a_console_finds_what_it_shows(cluster: Cluster) -> None:
    info = done(cluster, "GetNodeInfo?node=self")
    assert len(info["success"]) == 1 and not info["error"]
    [node] = info["success"].values()
    assert node["garageVersion"] and node["nodeId"]
    assert done(cluster, "GetNodeStatistics?node=*")["success"]
    assert "freeform" in done(cluster, "GetClusterStatistics")
    status = done(cluster, "GetClusterStatus")
    assert status["layoutVersion"] >= 1 and all(node["isUp"] for node in status["nodes"])
    for path in ["ListBuckets", "ListKeys", "ListAdminTokens", "GetClusterLayout", "GetClusterHealth"]:
        done(cluster, path)
    assert call(cluster, "NoSuchThing")[0] == 400


def test_a_provider_makes_and_changes_a_bucket(cluster: Cluster) -> None:
    bucket = done(cluster, "CreateBucket", {"globalAlias": "from-terraform"})
    key = done(cluster, "CreateKey", {"name": "terraform"})
    change = {"websiteAccess": {"enabled": False}, "quotas": {"maxSize": None, "maxObjects": 10}}
    changed = done(cluster, f"UpdateBucket?id={bucket['id']}", change)
    assert changed["websiteAccess"] is False and changed["quotas"]["maxObjects"] == 10
    site = {"enabled": True, "indexDocument": "index.html", "errorDocument": None}
    assert done(cluster, f"UpdateBucket?id={bucket['id']}", {"websiteAccess": site})["websiteAccess"] is True
    rights = {"read": True, "write": True, "owner": False}
    grant = {"bucketId": bucket["id"], "accessKeyId": key["accessKeyId"], "permissions": rights}
    assert done(cluster, "AllowBucketKey", grant)["keys"][0]["permissions"]["write"] is True
    status, refusal = call(cluster, f"UpdateBucket?id={bucket['id']}", {"colour": "red"})
    assert status == 400 and "colour" in refusal["message"]
    done(cluster, f"DeleteKey?id={key['accessKeyId']}", {})
    done(cluster, f"DeleteBucket?id={bucket['id']}", {})


def test_an_operator_brings_about_what_is_wanted(cluster: Cluster) -> None:
    """As operators for Kubernetes and scripts for a first start do it: look, make what is missing, and all of it again."""
    layout = done(cluster, "GetClusterLayout")
    role = layout["roles"][0]
    assert {"id", "zone", "capacity", "tags"} <= set(role) and layout["stagedRoleChanges"] == []
    wanted = {name: role[name] for name in ["id", "zone", "capacity"]} | {"tags": ["rack-1"]}
    staged = done(cluster, "UpdateClusterLayout", {"roles": [wanted]})
    assert staged["version"] == layout["version"] and staged["stagedRoleChanges"][0]["tags"] == ["rack-1"]
    assert "newLayout" in done(cluster, "PreviewClusterLayoutChanges", {})
    assert done(cluster, "RevertClusterLayout", {})["stagedRoleChanges"] == []
    alias, key = "wanted-by-operator", {"accessKeyId": f"GK{'5a' * 12}", "secretAccessKey": "5a" * 32, "name": "operator"}
    assert call(cluster, f"GetBucketInfo?globalAlias={alias}")[0] == 404
    assert call(cluster, f"GetKeyInfo?id={key['accessKeyId']}")[0] == 404
    for again in [False, True]:
        made = [call(cluster, "ImportKey", key)[0], call(cluster, "CreateBucket", {"globalAlias": alias})[0]]
        assert made == ([409, 409] if again else [200, 200])
        bucket = done(cluster, f"GetBucketInfo?globalAlias={alias}")["id"]
        rights = {"read": True, "write": True, "owner": True}
        grant = {"bucketId": bucket, "accessKeyId": key["accessKeyId"], "permissions": rights}
        assert done(cluster, "AllowBucketKey", grant)["keys"][0]["permissions"] == rights
        more = {"bucketId": bucket, "accessKeyId": key["accessKeyId"], "localAlias": "data"}
        done(cluster, "AddBucketAlias", more)
        done(cluster, f"UpdateKey?id={key['accessKeyId']}", {"name": "operator-2"})
    known = done(cluster, f"GetKeyInfo?id={key['accessKeyId']}&showSecretKey=true")
    assert (known["name"], known["secretAccessKey"]) == ("operator-2", key["secretAccessKey"])
    assert known["buckets"][0]["localAliases"] == ["data"]
    assert "uploadsDeleted" in done(cluster, "CleanupIncompleteUploads", {"bucketId": bucket, "olderThanSecs": 60})
    away = {"bucketId": bucket, "accessKeyId": key["accessKeyId"], "permissions": rights}
    assert not any(done(cluster, "DenyBucketKey", away)["keys"][0]["permissions"].values())
    done(cluster, f"DeleteKey?id={key['accessKeyId']}", {})
    done(cluster, f"DeleteBucket?id={bucket}", {})


def test_clients_that_know_only_the_published_fields(cluster: Cluster) -> None:
    bucket = done(cluster, "ListBuckets")[0]["id"]
    ours = set(done(cluster, f"GetBucketInfo?id={bucket}"))
    theirs = set(done(cluster, f"GetBucketInfo?id={bucket}", agent=GENERATED))
    assert "monotonicReads" in ours - theirs and theirs < ours


def test_a_token_for_some_calls(cluster: Cluster) -> None:
    token = done(cluster, "CreateAdminToken", {"name": "viewer", "scope": ["ListBuckets"]})
    secret = token["secretToken"]
    assert done(cluster, "GetCurrentAdminTokenInfo", token=cluster.info["admin"]["token"])["scope"] == ["*"]
    done(cluster, "ListBuckets", token=secret)
    assert call(cluster, "ListKeys", token=secret)[0] == 403
    assert call(cluster, "ListBuckets", token=secret[:-1] + ("0" if secret[-1] != "0" else "1"))[0] == 403
    done(cluster, f"DeleteAdminToken?id={token['id']}", {})
    assert call(cluster, f"GetAdminTokenInfo?id={token['id']}")[0] == 404


def token_with(cluster: Cluster, *scope: str, **more: str) -> Any:
    return done(cluster, "CreateAdminToken", {"name": "scoped", "scope": scope, **more})


def test_a_token_grants_no_more_than_it_has(cluster: Cluster) -> None:
    own = token_with(cluster, "CreateAdminToken", "UpdateAdminToken", "ListKeys", expiration="2100-01-01T00:00:00Z")
    expired = token_with(cluster, "*", expiration="2001-01-01T00:00:00Z")
    secret = own["secretToken"]
    for path, body in [
        ("CreateAdminToken", {"scope": ["*"]}),
        ("CreateAdminToken", {"scope": ["ListKeys", "Metrics"]}),
        ("CreateAdminToken", {"scope": ["ListKeys"], "neverExpires": True}),
        (f"UpdateAdminToken?id={own['id']}", {"scope": ["*"]}),
        (f"UpdateAdminToken?id={own['id']}", {"expiration": "2101-01-01T00:00:00Z"}),
        (f"UpdateAdminToken?id={expired['id']}", {"expiration": "2099-01-01T00:00:00Z"}),
    ]:
        assert call(cluster, path, body, token=secret)[0] == 403, (path, body)
    child = done(cluster, "CreateAdminToken", {"name": "child", "scope": ["ListKeys"]}, token=secret)
    assert child["expiration"] == own["expiration"]
    done(cluster, f"UpdateAdminToken?id={child['id']}", {"scope": ["ListKeys", "CreateAdminToken"]}, token=secret)
    done(cluster, f"UpdateAdminToken?id={expired['id']}", {"scope": ["ListBuckets"]}, token=secret)
    for token in (own, expired, child):
        done(cluster, f"DeleteAdminToken?id={token['id']}", {})


def test_existing_keys_are_obtained_only_with_their_own_scope(cluster: Cluster) -> None:
    manager = token_with(cluster, "GetKeyInfo", "CreateKey", "UpdateKey")
    trusted = token_with(cluster, "GetKeyInfo", "UpdateKey", "ShowSecretKey", "CreateBucket")
    key = done(cluster, "CreateKey", {"name": "scoped"}, token=manager["secretToken"])
    info, update = (f"{endpoint}?id={key['accessKeyId']}" for endpoint in ("GetKeyInfo", "UpdateKey"))
    assert not done(cluster, info, token=manager["secretToken"]).get("secretAccessKey")
    done(cluster, update, {"name": "renamed"}, token=manager["secretToken"])
    may_create = {"allow": {"createBucket": True}}
    assert call(cluster, "CreateKey", may_create, token=manager["secretToken"])[0] == 403
    for path, body in [(f"{info}&showSecretKey=true", None), (update, {"name": "eve@example.org"}), (update, may_create)]:
        assert call(cluster, path, body, token=manager["secretToken"])[0] == 403, (path, body)
        done(cluster, path, body, token=trusted["secretToken"])
    done(cluster, f"DeleteKey?id={key['accessKeyId']}", {})
    for token in (manager, trusted):
        done(cluster, f"DeleteAdminToken?id={token['id']}", {})


def test_the_id_of_self_names_a_node_at_every_endpoint(cluster: Cluster) -> None:
    [(node, info)] = done(cluster, "GetNodeInfo?node=self")["success"].items()
    assert info["nodeId"] == node
    for path, body in [("GetNodeInfo", None), ("GetNodeStatistics", None), ("ListBlockErrors", None), ("ListWorkers", {})]:
        assert list(done(cluster, f"{path}?node={node}", body)["success"]) == [node], path


def test_set_worker_variable_answers_with_variable_and_value(cluster: Cluster) -> None:
    name = "scrub-tranquility"
    value = next(iter(done(cluster, "GetWorkerVariable?node=*", {"variable": name})["success"].values()))[name]
    request = {"variable": name, "value": value}
    assert list(done(cluster, "SetWorkerVariable?node=*", request)["success"].values()) == [request | {name: value}] * 3
    assert list(done(cluster, "SetWorkerVariable?node=*", request, agent=GENERATED)["success"].values()) == [request] * 3
