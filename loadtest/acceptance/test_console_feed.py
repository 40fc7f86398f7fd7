"""The console's Targets page and a bucket's Change feed tab, in a browser."""

import re

from conftest import Cluster, wait_for
from console_browser import check_page, opened
from feeds import Receiver
from playwright.sync_api import BrowserContext, expect
from test_console_access import dialog, press


def test_a_webhook_is_added_tested_used_and_removed(home: Cluster, operator: BrowserContext) -> None:
    s3 = home.client()
    s3.create_bucket(Bucket="photos")
    with Receiver() as hook:
        page = opened(home, operator, "targets")
        press(page, "New target")
        page.get_by_label("Name", exact=True).fill("thumbs")
        page.get_by_label("URL", exact=True).fill(hook.url)
        page.get_by_label("Bearer token").fill("sesame")
        page.get_by_label("Buckets that may use it").fill("photos")
        check_page(page, "targets-new")
        press(page, "Add target")
        expect(page.get_by_role("row", name="thumbs")).to_contain_text("photos")
        expect(page.get_by_role("main")).not_to_contain_text(re.compile("sesame|/hook"))
        press(page, "Test thumbs")
        expect(page.get_by_text("The webhook accepted a test message.")).to_be_visible()
        assert hook.accepted[0].headers["authorization"] == "Bearer sesame"
        check_page(page)

        tab = opened(home, operator, "settings/photos/feed")
        press(tab, "Add notification")
        tab.get_by_label("Suffix").fill("<i>.jpg")
        press(tab, "Save")
        expect(tab.get_by_role("table", name="Notifications")).to_contain_text("suffix <i>.jpg")
        delivery = tab.get_by_role("table", name="Delivery")
        expect(delivery).to_contain_text("Up to date")
        hook.respond = lambda request: 502 if b"rejected" in request.body else 200
        for key in ["a.png", "a<i>.jpg", "rejected<i>.jpg"]:
            s3.put_object(Bucket="photos", Key=key, Body=b"x")
        expect(delivery).to_contain_text(re.compile("Failing for.*502"))
        expect(delivery.locator("td[data-label=Backlog]")).to_have_text(re.compile("^[1-9]$"))
        check_page(tab)
        press(tab, "Skip")
        tab.get_by_label("Drop the whole backlog").check()
        press(dialog(tab, "Skip events for thumbs?"), "Skip")
        expect(delivery).to_contain_text("Up to date")
        assert hook.keys() == {"a<i>.jpg"}

        press(page, "Remove thumbs")
        press(page, "Remove target")
        expect(page.get_by_role("alert")).to_contain_text("photos")
        press(tab, "Delete the notification to thumbs")
        press(tab, "Delete")
        expect(tab.get_by_text("No notifications")).to_be_visible()
        press(page, "Remove target")
        expect(page.get_by_role("row", name="thumbs")).to_have_count(0)
    page.close()
    tab.close()


def test_replication_is_set_up_and_stopped(home: Cluster, operator: BrowserContext) -> None:
    """The other store is another bucket of the same cluster."""
    s3 = home.client()
    for bucket in ("scans", "scans-copy"):
        s3.create_bucket(Bucket=bucket)
    s3.put_object(Bucket="scans", Key="a", Body=b"x")
    page = opened(home, operator, "targets")
    press(page, "New target")
    page.get_by_label("Name", exact=True).fill("offsite")
    page.get_by_role("radio", name="S3 store").check()
    for label, value in {
        "Endpoint": home.s3["endpoints"][0],
        "Region": home.s3["region"],
        "Access key ID": home.s3["access_key"],
        "Secret access key": home.s3["secret_key"],
        "Buckets that may use it": "*",
    }.items():
        page.get_by_label(label, exact=True).fill(value)
    page.get_by_label("Server-side encryption").select_option("AES256")
    page.get_by_label("Storage class").fill("STANDARD")
    press(page, "Add target")
    expect(page.get_by_role("row", name="offsite")).to_contain_text(re.compile("AES256.*STANDARD"))
    expect(page.get_by_role("row", name="offsite")).to_contain_text("All buckets")
    press(page, "Test offsite")
    page.get_by_label("Bucket in that store").fill("missing")
    press(page, "Test")
    expect(page.get_by_role("alert")).to_contain_text("cannot be used")
    page.close()

    page = opened(home, operator, "settings/scans/feed")
    press(page, "Set up replication")
    page.get_by_label("Bucket in that store").fill("missing")
    press(page, "Save")
    refusal = dialog(page, "The destination failed its test")
    expect(refusal).to_contain_text("NoSuchBucket")
    press(refusal, "Cancel")
    s3.put_bucket_versioning(Bucket="scans", VersioningConfiguration={"Status": "Enabled"})
    page.get_by_label("Bucket in that store").fill("scans-copy")
    page.get_by_label("Replicate deletions").check()
    press(page, "Save")
    limits = dialog(page, "Replicate with these limits?")
    expect(limits).to_contain_text("Earlier versions are not kept")
    press(limits, "Replicate")
    expect(page.get_by_text("All objects, with deletions")).to_be_visible()
    expect(page.get_by_role("table", name="Delivery")).to_contain_text(re.compile("Up to date.*Last compared in full"))
    check_page(page)
    assert s3.list_objects_v2(Bucket="scans-copy")["KeyCount"] == 1
    s3.delete_object(Bucket="scans", Key="a")
    wait_for(lambda: s3.list_objects_v2(Bucket="scans-copy")["KeyCount"] == 0)
    press(page, "Stop replication")
    press(page, "Stop")
    expect(page.get_by_text("Not replicated")).to_be_visible()
    page.close()
