"""A zone is cut off from the others: what K2V keeps, and an application that lives with it."""

import importlib.util
import secrets
import threading
import time

import pytest
from conftest import ROOT, Cluster
from k2v_http import K2V
from links import Links

MAILBOX = ROOT / "deploy" / "examples" / "mailbox" / "mailbox.py"


@pytest.fixture
def cut_cluster(tmp_path):
    """A cluster whose zones can be cut off; its gateways stand in zone1 and zone2."""
    cluster = Cluster(tmp_path, fronts=True)
    cluster.links = Links(tmp_path / "data")
    cluster.start()
    yield cluster
    cluster.links.heal()
    cluster.stop()


def until(work, seconds=60):
    """Calls `work` until it answers something true."""
    end = time.time() + seconds
    while not (result := work()):
        assert time.time() < end, "not in time"
        time.sleep(0.2)
    return result


def attempt(work, *args, **kwargs):
    """An answer's status; 0 if none came."""
    try:
        return work(*args, **kwargs).status
    except OSError:
        return 0


def test_values_written_on_both_sides_of_a_cut_are_both_kept(cut_cluster):
    cluster = cut_cluster
    bucket = cluster.s3["bucket"]
    inside, outside = K2V(cluster, bucket, gateway=0), K2V(cluster, bucket, gateway=1)
    assert inside.put("p", "s", b"before").status == 204
    token = inside.get("p", "s").token
    cluster.links.cut_off("zone1", cluster.info["processes"])
    # The side with a quorum goes on; the other refuses, but may have stored the value on its own node.
    assert until(lambda: attempt(outside.put, "p", "s", b"outside", token) == 204)
    failed = attempt(inside.item, "PUT", "p", "s", b"inside", token, timeout=120)
    assert failed in (0, 503), failed
    assert outside.values("p", "s") == [b"outside"]
    cluster.links.heal()
    assert until(lambda: attempt(inside.put, "p", "s", b"inside", token) == 204)
    for client in (inside, outside):
        assert client.values("p", "s") == [b"inside", b"outside"]
    # A third client merges them.
    both = outside.get("p", "s")
    assert outside.put("p", "s", b"merged", both.token).status == 204
    assert inside.values("p", "s") == [b"merged"]


def test_two_devices_change_a_mailbox_during_a_cut_and_converge(cut_cluster, tmp_path):
    spec = importlib.util.spec_from_file_location("mailbox", MAILBOX)
    mailbox = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(mailbox)
    mailbox.CHECKPOINT_AFTER = 8
    cluster, key = cut_cluster, secrets.token_bytes(32)
    s3 = cluster.s3

    def device(name, gateway):
        home = tmp_path / name
        home.mkdir(exist_ok=True)
        clients = mailbox.connect(
            cluster.info["k2v"]["endpoints"][gateway], s3["endpoints"][gateway], s3["bucket"], s3["region"],
            s3["access_key"], s3["secret_key"], timeout=3,
        )  # fmt: skip
        return mailbox.Mailbox(*clients, key, "INBOX", name, home)

    def mail(i):
        return f"From: user{i}@example.org\nSubject: mail {i}\n\nbody of {i}\n".encode()

    phone, laptop = device("phone", 0), device("laptop", 1)
    sent = {}
    for i in range(6):
        sent[(phone, laptop)[i % 2].deliver(mail(i))] = mail(i)
    phone.sync(), laptop.sync(), phone.sync()
    assert set(phone.mails()) == set(laptop.mails()) == set(sent)
    flagged, removed = list(sent)[:2]

    # The phone's zone is cut off; both devices go on.
    cluster.links.cut_off("zone1", cluster.info["processes"])
    stop, offline = threading.Event(), []

    def use(box, first, flag):
        for i in range(first, first + 12):
            sent[box.deliver(mail(i))] = mail(i)
            if i == first + 3:
                box.flag(flagged, flag)
                box.flag(flagged, "seen", on=flag == "laptop")
            if i == first + 5 and box is laptop:
                box.remove(removed)
            try:
                if not stop.is_set():
                    box.sync()
            except mailbox.Offline as error:
                offline.append((box.device, error))
        while not stop.is_set():
            try:
                box.sync()
            except mailbox.Offline as error:
                offline.append((box.device, error))
            time.sleep(0.2)

    threads = [threading.Thread(target=use, args=(phone, 100, "phone")), threading.Thread(target=use, args=(laptop, 200, "laptop"))]
    for thread in threads:
        thread.start()
    until(lambda: len([m for m in laptop.mails().values() if m["Subject"].startswith("mail 2")]) >= 12, 120)
    until(lambda: any(who == "phone" for who, _ in offline), 120)
    # The phone dies with what it could not send; its outbox does not.
    stop.set()
    for thread in threads:
        thread.join()
    waiting = len(phone.outbox)
    assert waiting, "the cut zone has no quorum: something must wait"
    phone = device("phone", 0)
    assert len(phone.outbox) == waiting
    cluster.links.heal()

    def converged():
        for box in (phone, laptop, phone, laptop):
            try:
                box.sync()
            except mailbox.Offline:
                return False
        return set(phone.mails()) == set(laptop.mails()) == set(sent) - {removed} and not phone.outbox

    until(converged, 120)
    assert len(sent) == 30
    # A third device that knows nothing but the key sees the same; every body is whole.
    tablet = device("tablet", 1)
    tablet.sync()
    assert tablet.mails() == laptop.mails() == phone.mails()
    assert set(tablet.mails()) == set(sent) - {removed}
    for each, body in sent.items():
        if each != removed:
            assert tablet.body(each) == body
    flags = tablet.mails()[flagged]["flags"]
    assert flags["phone"][2] and flags["laptop"][2] and "seen" in flags, "both devices' flags are there"
    assert tablet.checkpoints, "the log was put into a checkpoint"
    # The server saw no word of it.
    k2v = K2V(cluster, s3["bucket"])
    stored = str(k2v.search([{"partitionKey": tablet.box.id}]).json).encode()
    client = cluster.client()
    for entry in client.list_objects_v2(Bucket=s3["bucket"])["Contents"]:
        stored += client.get_object(Bucket=s3["bucket"], Key=entry["Key"])["Body"].read()
    assert b"example.org" not in stored and b"mail 1" not in stored
    # With another key nothing opens.
    stranger = mailbox.Box(secrets.token_bytes(32), "INBOX")
    with pytest.raises(Exception):  # noqa: B017
        stranger.open("x", stored[:100])
