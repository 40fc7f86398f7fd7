"""The K2V interface, case by case, over raw HTTP."""

import base64
import secrets
import subprocess
import sys
import threading
import time
import urllib.request

import pytest
from conftest import BIN, ROOT, wait_for
from k2v_http import K2V, b64
from metrics import waiting_polls

JSON, RAW = "application/json", "application/octet-stream"
BOTH = f"{JSON}, {RAW}"


@pytest.fixture
def k2v(cluster, bucket):
    return K2V(cluster, bucket)


def later(work, *args, **kwargs):
    """Runs `work` in a thread; the answer is the call of what this returns."""
    result = []
    thread = threading.Thread(target=lambda: result.append(work(*args, **kwargs)))
    thread.start()

    def join(timeout=60):
        thread.join(timeout)
        assert result, "no answer in time"
        return result[0]

    join.done = lambda: not thread.is_alive()
    return join


def assert_bad_request(answer, code):
    assert (answer.status, answer.code) == (400, code)
    assert answer.json["region"] == "hayloft" and answer.json["path"].startswith("/") and answer.json["message"]


def partition_keys(k2v):
    return [entry["pk"] for entry in k2v.index().json["partitionKeys"]]


# ---- Common rules ----


def test_signatures_must_be_for_k2v_and_name_the_payload(cluster, bucket, k2v):
    assert K2V(cluster, bucket, service="s3").get("p", "s").code == "AuthorizationHeaderMalformed"
    for region in ("us-east-1", "garage"):
        taken = K2V(cluster, bucket, region=region).get("p", "s")
        assert (taken.status, taken.code) == (404, "NoSuchKey")
    refused = K2V(cluster, bucket, secret="no").get("p", "s")
    assert (refused.status, refused.code) == (403, "SignatureDoesNotMatch")
    missing = k2v.item("GET", "p", "s", drop=("x-amz-content-sha256",))
    assert (missing.status, missing.code) == (400, "InvalidRequest")
    anonymous = k2v.item("GET", "p", "s", drop=("authorization",))
    assert anonymous.status == 403


def test_errors_are_json_and_say_where(k2v):
    missing = k2v.get("p", "nothing")
    assert (missing.status, missing.code) == (404, "NoSuchKey")
    assert missing.json["region"] == "hayloft" and missing.json["path"] == f"/{k2v.bucket}/p"
    assert k2v.send("GET", "/no-such-bucket/p", {"sort_key": "s"}).code == "NoSuchBucket"
    assert k2v.send("GET", f"/{k2v.bucket}/p").status == 400
    assert k2v.send("GET", f"/{k2v.bucket}/p", {"sort_key": "s", "limit": "3"}).status == 501
    assert k2v.send("PATCH", f"/{k2v.bucket}/p", {"sort_key": "s"}).code == "MethodNotAllowed"


def test_k2v_and_s3_share_buckets_but_not_data(s3, k2v):
    assert k2v.put("shared", "x", b"item").status == 204
    assert s3.list_objects_v2(Bucket=k2v.bucket)["KeyCount"] == 0
    s3.put_object(Bucket=k2v.bucket, Key="shared/x", Body=b"object")
    assert k2v.get("shared", "x", RAW).body == b"item"
    s3.delete_object(Bucket=k2v.bucket, Key="shared/x")
    with pytest.raises(s3.exceptions.ClientError, match="BucketNotEmpty"):
        s3.delete_bucket(Bucket=k2v.bucket)
    assert k2v.delete_batch([{"partitionKey": "shared"}]).json[0]["deletedItems"] == 1
    s3.delete_bucket(Bucket=k2v.bucket)


def test_keys_are_any_text_up_to_their_limit_and_sorted_by_bytes(k2v):
    keys = ["", "\x00", " ", "/", "//x", "?&=#%", "a", "a/b", "é", "ﬀ", "🦀", "k" * 1024, "é" * 512]
    for key in keys:
        assert k2v.put(key, "s", key.encode()).status == 204, key
        assert k2v.put("all", key, key.encode()).status == 204, key
        assert k2v.get(key, "s", RAW).body == key.encode()
    listed = k2v.search([{"partitionKey": "all"}]).json[0]["items"]
    assert [item["sk"] for item in listed] == sorted(keys, key=str.encode)
    index = k2v.index().json["partitionKeys"]
    assert [entry["pk"] for entry in index] == sorted([*keys, "all"], key=str.encode)
    for pk, sk in [("k" * 1025, "s"), ("p", "k" * 1025), ("é" * 513, "s")]:
        assert k2v.put(pk, sk, b"x").code == "KeyTooLongError"


def test_empty_values_are_kept_under_empty_and_odd_keys(k2v):
    for pk, sk in [("", ""), ("a/b 🦀", "\x00&"), ("p", "")]:
        assert k2v.put(pk, sk, b"").status == 204
        answer = k2v.get(pk, sk, RAW)
        assert (answer.status, answer.body) == (200, b""), (pk, sk)
    wait_for(lambda: partition_keys(k2v) == ["", "a/b 🦀", "p"])


def test_values_up_to_a_mebibyte_are_kept(k2v):
    for size in [0, 1, 16 << 10, (16 << 10) + 1, 1 << 20]:
        value = secrets.token_bytes(size)
        assert k2v.put("sizes", str(size), value).status == 204
        assert k2v.get("sizes", str(size), RAW).body == value
    assert k2v.put("sizes", "over", b"x" * ((1 << 20) + 1)).code == "EntityTooLarge"


# ---- Items ----


@pytest.mark.parametrize(
    "accept, one, gone, several",
    [
        (None, (200, JSON), (200, JSON), (200, JSON)),
        (JSON, (200, JSON), (200, JSON), (200, JSON)),
        (RAW, (200, RAW), (204, None), (409, JSON)),
        (BOTH, (200, RAW), (204, None), (200, JSON)),
        ("text/html", (406, JSON), (406, JSON), (406, JSON)),
    ],
)
def test_an_item_is_answered_as_accept_says(k2v, accept, one, gone, several):
    def look(sk):
        answer = k2v.get("p", sk, accept)
        return answer, (answer.status, answer.headers.get("content-type") if answer.status != 204 else None)

    k2v.put("p", "one", b"\x00value")
    answer, shape = look("one")
    assert shape == one
    if answer.status == 200:
        assert answer.token
        assert answer.body == b"\x00value" if one[1] == RAW else answer.json == [b64(b"\x00value")]

    k2v.put("p", "gone", b"x")
    assert k2v.delete("p", "gone", k2v.get("p", "gone").token).status == 204
    answer, shape = look("gone")
    assert shape == gone
    if answer.status == 200:
        assert answer.json == [None] and answer.token
    if answer.status == 204:
        assert answer.body == b"" and answer.token

    k2v.put("p", "several", b"one")
    seen = k2v.get("p", "several").token
    k2v.put("p", "several", b"two")
    k2v.delete("p", "several", seen)
    answer, shape = look("several")
    assert shape == several
    if answer.status == 200:
        assert sorted(answer.json, key=str) == sorted([b64("two"), None], key=str) and answer.token
    if answer.status == 409:
        assert answer.token == k2v.get("p", "several").token


def test_a_write_supersedes_what_its_token_covers_and_nothing_else(k2v):
    k2v.put("p", "s", b"one")
    first = k2v.get("p", "s").token
    k2v.put("p", "s", b"two", first)
    assert k2v.values("p", "s") == [b"two"]
    k2v.put("p", "s", b"three", first)
    assert k2v.values("p", "s") == [b"three", b"two"]
    k2v.put("p", "s", b"three")
    assert k2v.values("p", "s") == [b"three", b"two"], "equal concurrent values are one"
    k2v.put("p", "s", b"merged", k2v.get("p", "s").token)
    assert k2v.values("p", "s") == [b"merged"]


def test_a_deletion_needs_a_token_that_is_whole(k2v):
    k2v.put("p", "s", b"one")
    assert_bad_request(k2v.delete("p", "s"), "InvalidRequest")
    # A token with an empty causal context is refused like a missing one.
    assert_bad_request(k2v.delete("p", "s", "AAAAAAAAAAA"), "InvalidRequest")
    token = k2v.get("p", "s").token
    assert "=" not in token
    raw = base64.urlsafe_b64decode(token + "=" * (-len(token) % 4))
    damaged = base64.urlsafe_b64encode(bytes([raw[0] ^ 1]) + raw[1:]).decode().rstrip("=")
    for bad in [damaged, "x", "!", "AAA", token + "AAAA"]:
        for answer in [k2v.delete("p", "s", bad), k2v.put("p", "s", b"x", bad), k2v.poll("p", "s", bad, 0)]:
            assert_bad_request(answer, "InvalidCausalityToken")
    assert k2v.values("p", "s") == [b"one"]
    assert k2v.delete("p", "s", token).status == 204
    # Written over a deletion that was seen: the deletion is superseded.
    assert k2v.put("p", "s", b"again", k2v.get("p", "s").token).status == 204
    assert k2v.values("p", "s") == [b"again"]


# ---- Batches and index ----


def test_batches_insert_delete_and_search(k2v):
    items = [{"pk": "p", "sk": sk, "ct": None, "v": b64(sk)} for sk in ["a", "b", "ba", "bb", "c"]]
    items += [{"pk": "p", "sk": "c", "ct": None, "v": b64("other")}, {"pk": "q", "sk": "x", "ct": None, "v": b64("x")}]
    assert k2v.insert_batch(items).status == 204
    token = k2v.get("p", "a").token
    assert k2v.insert_batch([{"pk": "p", "sk": "a", "ct": token, "v": None}]).status == 204

    cases = [
        ({}, ["b", "ba", "bb", "c"], None),
        ({"tombstones": True}, ["a", "b", "ba", "bb", "c"], None),
        ({"prefix": "b"}, ["b", "ba", "bb"], None),
        ({"prefix": "b", "start": "ba"}, ["ba", "bb"], None),
        ({"start": "ba"}, ["ba", "bb", "c"], None),
        ({"start": "b", "end": "bb"}, ["b", "ba"], None),
        ({"start": "b", "limit": 2}, ["b", "ba"], "bb"),
        ({"limit": 4}, ["b", "ba", "bb", "c"], None),
        ({"start": "b", "end": "bb", "limit": 2}, ["b", "ba"], None),
        ({"reverse": True}, ["c", "bb", "ba", "b"], None),
        ({"reverse": True, "limit": 2}, ["c", "bb"], "ba"),
        ({"reverse": True, "start": "bb", "end": "b"}, ["bb", "ba"], None),
        ({"reverse": True, "prefix": "b"}, ["bb", "ba", "b"], None),
        ({"reverse": True, "prefix": "b", "limit": 1}, ["bb"], "ba"),
        ({"reverse": True, "start": "b", "end": "c"}, [], None),
        ({"start": "c", "end": "b"}, [], None),
        ({"conflictsOnly": True}, ["c"], None),
        ({"start": "bb", "singleItem": True}, ["bb"], None),
        ({"start": "zz", "singleItem": True}, [], None),
        ({"start": "a", "singleItem": True}, [], None),
        ({"start": "a", "singleItem": True, "tombstones": True}, ["a"], None),
        ({"start": "b", "singleItem": True, "conflictsOnly": True}, [], None),
    ]
    searches = [{"partitionKey": "p", **search} for search, _, _ in cases]
    found = k2v.search(searches).json
    assert found == k2v.search(searches, "SEARCH").json
    defaults = {"prefix": None, "start": None, "end": None, "limit": None}
    defaults |= dict.fromkeys(["reverse", "singleItem", "conflictsOnly", "tombstones"], False)
    for search, answer, (_, keys, after) in zip(searches, found, cases, strict=True):
        assert [item["sk"] for item in answer["items"]] == keys, search
        assert (answer["nextStart"], answer["more"]) == (after, after is not None), search
        echo = {name: value for name, value in answer.items() if name not in ("items", "more", "nextStart")}
        assert echo == {**defaults, **search}
    conflict = k2v.search([{"partitionKey": "p", "conflictsOnly": True}]).json[0]["items"][0]
    assert sorted(conflict["v"]) == sorted([b64("c"), b64("other")]) and conflict["ct"] == k2v.get("p", "c").token
    tombstone = next(i for i in found[1]["items"] if i["sk"] == "a")
    assert tombstone["v"] == [None] and tombstone["ct"]

    ranges = [
        {"partitionKey": "p", "prefix": "b"},
        {"partitionKey": "p", "start": "c", "singleItem": True},
        {"partitionKey": "q", "start": "y"},
        {"partitionKey": "none"},
    ]
    deleted = k2v.delete_batch(ranges).json
    assert [d["deletedItems"] for d in deleted] == [3, 1, 0, 0]
    assert deleted[0] == {**ranges[0], "start": None, "end": None, "singleItem": False, "deletedItems": 3}
    assert k2v.values("p", "c") == [None], "all values that were read are deleted"
    assert k2v.search([{"partitionKey": "p"}]).json[0]["items"] == []
    assert k2v.get("q", "x", RAW).body == b"x"
    assert [d["deletedItems"] for d in k2v.delete_batch([ranges[2], {"partitionKey": "q"}]).json] == [0, 1]
    wait_for(lambda: partition_keys(k2v) == [])


def test_batches_that_make_no_sense_are_refused(k2v):
    options = [{"limit": 0}, {"limit": -1}, {"singleItem": True}, {"singleItem": True, "start": "a", "limit": 2}, {"unknown": 1}]
    for searches in [{}, {"partitionKey": "p"}, [{}], [{"start": "a"}], *([{"partitionKey": "p", **bad}] for bad in options)]:
        assert k2v.search(searches).status == 400, searches
    for items in [[{"pk": "p", "sk": "s", "ct": None}], [{"pk": "p", "sk": "s", "ct": "x", "v": None}], [{"pk": "p", "sk": "s", "ct": None, "v": "%"}], "x"]:
        assert k2v.insert_batch(items).status == 400, items
    assert_bad_request(k2v.delete_batch([{"partitionKey": "p", "limit": 3}]), "InvalidRequest")
    assert k2v.send("POST", f"/{k2v.bucket}", body=b"\xff").status == 400
    assert k2v.insert_batch([]).status == 204 and k2v.search([]).json == [] and k2v.delete_batch([]).json == []


def test_a_thousand_items_over_ten_partition_keys_in_one_batch(k2v):
    items = [{"pk": f"p{i % 10}", "sk": f"{i:04}", "ct": None, "v": b64(f"value {i}")} for i in range(1000)]
    assert k2v.insert_batch(items).status == 204
    found = k2v.search([{"partitionKey": f"p{i}"} for i in range(10)]).json
    assert [len(page["items"]) for page in found] == [100] * 10
    singles = [{"partitionKey": item["pk"], "start": item["sk"], "singleItem": True} for item in items]
    found = k2v.search(singles).json
    assert [page["items"][0]["v"] for page in found] == [[item["v"]] for item in items]


def test_the_index_counts_and_pages(s3, k2v):
    def insert(pk, sk, value):
        assert k2v.put(pk, sk, value).status == 204

    insert("a", "1", b"xx")
    insert("a", "1", b"yyy")
    insert("a", "2", b"z")
    insert("b", "1", b"")
    insert("ba", "1", b"w")
    wanted = {"pk": "a", "entries": 2, "conflicts": 1, "values": 3, "bytes": 6}
    end = time.time() + 40
    while (page := k2v.index().json)["partitionKeys"][0] != wanted and time.time() < end:
        time.sleep(0.2)  # Counts may lag.
    assert page["partitionKeys"][0] == wanted
    assert {k: page[k] for k in ("prefix", "start", "end", "limit", "reverse", "more", "nextStart")} == {
        "prefix": None, "start": None, "end": None, "limit": None, "reverse": False, "more": False, "nextStart": None,
    }  # fmt: skip
    for query, keys, after in [
        ({"prefix": "b"}, ["b", "ba"], None),
        ({"start": "b", "limit": "1"}, ["b"], "ba"),
        ({"start": "b"}, ["b", "ba"], None),
        ({"end": "b"}, ["a"], None),
        ({"reverse": "true"}, ["ba", "b", "a"], None),
        ({"reverse": "true", "limit": "2"}, ["ba", "b"], "a"),
        ({"reverse": "true", "start": "b", "end": "a"}, ["b"], None),
        ({"start": "b", "end": "a"}, [], None),
    ]:
        page = k2v.index(**query).json
        assert [entry["pk"] for entry in page["partitionKeys"]] == keys, query
        assert (page["nextStart"], page["more"]) == (after, after is not None), query
        assert page["limit"] == (int(query["limit"]) if "limit" in query else None)
    k2v.delete_batch([{"partitionKey": "a"}])
    while (left := partition_keys(k2v)) != ["b", "ba"] and time.time() < end:
        time.sleep(0.2)
    assert left == ["b", "ba"]
    for bad in [{"limit": "0"}, {"limit": "x"}, {"reverse": "yes"}, {"reverse": "1"}]:
        assert_bad_request(k2v.index(**bad), "InvalidRequest")
    with pytest.raises(s3.exceptions.ClientError, match="BucketNotEmpty.*not empty"):
        s3.delete_bucket(Bucket=k2v.bucket)
    assert k2v.delete_batch([{"partitionKey": "b"}, {"partitionKey": "ba"}]).status == 200
    s3.delete_bucket(Bucket=k2v.bucket)


# ---- Polls ----


def test_a_poll_of_an_item_brings_what_is_newer_than_its_token(cluster, k2v):
    other = K2V(cluster, k2v.bucket, gateway=1)
    k2v.put("p", "s", b"one")
    first = k2v.get("p", "s").token
    unchanged = k2v.poll("p", "s", first, 0)
    assert (unchanged.status, unchanged.body) == (304, b"")
    waiting = later(k2v.poll, "p", "s", first, 30, RAW)
    wait_for(lambda: waiting_polls(cluster) == 1)
    assert not waiting.done()
    other.put("p", "s", b"two", first)
    woken = waiting()
    assert (woken.status, woken.body) == (200, b"two") and woken.token == k2v.get("p", "s").token
    assert other.poll("p", "s", first, 30).json == [b64("two")], "at once: it is newer than the token"
    waiting = later(other.poll, "p", "s", woken.token, 30)
    k2v.delete("p", "s", woken.token)
    assert waiting().json == [None]
    began = time.time()
    assert k2v.poll("p", "s", k2v.get("p", "s").token, 1).status == 304
    assert time.time() - began >= 1
    for timeout in ["x", "-1", "1.5"]:
        assert k2v.poll("p", "s", first, timeout).status == 400, timeout
    assert k2v.poll("p", "s", first, 30, "text/html").status == 406


def test_a_poll_of_a_range_brings_all_then_what_changes(cluster, k2v):
    other = K2V(cluster, k2v.bucket, gateway=1)
    empty = k2v.poll_range("p", {})
    assert empty.status == 200 and empty.json["items"] == []
    marker = empty.json["seenMarker"]
    assert k2v.poll_range("p", {"seenMarker": marker, "timeout": 0}, "SEARCH").status == 304
    waiting = later(k2v.poll_range, "p", {"seenMarker": marker, "timeout": 30}, "SEARCH")
    wait_for(lambda: waiting_polls(cluster) == 1)
    assert not waiting.done()
    k2v.put("elsewhere", "x", b"no news")
    other.put("p", "b", b"news")
    woken = waiting().json
    assert [(i["sk"], i["v"]) for i in woken["items"]] == [("b", [b64("news")])]
    assert woken["items"][0]["ct"] == k2v.get("p", "b").token
    assert k2v.poll_range("p", {"seenMarker": woken["seenMarker"], "timeout": 0}).status == 304
    # The first marker still returns the change, also for a subrange.
    assert [i["sk"] for i in k2v.poll_range("p", {"seenMarker": marker, "prefix": "b"}).json["items"]] == ["b"]
    # The marker serves at another gateway, and for a part of the range.
    other.put("p", "c", b"more")
    again = other.poll_range("p", {"seenMarker": woken["seenMarker"], "prefix": "c", "timeout": 30}).json
    assert [i["sk"] for i in again["items"]] == ["c"]
    assert k2v.poll_range("p", {"seenMarker": again["seenMarker"], "prefix": "c", "timeout": 1}).status == 304
    assert k2v.poll_range("p", {"seenMarker": again["seenMarker"]}).code == "InvalidMarker", "beyond its range"
    subrange = k2v.poll_range("p", {"prefix": "b"}, "SEARCH").json["seenMarker"]
    for pk, bad in [("p", subrange), ("q", marker), ("p", "nonsense")]:
        assert_bad_request(k2v.poll_range(pk, {"seenMarker": bad}), "InvalidMarker")
    for bad in [{"timeout": "x"}, {"limit": 3}, {"start": "b", "end": "a"}]:
        assert k2v.poll_range("p", bad).status == 400, bad
    # Without a marker: all of it, what is deleted too.
    k2v.delete("p", "b", k2v.get("p", "b").token)
    everything = k2v.poll_range("p", {}).json["items"]
    assert [(i["sk"], i["v"]) for i in everything] == [("b", [None]), ("c", [b64("more")])]
    assert k2v.poll_range("p", {"start": "c", "end": "d"}).json["items"][0]["sk"] == "c"
    # The specification's example has no partition key in its path.
    assert k2v.send("POST", f"/{k2v.bucket}", {"poll_range": None}, {}).code == "InvalidRequest"


def test_many_pollers_wake_up_for_one_write(cluster, k2v):
    k2v.put("p", "s", b"one")
    seen = k2v.get("p", "s").token
    pollers = [later(K2V(cluster, k2v.bucket, gateway=i % 2).poll, "p", "s", seen, 60, RAW) for i in range(200)]
    wait_for(lambda: waiting_polls(cluster) == 200)
    assert not any(poller.done() for poller in pollers)
    assert k2v.put("p", "s", b"two", seen).status == 204
    assert {poller().body for poller in pollers} == {b"two"}


def test_requests_are_counted_by_call(cluster, k2v):
    k2v.put("p", "s", b"one")
    k2v.get("p", "nothing")
    url = f"http://{cluster.processes('gateway')[0]['admin_addr']}/metrics"
    metrics = urllib.request.urlopen(url).read().decode()
    for line in ['api_k2v_request_counter{api_endpoint="InsertItem"}', 'api_k2v_error_counter{api_endpoint="ReadItem",status_code="404"}']:
        assert line in metrics, line


# ---- Failures ----


def test_polls_miss_nothing_while_nodes_and_gateways_are_killed(own_cluster):
    cluster = own_cluster.start()
    bucket = cluster.s3["bucket"]
    writer, reader = K2V(cluster, bucket, gateway=1), K2V(cluster, bucket, gateway=0)
    seen, marker, stop = set(), [reader.poll_range("log", {}).json["seenMarker"]], threading.Event()

    def follow():
        while not stop.is_set():
            try:
                answer = reader.poll_range("log", {"seenMarker": marker[0], "timeout": 2})
            except OSError:
                time.sleep(0.1)
                continue
            if answer.status == 200:
                seen.update(item["sk"] for item in answer.json["items"])
                marker[0] = answer.json["seenMarker"]
            elif answer.status != 304:
                time.sleep(0.1)

    thread = threading.Thread(target=follow)
    thread.start()
    acknowledged = set()
    storage, gateways = cluster.processes("storage"), cluster.processes("gateway")
    for i in range(60):
        if i == 10:
            cluster.kill(storage[0])
        if i == 25:
            cluster.restart(storage[0])
        if i == 35:
            cluster.kill(gateways[0])
        if i == 45:
            cluster.restart(gateways[0])
        if writer.put("log", f"{i:03}", b"x").status == 204:
            acknowledged.add(f"{i:03}")
        time.sleep(0.1)
    assert len(acknowledged) == 60, "one node and one gateway of two stop nobody"
    end = time.time() + 60
    while not acknowledged <= seen and time.time() < end:
        time.sleep(0.2)
    stop.set()
    thread.join()
    assert acknowledged <= seen, acknowledged - seen


# ---- The example ----


def test_the_example_mailbox_works_at_a_terminal(cluster, tmp_path):
    script = ROOT / "deploy" / "examples" / "mailbox" / "mailbox.py"
    env = {**cluster.env(), "K2V_ENDPOINT": cluster.info["k2v"]["endpoints"][0], "K2V_BUCKET": cluster.s3["bucket"]}
    env |= {"AWS_REGION": cluster.s3["region"], "MAILBOX_KEY": secrets.token_hex(32)}

    def run(device, *args, text=""):
        home = tmp_path / device
        home.mkdir(exist_ok=True)
        words = [sys.executable, str(script), "--device", device, "--home", str(home), *args]
        result = subprocess.run(words, env=env, capture_output=True, text=True, input=text, timeout=60)
        assert result.returncode == 0, result.stderr
        return result.stdout

    raw = "From: a@example.org\nSubject: hello\n\nbody\n"
    mail = run("phone", "deliver", text=raw).strip()
    run("laptop", "flag", mail, "seen")
    assert run("phone", "list") == f"{mail} [seen] a@example.org - hello\n"
    assert run("laptop", "read", mail) == raw
    run("phone", "flag", mail, "seen", "--off")
    assert run("laptop", "list") == f"{mail} [] a@example.org - hello\n"
    run("laptop", "remove", mail)
    assert run("phone", "list") == ""


# ---- The command line ----


def test_the_command_line_reads_writes_lists_and_polls(cluster, bucket, tmp_path):
    def run(*args, check=True, text=None):
        words = [str(BIN / "hayloft"), "--cluster", str(cluster.file), "k2v", "--bucket", bucket, *args]
        result = subprocess.run(words, capture_output=True, text=True, input=text, timeout=60)
        assert not check or result.returncode == 0, result.stderr
        return result if not check else result.stdout

    run("insert", "inbox", "0001", "hello")
    assert run("read", "inbox", "0001") == "hello"
    run("insert", "inbox", "0001", "there")
    conflict = run("read", "inbox", "0001", check=False)
    assert conflict.stdout == "1: hello\n2: there\n" and "--token" in conflict.stderr
    run("insert", "inbox", "0001", "--replace", text="settled")
    assert run("read", "inbox", "0001") == "settled"
    (tmp_path / "v").write_bytes(b"\x00\xff")
    run("insert", "inbox", "0002", "--file", str(tmp_path / "v"))
    listed = run("list", "inbox")
    assert "settled" in listed and "(2 bytes)" in listed
    assert "inbox" in run("list") and "More results: --start '0002'" in run("list", "inbox", "--limit", "1")
    import json

    item = json.loads(run("read", "inbox", "0001", "--json"))
    assert item["values"] == [b64("settled")]
    assert json.loads(run("list", "--json"))["partitionKeys"][0]["pk"] == "inbox"
    polled = later(run, "poll", "inbox", "0001", "--timeout", "30")
    # It waits for what comes after its own first look.
    while not polled.done():
        run("insert", "inbox", "0001", "changed", "--token", json.loads(run("read", "inbox", "0001", "--json"))["token"])
    assert polled() == "changed"
    polled = later(run, "poll", "inbox", "--prefix", "00", "--timeout", "30")
    while not polled.done():
        run("insert", "inbox", "0001", "again")
        run("delete", "inbox", "0001")
    assert "0001" in polled() and run("read", "inbox", "0001", check=False).returncode != 0
    run("batch", "insert", text=json.dumps([{"pk": "x", "sk": "y", "ct": None, "v": b64("z")}]))
    assert json.loads(run("batch", "read", text='[{"partitionKey": "x"}]'))[0]["items"][0]["v"] == [b64("z")]
    assert json.loads(run("batch", "delete", text='[{"partitionKey": "x"}]'))[0]["deletedItems"] == 1
    assert run("delete", "nothing", "here", check=False).returncode != 0
    for command in ([], ["read"], ["insert"], ["delete"], ["list"], ["poll"], ["batch", "read"]):
        assert "Usage" in run(*command, "--help")
