"""Following changes without a webhook: `hayloft watch`, `mc watch`, reads that wait, and locks on top of those."""

import concurrent.futures
import pathlib
import subprocess
from collections.abc import Iterator
from typing import Any

import pytest
from callers import Caller, http
from conftest import BIN, Cluster, run, wait_for
from feeds import ODD_KEYS, Watcher, mc_command
from metrics import scrape
from test_conditions import Locks
from test_malformed import sign

WAITING = "hayloft_k2v_waiting_polls"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Not the shared one, because these tests count a gateway's waiting requests and restart it."""
    own = Cluster(tmp_path_factory.mktemp("watch")).start()
    yield own
    own.stop()


@pytest.fixture
def writer(cluster: Cluster) -> Any:
    """A client of the second gateway. Everything that watches or waits uses the first."""
    return cluster.client(1)


def watch(cluster: Cluster, directory: pathlib.Path, *arguments: str) -> Watcher:
    return Watcher([str(BIN / "hayloft"), "watch", *arguments], cluster.env(), directory)


def printed(watcher: Watcher, last: str) -> list[tuple[str, str]]:
    """Waits for an event of the key `last`, and returns the name and the key of each event, without duplicates."""
    wait_for(lambda: any(event["key"] == last for event in watcher.json()))
    return list(dict.fromkeys((event["event"], event["key"]) for event in watcher.json()))


def gateway_metrics(cluster: Cluster) -> dict[str, float]:
    return scrape(f"http://{cluster.processes('gateway')[0]['admin_addr']}")


def wait_for_waiters(cluster: Cluster, count: int) -> None:
    wait_for(lambda: gateway_metrics(cluster).get(WAITING, 0) == count)


def test_watch_prints_the_events_that_match(cluster: Cluster, writer: Any, bucket: str, tmp_path: pathlib.Path) -> None:
    writer.put_object(Bucket=bucket, Key="in/earlier.jpg", Body=b"x")
    with watch(cluster, tmp_path, f"{bucket}/in/", "--suffix", ".jpg", "--event", "put", "--json") as watcher:
        watcher.wait_until_watching()
        writer.delete_object(Bucket=bucket, Key="in/earlier.jpg")
        for key in ["out/a.jpg", "in/a.png", "in/a.jpg"]:
            etag = writer.put_object(Bucket=bucket, Key=key, Body=b"meow")["ETag"]
        assert printed(watcher, "in/a.jpg") == [("ObjectCreated:Put", "in/a.jpg")]
        event = watcher.json()[0]
    assert (event["bucket"], event["size"], event["etag"], event["versionId"]) == (bucket, 4, etag.strip('"'), None)


def test_watch_prints_one_line_for_an_odd_key(cluster: Cluster, writer: Any, bucket: str, tmp_path: pathlib.Path) -> None:
    (tmp_path / "text").mkdir()
    with watch(cluster, tmp_path, bucket, "--json") as as_json, watch(cluster, tmp_path / "text", bucket) as as_text:
        as_json.wait_until_watching()
        as_text.wait_until_watching()
        keys = [*ODD_KEYS, "\x1b[2Jlast"]
        for key in keys:
            writer.put_object(Bucket=bucket, Key=key, Body=b"x")
        assert [key for _, key in printed(as_json, keys[-1])] == keys
        wait_for(lambda: "last" in "".join(as_text.lines()))
        lines = list(dict.fromkeys(line.partition("  ")[2] for line in as_text.lines()))
    assert len(lines) == len(keys) and "\x1b" not in lines[-1]
    assert lines[0].split("  ") == ["ObjectCreated:Put", keys[0], "1 byte"]


def test_watch_resumes_where_it_was_killed(cluster: Cluster, writer: Any, bucket: str, tmp_path: pathlib.Path) -> None:
    position = tmp_path / "position"
    arguments = [bucket, "--json", "--resume", str(position)]
    with watch(cluster, tmp_path, *arguments) as watcher:
        watcher.wait_until_watching()
        writer.put_object(Bucket=bucket, Key="seen", Body=b"x")
        printed(watcher, "seen")
        # The position is saved after an event is printed, so only the last event may be repeated.
        writer.put_object(Bucket=bucket, Key="last seen", Body=b"x")
        printed(watcher, "last seen")
    writer.put_object(Bucket=bucket, Key="missed", Body=b"x")
    writer.delete_object(Bucket=bucket, Key="seen")
    with watch(cluster, tmp_path, *arguments) as watcher:
        events = [event for event in printed(watcher, "seen") if event[1] != "last seen"]
    assert events == [("ObjectCreated:Put", "missed"), ("ObjectRemoved:Delete", "seen")]


def test_watch_misses_nothing_while_its_gateway_is_down(
    cluster: Cluster, writer: Any, bucket: str, tmp_path: pathlib.Path
) -> None:
    gateway = cluster.processes("gateway")[0]
    with watch(cluster, tmp_path, bucket, "--json") as watcher:
        watcher.wait_until_watching()
        cluster.kill(gateway)
        try:
            writer.put_object(Bucket=bucket, Key="meanwhile", Body=b"x")
            wait_for(lambda: "retrying" in watcher.errors.read_text())
        finally:
            cluster.restart(gateway)
            wait_for(lambda: cluster.ctl("status", check=False).returncode == 0)
        assert printed(watcher, "meanwhile") == [("ObjectCreated:Put", "meanwhile")]


def test_watch_says_why_it_cannot_start(cluster: Cluster, bucket: str, tmp_path: pathlib.Path) -> None:
    notes = tmp_path / "notes"
    notes.write_text("not a position\n")
    junk = tmp_path / "junk"
    junk.write_text("junk\n")
    guest = Caller.with_rights(cluster, bucket, "write")
    as_guest = {"AWS_ACCESS_KEY_ID": guest.id, "AWS_SECRET_ACCESS_KEY": guest.secret}
    for arguments, variables, says in [
        (["no-such-bucket"], {}, "NoSuchBucket"),
        ([bucket], as_guest, "AccessDenied"),
        ([bucket, "--resume", str(notes)], {}, "does not contain a cursor"),
        ([bucket, "--resume", str(junk)], {}, f"{junk} does not contain a position"),
    ]:
        command = [str(BIN / "hayloft"), "watch", *arguments]
        result = subprocess.run(command, env=cluster.env() | variables, capture_output=True, text=True, timeout=60)
        assert result.returncode == 1 and says in result.stderr, result
    assert notes.read_text() == "not a position\n"


def test_mc_watch(cluster: Cluster, writer: Any, bucket: str, tmp_path: pathlib.Path) -> None:
    def events() -> list[tuple[str, str]]:
        found = [line["events"] for line in watcher.json()]
        return [(event["type"], event["path"].partition(f"/{bucket}/")[2]) for event in found]

    with Watcher(*mc_command(cluster, tmp_path, "watch", f"h/{bucket}", "--suffix", ".jpg"), tmp_path) as watcher:
        # mc does not say when it has connected.
        wait_for(lambda: writer.put_object(Bucket=bucket, Key="probe.jpg", Body=b"x") and events())
        for key in ["a.png", "grüße/a b+c.jpg"]:
            writer.put_object(Bucket=bucket, Key=key, Body=b"x")
            writer.delete_object(Bucket=bucket, Key=key)
        wait_for(lambda: ("s3:ObjectRemoved:Delete", key) in events())
        found = [event for event in dict.fromkeys(events()) if event[1] != "probe.jpg"]
    assert found == [("s3:ObjectCreated:Put", key), ("s3:ObjectRemoved:Delete", key)]


def read(cluster: Cluster, path: str, wait: str, etag: str = "", method: str = "GET") -> tuple[int, bytes]:
    headers = {"x-hayloft-wait": wait} | ({"if-none-match": etag} if etag else {})
    code, _, body = http(
        method, f"{cluster.s3['endpoints'][0]}/{path}", None, sign(cluster, method, f"/{path}", "", headers)
    )
    return code, body


@pytest.mark.parametrize(("method", "body"), [("GET", b"new"), ("HEAD", b"")])
def test_a_read_waits_for_creation_change_and_deletion(
    cluster: Cluster, writer: Any, bucket: str, method: str, body: bytes
) -> None:
    where = {"Bucket": bucket, "Key": "k"}

    def answer_after(etag: str, change: Any) -> tuple[int, bytes]:
        """The wait is longer than the client's timeout, so only the change can end it in time."""
        wait_for_waiters(cluster, 0)
        with concurrent.futures.ThreadPoolExecutor() as pool:
            answer = pool.submit(read, cluster, f"{bucket}/k", "600", etag, method)
            wait_for_waiters(cluster, 1)
            writer.put_object(Bucket=bucket, Key="another key", Body=b"x")
            change()
            return answer.result()

    def rewrite_then_change() -> None:
        writer.put_object(**where, Body=b"old")
        writer.put_object(**where, Body=b"new")

    assert answer_after("", lambda: writer.put_object(**where, Body=b"new")) == (200, body)
    assert answer_after(writer.put_object(**where, Body=b"old")["ETag"], rewrite_then_change) == (200, body)
    assert answer_after(writer.head_object(**where)["ETag"], lambda: writer.delete_object(**where))[0] == 404


def test_a_wait_ends_without_a_change(cluster: Cluster, writer: Any, bucket: str) -> None:
    assert read(cluster, f"{bucket}/k", "1")[0] == 404
    etag = writer.put_object(Bucket=bucket, Key="k", Body=b"x")["ETag"]
    assert read(cluster, f"{bucket}/k", "1", etag)[0] == 304
    assert read(cluster, f"{bucket}/k", "600", '"other"') == (200, b"x")
    for wrong in ["601", "-1", "soon"]:
        assert read(cluster, f"{bucket}/k", wrong, etag)[0] == 400


def test_a_lock_is_handed_to_a_waiter_that_does_not_poll(cluster: Cluster, bucket: str) -> None:
    locks = Locks(cluster, f"{bucket}/lock")
    fence, token = locks.acquire("--lease", "1h")
    wait_for_waiters(cluster, 0)
    with concurrent.futures.ThreadPoolExecutor() as pool:
        waiters = [pool.submit(run, locks.words("run", "--", "sh", "-c", "echo $HAYLOFT_FENCE"), None) for _ in range(3)]
        try:
            wait_for_waiters(cluster, 3)
            assert not any(waiter.done() for waiter in waiters)
        finally:
            assert locks.run("release", "--token", token).returncode == 0
        assert sorted(int(waiter.result()) for waiter in waiters) == [fence + 1, fence + 2, fence + 3]
