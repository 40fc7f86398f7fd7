"""The console's pages for access keys, admin tokens, events and K2V, in a browser."""

import json

from callers import document, http, rule, status
from conftest import Cluster, wait_for
from console_browser import check_page, opened, signed_in, url
from console_http import admin
from k2v_http import K2V, b64
from old_stores import client
from playwright.sync_api import Browser, BrowserContext, Locator, Page, expect


def press(place: Page | Locator, name: str) -> None:
    place.get_by_role("button", name=name, exact=True).click()


def dialog(page: Page, name: str) -> Locator:
    return page.get_by_role("dialog", name=name)


def test_a_key_is_created_granted_edited_and_deleted(home: Cluster, operator: BrowserContext) -> None:
    for bucket in ("scans", "notes", "handbook"):
        home.client().create_bucket(Bucket=bucket)
    policy = document(rule("Allow", None, "s3:GetObject", "handbook/open/*"))
    home.client().put_bucket_policy(Bucket="handbook", Policy=policy)
    page = opened(home, operator, "keys")
    press(page, "New key")
    page.get_by_label("Name", exact=True).fill("<i>scanner")
    page.get_by_label("Grant read and write access to").select_option(label="scans")
    press(page, "Create key")
    key_id = page.get_by_label("the access key ID", exact=True).inner_text()
    secret = page.get_by_label("the secret access key", exact=True).inner_text()
    s3 = client({**home.s3, "access_key": key_id, "secret_key": secret})
    assert status(s3.put_object, Bucket="scans", Key="a", Body=b"x") == 200
    press(page, "Close")
    page.get_by_label("Search keys").fill("scans")
    expect(page.get_by_role("row", name="<i>scanner")).to_contain_text("scans")
    check_page(page)

    page.get_by_role("link", name="<i>scanner").click()
    expect(page.get_by_role("row", name="scans")).to_contain_text("read, list, write, delete from key rights")
    expect(page.get_by_role("row", name="handbook")).to_contain_text("read open/* from bucket policy")
    check_page(page)
    press(page, "Change rights on scans")
    page.get_by_label("Write", exact=True).uncheck()
    press(page, "Save")
    expect(page.get_by_role("row", name="scans")).to_contain_text("read, list from key rights")
    assert status(s3.put_object, Bucket="scans", Key="a", Body=b"x") == 403
    press(page, "Grant access")
    page.get_by_label("Bucket", exact=True).select_option(label="notes")
    press(dialog(page, "Grant access"), "Grant access")
    expect(page.get_by_role("row", name="notes")).to_contain_text("read, list, write, delete")

    admin(home, f"UpdateKey?id={key_id}", {"expiration": "2099-01-01T12:34:56Z"})
    page.reload()
    press(page, "Edit")
    page.get_by_label("Name", exact=True).fill("copier")
    press(page, "Save")
    expect(page.get_by_role("heading", name="copier")).to_be_visible()
    assert admin(home, f"GetKeyInfo?id={key_id}")["expiration"].startswith("2099-01-01T12:34:56"), "the time is kept"
    press(page, "Delete")
    press(page, "Delete key")
    expect(page.get_by_role("heading", name="Access keys")).to_be_visible()
    assert admin(home, f"GetKeyInfo?id={key_id}")["code"] == "NoSuchAccessKey"
    page.close()


def test_admin_tokens_are_created_and_deleted(home: Cluster, operator: BrowserContext) -> None:
    def statuses(secret: str) -> list[int]:
        headers = {"authorization": f"Bearer {secret}"}
        return [http("GET", f"{url(home)}v2/{name}", None, headers)[0] for name in ("GetClusterHealth", "ListKeys")]

    page = opened(home, operator, "tokens")
    secrets = []
    for name, preset in [("grafana", "Monitoring"), ("monitor", "Custom")]:
        press(page, "New token")
        page.get_by_label("Name", exact=True).fill(name)
        page.get_by_role("radio", name=preset).check()
        if preset == "Custom":
            page.get_by_label("Scope").fill("GetClusterHealth, Metrics")
        press(page, "Create token")
        secrets.append(page.get_by_label("the secret", exact=True).inner_text())
        assert statuses(secrets[-1]) == [200, 403]
        press(page, "Close")
    expect(page.get_by_role("row", name="grafana")).to_contain_text("Monitoring")
    check_page(page)
    press(page, "Edit grafana")
    page.get_by_label("Scope").fill("ListKeys")
    press(page, "Save")
    expect(page.get_by_role("row", name="grafana")).to_contain_text("ListKeys")
    press(page, "Delete monitor")
    press(page, "Delete token")
    expect(page.get_by_role("button", name="Delete monitor")).to_have_count(0)
    assert [statuses(secret) for secret in secrets] == [[403, 200], [403, 403]]
    page.close()


def test_events_are_sentences_and_can_be_filtered(home: Cluster, operator: BrowserContext) -> None:
    token = admin(home, "CreateAdminToken", {"name": "anna", "scope": ["*"]})["secretToken"]
    http("POST", f"{url(home)}v2/CreateKey", b'{"name": "<b>laptop"}', {"authorization": f"Bearer {token}"})
    page = opened(home, operator, "events")
    events = page.get_by_role("main").get_by_role("listitem")
    expect(events.filter(has_text="admin_token created the admin token anna")).to_have_count(1)
    check_page(page)
    page.get_by_label("Changed by").select_option("anna")
    expect(events.locator("p")).to_have_text(["anna created the access key <b>laptop."])
    press(page, "Problems")
    expect(page.get_by_text("No matching events")).to_be_visible()
    press(page, "Changes")
    page.get_by_label("Changed by").select_option("")
    page.get_by_label("Search events").fill("LAPTOP key")
    expect(events).to_have_count(1)
    page.close()


def test_k2v_items_are_listed_in_pages_and_shown_as_json_and_hex(home: Cluster, operator: BrowserContext) -> None:
    home.client().create_bucket(Bucket="mail")
    k2v = K2V(home, "mail")
    values = {f"uid/{n:03}": b"x" for n in range(60)} | {"a.json": b'{"n":12345678901234567890}', "b.bin": b"\0\xff<b>"}
    k2v.insert_batch([{"pk": "..", "sk": key, "ct": None, "v": b64(value)} for key, value in values.items()])
    wait_for(lambda: [partition["entries"] for partition in k2v.index().json["partitionKeys"]] == [62])
    page = opened(home, operator, "k2v")
    expect(page.get_by_role("link", name="mail")).to_contain_text("62 items in 1 partition")
    check_page(page)
    page.get_by_role("link", name="mail").click()
    page.get_by_role("link", name="..", exact=True).click()
    expect(page.locator("tbody tr")).to_have_count(50)
    press(page, "Load more")
    expect(page.locator("tbody tr")).to_have_count(62)
    press(page, "a.json")
    assert page.get_by_label("Value", exact=True).inner_text() == '{\n  "n": 12345678901234567890\n}'
    press(page, "Close")
    page.get_by_label("Search by prefix").fill("b.")
    expect(page.locator("tbody tr")).to_have_count(1)
    check_page(page)
    press(page, "b.bin")
    expect(page.get_by_label("Value", exact=True)).to_contain_text("00 ff 3c 62 3e")
    press(page, "Edit")
    editor = dialog(page, "Edit b.bin")
    editor.get_by_label("Value").fill("0d 0")
    press(editor, "Save")
    expect(editor.get_by_role("alert")).to_contain_text("two digits per byte")
    editor.get_by_label("Value").fill("0d 0a")
    press(editor, "Save")
    expect(page.get_by_text("Item saved.")).to_be_visible()
    assert k2v.values("..", "b.bin") == [b"\r\n"]
    page.close()


def test_k2v_writes_supersede_only_what_was_read(home: Cluster, browser: Browser) -> None:
    home.client().create_bucket(Bucket="prefs")
    k2v = K2V(home, "prefs")
    context = signed_in(home, browser, (home.s3["access_key"], home.s3["secret_key"]))
    page = opened(home, context, "k2v/prefs")

    def create(value: str) -> None:
        press(page, "New item")
        for label, text in [("Partition key", "a/b"), ("Sort key", "theme"), ("Value", value)]:
            dialog(page, "New item").get_by_label(label, exact=True).fill(text)
        press(page, "Create item")

    create("dark\né")
    press(page, "theme")
    assert k2v.values("a/b", "theme") == ["dark\né".encode()]
    press(page, "Edit")
    k2v.put("a/b", "theme", json.dumps({"from": "phone"}).encode())
    dialog(page, "Edit theme").get_by_label("Value").fill("light")
    press(page, "Save")
    expect(page.get_by_text("Another client wrote this item")).to_be_visible()
    assert k2v.values("a/b", "theme") == [b"light", b'{"from": "phone"}']
    expect(page.get_by_role("row", name="theme")).to_contain_text("2 concurrent values")
    press(page, "theme")
    expect(page.get_by_role("button", name="Keep only this")).to_have_count(2)
    check_page(page)
    press(page.locator(".k2v-value", has_text="light"), "Keep only this")
    press(page.get_by_role("dialog", name="Discard 1 other value?"), "Discard")
    expect(page.get_by_role("dialog")).to_have_count(0)
    assert k2v.values("a/b", "theme") == [b"light"]

    create("again")
    expect(dialog(page, "New item").get_by_role("alert")).to_contain_text("already exists")
    press(page, "Cancel")
    press(page, "Delete theme")
    press(page, "Delete item")
    expect(page.get_by_text("No items in this partition")).to_be_visible()
    create("again")
    expect(page.get_by_role("row", name="theme")).to_contain_text("again")
    assert k2v.values("a/b", "theme") == [b"again"], "the deletion is superseded"
    context.close()
