"""The console's object browser: lists, thumbnails, previews, versions, share links and uploads."""

import io
import os
import pathlib
import re
import time
import urllib.parse
import urllib.request
import zipfile
from typing import Any

import pytest
from conftest import Cluster, has_ended, wait_for
from console_browser import check_page, opened, url
from playwright.sync_api import BrowserContext, Page, Route, expect
from test_browser import PICTURE
from test_console_buckets import press, submit, tab

# Bytes of the file that is uploaded in parts. The full case is HAYLOFT_UPLOAD=5e9, and needs 50 GB of free space.
UPLOAD = int(float(os.environ.get("HAYLOFT_UPLOAD", 120e6)))
ODD_KEYS = [
    "../dev/victim",
    "..",
    "a/./b +&%2e",
    "/x//y #1?z=%",
    "ü 🦀/<img src=x onerror=alert(1)>'\".txt",
    " two  spaces ",
]


def versioned(home: Cluster, bucket: str) -> Any:
    s3 = home.client()
    s3.create_bucket(Bucket=bucket)
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    return s3


def open_entry(page: Page, name: str) -> None:
    page.get_by_role("link", name=name, exact=True).click()


def downloaded(page: Page, role: Any, name: str) -> bytes:
    with page.expect_download() as download:
        page.get_by_role(role, name=name, exact=True).click()
    return download.value.path().read_bytes()


def listing(keys: list[str], size: int, token: str = "") -> dict[str, str]:
    """An answer to ListObjectsV2, for `Route.fulfill`."""
    about = f"<Size>{size}</Size><LastModified>2030-01-01T00:00:00Z</LastModified><ETag>e</ETag>"
    contents = "".join(f"<Contents><Key>{key}</Key>{about}</Contents>" for key in keys)
    body = f"<ListBucketResult>{contents}<NextContinuationToken>{token}</NextContinuationToken></ListBucketResult>"
    return {"body": body, "content_type": "application/xml"}


def test_upload_delete_undelete_and_share(home: Cluster, operator: BrowserContext, tmp_path: pathlib.Path) -> None:
    home.ctl("bucket", "create", "photos")
    home.ctl("bucket", "versioning", "photos", "on")
    page = opened(home, operator, "objects/photos")
    expect(page.get_by_text("This bucket is empty")).to_be_visible()
    file = tmp_path / "grüße & <b>.txt"
    file.write_text("first")
    page.locator("#choose-files").set_input_files(file)
    link = page.get_by_role("link", name=file.name, exact=True)
    expect(link).to_be_visible()
    page.get_by_label(f"Select {file.name}").check()
    check_page(page)
    press(page, "Clear finished uploads")
    press(page, "Delete")
    expect(page.get_by_text("so you can restore them")).to_be_visible()
    submit(page, "Delete")
    expect(link).to_be_hidden()
    press(page, "Deleted")
    press(page, f"Restore {file.name}")
    expect(page.get_by_text("No deleted objects")).to_be_visible()
    press(page, "Close")
    link.click()
    expect(page.get_by_label("Content")).to_have_text("first")
    # A link needs a key that can read the bucket.
    press(page, "Share")
    press(page, "Create link")
    expect(page.get_by_role("dialog", name="Share link").get_by_role("alert")).to_contain_text("key")
    home.ctl("bucket", "allow", "photos", "--read", "--key", home.s3["access_key"])
    press(page, "Create link")
    assert urllib.request.urlopen(page.get_by_label("the link", exact=True).inner_text()).read() == b"first"
    expect(page.get_by_text("works only on this machine")).to_be_visible()
    page.close()


def test_selections_are_sorted_downloaded_and_deleted(home: Cluster, operator: BrowserContext) -> None:
    s3 = home.client()
    s3.create_bucket(Bucket="files")
    objects = {"a & b.txt": b"aa", "c.pdf": b"ccc", "d.zip": b"d", "sub/deep/e": b"e", "subway": b"ffff"}
    for key, body in objects.items():
        s3.put_object(Bucket="files", Key=key, Body=body)
    page = opened(home, operator, "objects/files")
    names = page.locator("tbody .name")
    expect(names).to_have_text(["sub/", "a & b.txt", "c.pdf", "d.zip", "subway"])
    archive = zipfile.ZipFile(io.BytesIO(downloaded(page, "link", "Download folder as ZIP")))
    assert archive.testzip() is None and {name: archive.read(name) for name in archive.namelist()} == objects
    press(page, "Size")
    expect(names).to_have_text(["sub/", "subway", "c.pdf", "a & b.txt", "d.zip"])
    page.get_by_label("Sort").select_option("A to Z")
    page.get_by_label("Select c.pdf").check()
    assert downloaded(page, "button", "Download") == b"ccc"
    page.get_by_label("Select sub/").click(modifiers=["Shift"])
    expect(page.get_by_text("3 selected")).to_be_visible()
    archive = zipfile.ZipFile(io.BytesIO(downloaded(page, "button", "Download")))
    assert sorted(archive.namelist()) == ["a & b.txt", "c.pdf", "sub/deep/e"]
    press(page, "Delete")
    expect(page.get_by_role("dialog", name="Delete 2 objects and 1 folder?")).to_contain_text("This is permanent")
    submit(page, "Delete")
    assert [entry["Key"] for entry in s3.list_objects_v2(Bucket="files")["Contents"]] == ["d.zip", "subway"]
    press(page, "New folder")
    page.get_by_label("Name", exact=True).fill("summer")
    submit(page, "Create folder")
    page.get_by_label("Search by prefix").fill("su")
    expect(names).to_have_text(["summer/", "subway"])
    page.reload()
    expect(names).to_have_text(["summer/", "subway"])
    open_entry(page, "summer/")
    expect(page.get_by_text("This folder is empty")).to_be_visible()
    page.close()


def test_a_preview_has_neighbours_versions_and_an_address(home: Cluster, operator: BrowserContext) -> None:
    s3 = versioned(home, "notes")
    for key, body in [("a", "one"), ("b", "draft"), ("b", "two"), ("c", "three")]:
        s3.put_object(Bucket="notes", Key=f"in/{key}", Body=body, ContentType="text/plain", Metadata={"by": "<i>anna"})
    page = opened(home, operator, "objects/notes/in/")
    content, preview = page.get_by_label("Content"), page.get_by_role("dialog")
    open_entry(page, "a")
    expect(content).to_have_text("one")
    expect(preview).to_contain_text("<i>anna")
    expect(page.get_by_role("button", name="Previous object")).to_be_disabled()
    page.keyboard.press("ArrowRight")
    expect(content).to_have_text("two")
    press(page, "Next object")
    expect(content).to_have_text("three")
    page.keyboard.press("ArrowLeft")
    expect(preview).to_contain_text("2 of 3")
    page.go_back()
    expect(preview).to_have_count(0)
    page.go_forward()
    expect(content).to_have_text("two")
    page.keyboard.press("Escape")
    expect(page).to_have_url(re.compile("/in/$"))
    open_entry(page, "b")
    page.locator(".versions button.link").last.click()
    expect(content).to_have_text("draft")
    page.reload()
    expect(content).to_have_text("draft")
    expect(page.locator(".versions li")).to_have_count(2)
    check_page(page)
    press(page, "Share")
    press(page, "Create link")
    assert urllib.request.urlopen(page.get_by_label("the link", exact=True).inner_text()).read() == b"draft"
    press(page.get_by_role("dialog", name="Share link"), "Close")
    page.get_by_role("button", name="Delete the version").last.click()
    press(page, "Delete version")
    expect(page.locator(".versions li")).to_have_count(1)
    press(page, "Delete")
    press(page.get_by_role("dialog", name="Delete 1 object?"), "Delete")
    expect(content).to_have_text("three")
    press(page, "Close")
    expect(page.locator("tbody .name")).to_have_text(["a", "c"])
    page.goto(f"{url(home)}#/objects/notes/in/?object=in/b")
    expect(preview).to_contain_text("Object not found")
    press(page, "Restore")
    expect(content).to_have_text("two")
    page.close()


def test_a_deleted_folder_of_a_protected_bucket_is_restored(home: Cluster, operator: BrowserContext) -> None:
    home.ctl("bucket", "create", "safe", "--protect", "30d")
    home.ctl("bucket", "allow", "safe", "--read", "--write", "--key", home.s3["access_key"])
    s3 = home.client()
    s3.put_object(Bucket="safe", Key="gone/a", Body=b"a")
    s3.delete_object(Bucket="safe", Key="gone/a")
    page = opened(home, operator, "settings/safe")
    tab(page, "Objects")
    press(page, "Deleted")
    press(page, "Restore gone/a")
    expect(page.get_by_text("Restored gone/a")).to_be_visible()
    assert s3.get_object(Bucket="safe", Key="gone/a")["Body"].read() == b"a"
    page.close()


@pytest.mark.parametrize("key", ODD_KEYS)
def test_an_odd_key_addresses_only_itself(home: Cluster, operator: BrowserContext, key: str) -> None:
    bucket = f"odd-{ODD_KEYS.index(key)}"
    s3 = versioned(home, bucket)
    s3.put_object(Bucket="dev", Key="victim", Body=b"untouched")
    for body in (b"first", b"second"):
        s3.put_object(Bucket=bucket, Key=key, Body=body, ContentType="text/plain")
    page = opened(home, operator, f"objects/{bucket}")
    for name in re.findall("[^/]*/|[^/]+", key):
        open_entry(page, name)
    expect(page.get_by_label("Content")).to_have_text("second")
    page.reload()
    assert page.locator(".facts .name").text_content() == key
    assert downloaded(page, "link", "Download") == b"second"
    press(page, "Restore")
    expect(page.get_by_label("Content")).to_have_text("first")
    assert s3.get_object(Bucket=bucket, Key=key)["Body"].read() == b"first"
    press(page, "Delete")
    press(page.get_by_role("dialog", name="Delete 1 object?"), "Delete")
    expect(page.get_by_role("dialog")).to_have_count(0)
    assert s3.list_objects_v2(Bucket=bucket)["KeyCount"] == 0
    assert s3.get_object(Bucket="dev", Key="victim")["Body"].read() == b"untouched"
    page.close()


def test_the_gallery_shows_images_and_tolerates_broken_ones(home: Cluster, operator: BrowserContext) -> None:
    s3 = home.client()
    s3.create_bucket(Bucket="album")
    for key, body in {"a #1.png": PICTURE, "broken.jpg": b"no image", "notes.txt": b"x"}.items():
        s3.put_object(Bucket="album", Key=key, Body=body)
    page = opened(home, operator, "objects/album")
    expect(page.locator(".frame[title^='No thumbnail']")).to_have_count(1)
    expect(page.locator(".frame img")).to_have_js_property("naturalWidth", 1)
    check_page(page)
    open_entry(page, "a #1.png")
    expect(page.get_by_role("img", name="a #1.png")).to_have_js_property("naturalWidth", 1)
    press(page, "Next object")
    expect(page.get_by_text("cannot display this file")).to_be_visible()
    page.go_back()
    press(page, "List")
    page.reload()
    expect(page.locator("tbody tr")).to_have_count(3)
    page.close()


def test_thumbnails_are_bounded_in_number_and_size(home: Cluster, operator: BrowserContext) -> None:
    held: list[Route] = []
    page = operator.new_page()
    page.route(
        re.compile(r"prefix=small"), lambda route: route.fulfill(**listing([f"small/{i:03}.png" for i in range(500)], 99))
    )
    page.route(re.compile(r"prefix=large"), lambda route: route.fulfill(**listing(["large/a.png"], 13_000_000)))
    page.route(re.compile(r"/s3/dev/.*\.png"), lambda route: held.append(route))
    page.goto(f"{url(home)}#/objects/dev/large/")
    expect(page.get_by_text("Too large for a thumbnail")).to_be_visible()
    page.goto(f"{url(home)}#/objects/dev/small/")
    expect(page.locator(".frame")).to_have_count(100)
    on_screen = "all => all.filter(frame => frame.getBoundingClientRect().top < innerHeight && !frame.querySelector('img'))"
    answered = 0

    def answer_one() -> bool:
        nonlocal answered
        assert len(held) - answered <= 3
        if len(held) > answered:
            held[answered].fulfill(body=PICTURE)
            answered += 1
        return page.locator(".frame").evaluate_all(f"{on_screen}.length") == 0

    wait_for(answer_one)
    assert 0 < len(held) < 50
    page.close()


def test_a_folder_of_a_million_objects_needs_few_requests_and_elements(home: Cluster, operator: BrowserContext) -> None:
    """The listing is simulated. `pytest -s` prints the figures."""
    requests: list[dict[str, str]] = []

    def answer(route: Route) -> None:
        query = dict(urllib.parse.parse_qsl(urllib.parse.urlsplit(route.request.url).query))
        requests.append(query)
        digits = query.get("prefix", "")
        first = int(query.get("continuation-token", digits.ljust(6, "0")))
        first = int(query["start-after"]) + 1 if "start-after" in query else first
        end, last = first + int(query["max-keys"]), int(digits.ljust(6, "9"))
        route.fulfill(
            **listing([f"{i:06}" for i in range(first, min(end, last + 1))], first + 1, str(end) if end <= last else "")
        )

    page = opened(home, operator, "buckets")
    page.route(re.compile("list-type=2"), answer)
    start = time.monotonic()
    page.goto(f"{url(home)}#/objects/dev/")
    expect(page.get_by_text("100 of 1,000 items loaded")).to_be_visible()
    seconds = time.monotonic() - start
    assert len(requests) == 1
    for number in range(1, 11):
        page.locator("[aria-label='Next page']").click()
        expect(page.locator("tbody .name").first).to_have_text(f"{number * 100:06}")
    elements = page.evaluate("document.querySelectorAll('*').length")
    print(f"first page after {seconds:.2f} s; page 11: {elements} elements, {len(requests)} listings")
    assert len(requests) == 2 and elements < 2000
    press(page, "Size")
    expect(page.get_by_text("Sorted within the 2,000 items loaded")).to_be_visible()
    press(page, "Load more")
    expect(page.locator("tbody .name").first).to_have_text("002999")
    page.get_by_label("Search by prefix").fill("999999")
    expect(page.locator("tbody .name")).to_have_text(["999999"])
    assert len(requests) == 4
    # A preview continues from an object that is not loaded.
    page.goto(f"{url(home)}#/objects/dev/?object=500000")
    expect(page.locator(".pager")).to_contain_text("1,000 items loaded")
    page.reload()
    press(page, "Next object")
    expect(page.get_by_role("dialog", name="500001")).to_be_visible()
    page.close()


def test_a_folder_is_uploaded_and_a_refused_file_is_retried(
    home: Cluster, operator: BrowserContext, tmp_path: pathlib.Path
) -> None:
    s3 = home.client()
    s3.create_bucket(Bucket="trips")
    (tmp_path / "trip/day 1").mkdir(parents=True)
    (tmp_path / "trip/day 1/a.txt").write_text("a")
    (tmp_path / "trip/b.txt").write_text("b")
    page = opened(home, operator, "objects/trips/2030/")
    refusal = "<Error><Message>Over quota</Message></Error>"
    page.route(re.compile("b.txt"), lambda route: route.fulfill(status=403, body=refusal))
    page.locator("#choose-folder").set_input_files(tmp_path / "trip")
    expect(page.get_by_text("1 file uploaded, 1 failed")).to_be_visible()
    expect(page.get_by_text("Failed: Over quota")).to_be_visible()
    page.unroute(re.compile("b.txt"))
    press(page, "Retry 2030/trip/b.txt")
    expect(page.get_by_text("2 files uploaded")).to_be_visible()
    keys = [entry["Key"] for entry in s3.list_objects_v2(Bucket="trips")["Contents"]]
    assert keys == ["2030/trip/b.txt", "2030/trip/day 1/a.txt"]
    page.close()


def test_an_upload_replaces_an_object_only_when_asked_to(home: Cluster, operator: BrowserContext) -> None:
    s3 = home.client()
    s3.create_bucket(Bucket="drafts")
    for key in "abc":
        s3.put_object(Bucket="drafts", Key=key, Body=b"old")

    def contents() -> list[bytes]:
        return [s3.get_object(Bucket="drafts", Key=key)["Body"].read() for key in "abcd"]

    page = opened(home, operator, "objects/drafts")
    files = [{"name": key, "mimeType": "text/plain", "buffer": b"new"} for key in "abcd"]
    page.locator("#choose-files").set_input_files(files)
    expect(page.get_by_text("1 file uploaded, 3 skipped")).to_be_visible()
    check_page(page)
    press(page, "Replace b")
    expect(page.get_by_text("2 files uploaded, 2 skipped")).to_be_visible()
    assert contents() == [b"old", b"new", b"old", b"new"]
    press(page, "Replace all")
    expect(page.get_by_text("4 files uploaded")).to_be_visible()
    assert contents() == [b"new"] * 4
    page.close()


def test_a_large_upload_survives_a_killed_gateway_and_a_reload(
    home: Cluster, operator: BrowserContext, tmp_path: pathlib.Path
) -> None:
    file = tmp_path / "large"
    with file.open("wb") as out:
        out.truncate(UPLOAD)
        for place in range(0, UPLOAD, 16 << 20):
            out.seek(place)
            out.write(place.to_bytes(8, "big"))
    last = -(-UPLOAD // (16 << 20))
    # Later parts fail, which holds the upload at a known point.
    allowed = 4
    stored: list[int] = []

    def number(address: str) -> int:
        return int(address.partition("partNumber=")[2].partition("&")[0] or 0)

    def wait_for_allowed_parts() -> None:
        wait_for(lambda: page.wait_for_timeout(20) or len(set(stored)) == allowed, timeout=600)

    page = opened(home, operator, "objects/dev")
    page.route(
        re.compile("partNumber"), lambda route: route.abort() if number(route.request.url) > allowed else route.continue_()
    )
    page.on("response", lambda answer: stored.append(number(answer.url)) if answer.ok and number(answer.url) else None)
    page.on("dialog", lambda dialog: dialog.accept())
    page.locator("#choose-files").set_input_files(file)
    wait_for_allowed_parts()
    gateway = home.processes("gateway")[0]
    home.kill(gateway)
    wait_for(lambda: has_ended(gateway["pid"]))
    allowed = last - 1
    page.wait_for_event("requestfailed", lambda request: 0 < number(request.url) <= allowed, timeout=120_000)
    home.restart(gateway)
    wait_for_allowed_parts()
    page.reload()
    expect(page.get_by_text("1 upload was interrupted")).to_be_visible()
    allowed = last
    stored.clear()
    page.locator("#resume-files").set_input_files(file)
    expect(page.get_by_role("link", name="large", exact=True)).to_be_visible(timeout=600_000)
    assert stored == [last], "parts that had arrived are not sent again"
    body = home.client().get_object(Bucket="dev", Key="large")["Body"]
    with file.open("rb") as original:
        while piece := original.read(1 << 20):
            assert body.read(len(piece)) == piece
    home.client().delete_object(Bucket="dev", Key="large")
    page.close()
