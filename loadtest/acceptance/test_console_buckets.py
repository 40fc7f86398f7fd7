"""The console's bucket pages in a browser: the list, "New bucket", and the forms and editors of each tab."""

import json
import re
import urllib.error
import urllib.parse
import urllib.request
from typing import Any

import boto3
import pytest
from botocore.exceptions import ClientError
from conftest import Cluster, wait_for
from console_browser import check_page, opened, signed_in, url
from hostile_store import HostileStore, error
from playwright.sync_api import Browser, BrowserContext, Locator, Page, Route, expect


def press(scope: Page | Locator, name: str) -> None:
    scope.get_by_role("button", name=name, exact=True).click()


def submit(page: Page, name: str) -> None:
    """Submits the only dialog, and waits until that has succeeded."""
    press(page.get_by_role("dialog"), name)
    expect(page.get_by_role("dialog")).to_have_count(0)


def tab(page: Page, name: str) -> None:
    link = page.get_by_role("navigation", name="Bucket", exact=True).get_by_role("link", name=name)
    link.click()
    expect(link).to_have_attribute("aria-current", "page")


def settings(home: Cluster, bucket: str) -> dict[str, Any]:
    """A bucket's settings, with the policy parsed and independent of the bucket's name."""
    found = home.ctl("bucket", "info", bucket).get("settings", {})
    if "policy" in found:
        found["policy"] = json.loads(found["policy"]["Policy"].replace(f":::{bucket}", ":::BUCKET"))
    return found


def begin_bucket(page: Page, name: str, purpose: str) -> None:
    page.get_by_role("button", name="New bucket").first.click()
    page.get_by_label("Name", exact=True).fill(name)
    page.get_by_role("radio", name=re.compile(f"^{purpose}")).check()


def client_with_shown_key(home: Cluster, page: Page) -> Any:
    key, secret = (
        page.get_by_label(f"the {name}", exact=True).inner_text() for name in ("access key ID", "secret access key")
    )
    endpoint = {"endpoint_url": home.s3["endpoints"][0], "region_name": home.s3["region"]}
    return boto3.client("s3", aws_access_key_id=key, aws_secret_access_key=secret, **endpoint)


def test_a_backup_bucket_resumes_and_equals_that_of_the_command(home: Cluster, operator: BrowserContext) -> None:
    failing = {"lifecycle", "AllowBucketKey"}

    def fail_once(route: Route) -> None:
        if found := {word for word in failing if word in route.request.url + (route.request.post_data or "")}:
            failing.difference_update(found)
            route.fulfill(status=503, json={"code": "ServiceUnavailable", "message": "no quorum"})
        else:
            route.fallback()

    page = opened(home, operator, "buckets")
    page.route("**/api/*", fail_once)
    begin_bucket(page, "laptop", "Backup")
    page.get_by_label("Days to keep").fill("14")
    check_page(page)
    press(page, "Create bucket")
    expect(page.get_by_text("Keep noncurrent versions for 14 days: failed")).to_be_visible()
    expect(page.get_by_role("dialog").get_by_text("no quorum")).to_be_visible()
    press(page, "Resume")
    expect(page.get_by_text("read and write access: failed")).to_be_visible()
    page.reload()
    press(page, "Resume setup")
    expect(page.get_by_text("Bucket laptop is ready")).to_be_visible()
    check_page(page)
    s3 = client_with_shown_key(home, page)
    version = s3.put_object(Bucket="laptop", Key="a", Body=b"a")["VersionId"]
    with pytest.raises(ClientError, match="AccessDenied"):
        s3.delete_object(Bucket="laptop", Key="a", VersionId=version)
    expect(page.get_by_label("settings for restic", exact=True)).to_contain_text("/laptop'")
    press(page, "rclone")
    expect(page.get_by_label("settings for rclone", exact=True)).to_contain_text("secret_access_key = ")
    assert [key["name"] for key in home.ctl("key", "list")].count("laptop") == 1
    home.ctl("bucket", "create", "by-command", "--protect", "14d")
    assert settings(home, "laptop") == settings(home, "by-command")
    press(page, "Close")
    expect(page.get_by_role("button", name="Resume setup")).to_have_count(0)
    expect(page.get_by_role("row", name="laptop")).to_contain_text("protected")
    page.close()


def test_a_private_bucket_and_a_website(home: Cluster, operator: BrowserContext) -> None:
    page = opened(home, operator, "buckets")
    begin_bucket(page, "dev", "Private")
    press(page, "Create bucket")
    expect(page.get_by_role("dialog").get_by_role("alert")).to_contain_text("dev")
    page.get_by_label("Name", exact=True).fill("diary")
    press(page, "Create bucket")
    client_with_shown_key(home, page).put_object(Bucket="diary", Key="a", Body=b"a")
    with pytest.raises(urllib.error.HTTPError, match="403"):
        urllib.request.urlopen(f"{home.s3['endpoints'][0]}/diary/a")
    press(page, "Close")
    begin_bucket(page, "blog", "Website")
    press(page, "Create bucket")
    client_with_shown_key(home, page).put_object(Bucket="blog", Key="index.html", Body=b"hay")
    assert urllib.request.urlopen(f"{home.s3['endpoints'][0]}/blog/index.html").read() == b"hay"
    press(page, "Close")
    page.get_by_label("Filter by property").select_option("website")
    expect(page.locator("tbody tr")).to_have_text([re.compile("blog.*public.*website")])
    check_page(page)
    # The form has no routing rules, and keeps them.
    rules = [{"Condition": {"KeyPrefixEquals": "old/"}, "Redirect": {"ReplaceKeyPrefixWith": "new/"}}]
    home.ctl(
        "bucket", "set", "blog", "website", json.dumps({"IndexDocument": {"Suffix": "index.html"}, "RoutingRules": rules})
    )
    page.get_by_label("Settings of blog").click()
    tab(page, "Website")
    check_page(page)
    press(page, "Edit")
    page.get_by_label("Error document").fill("404.html")
    submit(page, "Save")
    website = settings(home, "blog")["website"]
    assert (website["ErrorDocument"], website["RoutingRules"]) == ({"Key": "404.html"}, {"RoutingRule": rules})
    press(page, "Disable")
    submit(page, "Disable")
    assert settings(home, "blog") == {}
    page.close()


def test_editing_a_website_does_not_widen_its_public_access(home: Cluster, operator: BrowserContext) -> None:
    home.ctl("bucket", "create", "partly")
    home.ctl("bucket", "set", "partly", "website", json.dumps({"IndexDocument": {"Suffix": "i.html"}}))
    statement = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::partly/pub/*"}
    home.ctl("bucket", "set", "partly", "policy", json.dumps({"Version": "2012-10-17", "Statement": [statement]}))
    before = settings(home, "partly")
    page = opened(home, operator, "settings/partly/website")
    press(page, "Edit")
    submit(page, "Save")
    assert settings(home, "partly") == before
    tab(page, "Access")
    expect(page.get_by_text("This comes from")).to_contain_text("the bucket's policy")
    page.close()


def test_a_thousand_buckets_need_one_page_of_rows_and_sizes(home: Cluster, operator: BrowserContext) -> None:
    about = {"created": "2030-01-01T00:00:00Z", "localAliases": []}
    buckets = [{"id": f"{i:032x}", "globalAliases": [f"b-{i:04}"], **about} for i in range(1000)]
    sized: list[int] = []

    def answer(route: Route) -> None:
        query = dict(urllib.parse.parse_qsl(urllib.parse.urlsplit(route.request.url).query))
        if "sizes" not in query:
            return route.fulfill(json=buckets)
        wanted = [buckets[int(i, 16)] for i in query["ids"].split(",")] if "ids" in query else buckets[: int(query["limit"])]
        sized.append(len(wanted))
        route.fulfill(json=[{**bucket, "size": {"objects": 7, "bytes": 42_000, "quotas": {}}} for bucket in wanted])

    page = operator.new_page()
    page.route("**/api/ListBuckets?*", answer)
    page.goto(f"{url(home)}#/buckets")
    expect(page.get_by_text("100 of 1,000 buckets")).to_be_visible()
    press(page, "Next page")
    expect(page.locator("tbody tr").first).to_contain_text(re.compile("b-0100.*42.0 kB"))
    expect(page.locator("tbody tr")).to_have_count(100)
    page.get_by_label("Search buckets").fill("0999")
    expect(page.locator("tbody tr")).to_have_text([re.compile("b-0999.*42.0 kB")])
    assert sized == [100, 100, 1]
    page.close()


def test_access_is_shown_and_changed(home: Cluster, operator: BrowserContext) -> None:
    home.ctl("key", "create", "<i>scanner")
    home.ctl("bucket", "create", "inbox")
    home.ctl("bucket", "allow", "inbox", "--create", "--key", "<i>scanner")
    home.ctl("bucket", "publish", "inbox", "--prefix", "open/")
    page = opened(home, operator, "buckets")
    expect(page.get_by_role("row", name="inbox")).to_contain_text("public")
    page.get_by_label("Settings of inbox").click()
    tab(page, "Access")
    expect(page.get_by_role("row", name="Anonymous")).to_contain_text("read open/* (policy)")
    expect(page.get_by_role("row", name="<i>scanner")).to_contain_text("write without overwriting (policy)")
    check_page(page)
    tab(page, "Policy")
    editor = page.get_by_label("Bucket policy")
    editor.fill(editor.input_value().replace("open/", "shared/"))
    press(page, "Save policy")
    expect(page.get_by_text("Saved.")).to_be_visible()
    tab(page, "Access")
    expect(page.get_by_role("row", name="Anonymous")).to_contain_text("read shared/* (policy)")
    # The form writes what the command writes, and keeps the create-only key's statements.
    press(page, "Change")
    expect(page.get_by_label("Prefix")).to_have_value("shared/")
    page.get_by_label("Prefix").fill("a*$?/")
    page.get_by_label("Also allow listing").check()
    submit(page, "Publish")
    by_form = settings(home, "inbox")
    home.ctl("bucket", "publish", "inbox", "--prefix", "a*$?/", "--list")
    assert settings(home, "inbox") == by_form
    page.reload()
    press(page, "Unpublish")
    expect(page.get_by_text("Anonymous callers have no access")).to_be_visible()
    press(page, "Edit the public access block")
    page.get_by_label("Refuse new public policies").check()
    submit(page, "Save")
    expect(page.get_by_role("button", name="Publish")).to_be_disabled()
    press(page, "Grant access")
    page.get_by_label("Key", exact=True).select_option(home.s3["access_key"])
    page.get_by_label("Write", exact=True).uncheck()
    submit(page, "Save")
    expect(page.get_by_role("row", name=home.s3["access_key"])).to_contain_text("read, list (key rights)")
    page.get_by_role("link", name="<i>scanner").click()
    expect(page.get_by_role("row", name="inbox")).to_contain_text("write without overwriting")
    page.close()


def test_the_policy_editor_shows_errors_at_their_place(home: Cluster, operator: BrowserContext) -> None:
    home.ctl("bucket", "create", "rules")
    page = opened(home, operator, "settings/rules/policy")
    editor, marked = page.get_by_label("Bucket policy"), page.locator(".editor mark")
    for text, place, message in [
        ('{\n "a": 1,\n}', "Line 2, column 8", "Remove this comma"),
        ('{\n "a": 1\n "b": 2}', "Line 2, column 7", "Expected a comma"),
        ('\ufeff{"a": 1,}', "Line 1, column 8", "Remove this comma"),
        ('{"a": "b}', "Line 1, column 7", "no closing quote"),
        ("{'a': 1}", "Line 1, column 2", "double quotes"),
        ('{"a": 1, "a": 2}', "Line 1, column 10", "appears twice"),
        ('{"a": [1', "Line 1, column 8", "ends too early"),
        ("[" * 5000, "Line 1, column 66", "too deeply"),
    ]:
        editor.fill(text)
        expect(page.locator(".editor-status")).to_contain_text(re.compile(f"{place}: .*{message}"))
    good = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::rules/*"}
    for statements, wrong in [
        ({**good, "Effect": "allow"}, ['"Effect"', ":", '"allow"']),
        ([good, {**good, "Condition": {"IpAddress": {"aws:SourceIp": "<b>"}}}], ['"<b>"']),
        ([good, {**good, "Action": ["s3:GetObject", "s3:GetObjekt"]}], ['"s3:GetObjekt"']),
    ]:
        document = {"Version": "2012-10-17", "Statement": statements}
        editor.fill(json.dumps(document))
        press(page, "Format")
        expect(editor).to_have_value(json.dumps(document, indent=2))
        press(page, "Save policy")
        expect(marked).to_have_text(wrong)
    check_page(page)
    assert settings(home, "rules") == {}
    editor.fill("")
    menu = page.get_by_label("Add a template")
    titles = menu.locator("option").all_inner_texts()[1:]
    for title in titles:
        menu.select_option(title)
    editor.fill(editor.input_value().replace("ACCESS_KEY_ID", home.s3["access_key"]))
    press(page, "Save policy")
    expect(page.get_by_text("Saved.")).to_be_visible()
    assert len(settings(home, "rules")["policy"]["Statement"]) >= len(titles) > 0
    press(page, "Delete policy")
    submit(page, "Delete policy")
    assert settings(home, "rules") == {}
    page.close()


def test_lifecycle_forms_lose_nothing(home: Cluster, operator: BrowserContext) -> None:
    s3 = home.client()
    s3.create_bucket(Bucket="logs")
    conditions = {"Prefix": " a/", "Tags": [{"Key": "k", "Value": "v=1"}], "ObjectSizeGreaterThan": 1_234_567}
    full = {"ID": "full", "Status": "Disabled", "Filter": {"And": conditions}, "Expiration": {"Days": 3}}
    full["NoncurrentVersionExpiration"] = {"NoncurrentDays": 5, "NewerNoncurrentVersions": 2}
    odd = {"ID": "odd", "Status": "Enabled", "Filter": {"Tag": {"Key": "a=b", "Value": " c "}}, "Expiration": {"Days": 9}}
    s3.put_bucket_lifecycle_configuration(Bucket="logs", LifecycleConfiguration={"Rules": [full, odd]})
    page = opened(home, operator, "settings/logs/lifecycle")
    expect(page.get_by_role("row", name="full")).to_contain_text(
        "Delete noncurrent versions after 5 days, except the newest 2"
    )
    check_page(page)
    press(page, "Edit full")
    page.get_by_label("Expire after days").fill("4")
    check_page(page)
    submit(page, "Save rule")
    press(page, "Edit odd")
    expect(page.get_by_role("dialog").get_by_role("textbox")).to_have_value(re.compile('"a=b"'))
    editor = page.get_by_role("dialog").get_by_role("textbox")
    unchanged = editor.input_value()
    for document in [
        '{"Rules": [{"Status": "Enabled", "Filter": {}, "Expiration": {"Days": 1}}]}',
        "<LifecycleConfiguration><Rule><Status>Enabled</Status><Prefix></Prefix>"
        "<Expiration><Days>1</Days></Expiration></Rule></LifecycleConfiguration>",
    ]:
        editor.fill(document)
        press(page, "Save")
        press(page.get_by_role("dialog", name="Expire all objects of logs?"), "Cancel")
    editor.fill(unchanged)
    submit(page, "Save")
    press(page, "Add rule")
    press(page, "Save rule")
    expect(page.get_by_text("at least one action")).to_be_visible()
    page.get_by_label("Expire after days").fill("1")
    press(page, "Save rule")
    press(page.get_by_role("dialog", name="Expire all objects of logs?"), "Cancel")
    expect(page.get_by_text("Not saved")).to_be_visible()
    page.get_by_label("Expire after days").fill("")
    page.get_by_label("Rule name").fill("uploads")
    page.get_by_label("Abort incomplete uploads").fill("7")
    submit(page, "Save rule")
    added = {
        "ID": "uploads",
        "Status": "Enabled",
        "Filter": {"Prefix": ""},
        "AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 7},
    }
    assert s3.get_bucket_lifecycle_configuration(Bucket="logs")["Rules"] == [{**full, "Expiration": {"Days": 4}}, odd, added]
    # A change from elsewhere is not overwritten.
    s3.put_bucket_lifecycle_configuration(Bucket="logs", LifecycleConfiguration={"Rules": [odd]})
    press(page, "Delete uploads")
    press(page, "Delete rule")
    expect(page.get_by_text("changed elsewhere")).to_be_visible()
    assert s3.get_bucket_lifecycle_configuration(Bucket="logs")["Rules"] == [odd]
    page.close()


def test_cors_rules_are_added_edited_and_deleted(home: Cluster, operator: BrowserContext) -> None:
    s3 = home.client()
    s3.create_bucket(Bucket="shared")
    page = opened(home, operator, "settings/shared/cors")
    press(page, "Add rule")
    page.get_by_label("Allowed origins").fill("https://a.example, https://*.b.example")
    check_page(page)
    submit(page, "Save rule")
    press(page, "Edit Rule 1")
    page.get_by_label("PUT", exact=True).check()
    page.get_by_label("Max age").fill("0")
    submit(page, "Save rule")
    rule = {"AllowedOrigins": ["https://a.example", "https://*.b.example"], "AllowedMethods": ["GET", "HEAD", "PUT"]}
    rule |= {"AllowedHeaders": ["*"], "ExposeHeaders": ["ETag"], "MaxAgeSeconds": 0}
    assert s3.get_bucket_cors(Bucket="shared")["CORSRules"] == [rule]
    press(page, "Delete Rule 1")
    submit(page, "Delete rule")
    assert "cors" not in settings(home, "shared")
    page.close()


def test_weakening_a_protected_bucket_is_confirmed(home: Cluster, operator: BrowserContext) -> None:
    home.ctl("bucket", "create", "vault", "--protect", "30d")
    page = opened(home, operator, "settings/vault/versioning")
    expect(page.get_by_text("expire after 30 days")).to_be_visible()
    tab(page, "Policy")
    press(page, "Delete policy")
    expect(page.get_by_role("dialog")).to_contain_text("ends the bucket's protection")
    submit(page, "Cancel")
    editor = page.get_by_role("textbox", name="Bucket policy")
    policy = editor.input_value()
    editor.fill(policy.replace('"s3:DeleteObjectVersion"', '"s3:DeleteObjectTagging"'))
    press(page, "Save policy")
    press(page.get_by_role("dialog", name="Change the denials"), "Cancel")
    expect(page.get_by_text("Not saved")).to_be_visible()
    editor.fill(policy)
    tab(page, "Lifecycle")
    press(page, "Edit protect")
    page.get_by_label("Delete permanently after days").fill("1")
    press(page, "Save rule")
    press(page.get_by_role("dialog", name="Shorten the retention"), "Cancel")
    expect(page.get_by_text("Not saved")).to_be_visible()
    assert home.ctl("bucket", "info", "vault")["access"]["noncurrentDays"] == 30
    press(page, "Save rule")
    press(page, "Shorten retention")
    expect(page.get_by_text("Delete noncurrent versions after 1 day")).to_be_visible()
    tab(page, "Versioning")
    press(page, "Suspend versioning")
    assert home.ctl("bucket", "info", "vault")["access"]["protection"] == "enabled"
    submit(page, "Suspend")
    expect(page.get_by_text("protection suspended")).to_be_visible()
    page.close()


def test_versioning_snapshots_and_object_lock(home: Cluster, operator: BrowserContext) -> None:
    s3 = home.client()
    s3.create_bucket(Bucket="records")
    page = opened(home, operator, "settings/records/versioning")
    press(page, "Enable versioning")
    expect(page.get_by_text("can be restored")).to_be_visible()
    s3.put_object(Bucket="records", Key="a.txt", Body=b"first")
    press(page, "Take snapshot")
    page.get_by_label("Name", exact=True).fill("monday")
    submit(page, "Take snapshot")
    check_page(page)
    s3.put_object(Bucket="records", Key="a.txt", Body=b"second")
    page.get_by_role("link", name="monday").click()
    expect(page.get_by_text("read-only snapshot")).to_be_visible()
    expect(page.get_by_text("Upload files")).to_have_count(0)
    page.get_by_role("link", name="a.txt", exact=True).click()
    expect(page.get_by_label("Content")).to_have_text("first")
    press(page, "Close")
    expect(page).not_to_have_url(re.compile("object="))
    tab(page, "Versioning")
    press(page, "Restore to a time")
    page.get_by_label("Point in time", exact=True).fill("2020-01-01T00:00:30")
    page.get_by_label("Also delete").check()
    press(page, "Continue")
    question = page.get_by_role("dialog", name="Restore 0 objects and delete 1 newer object?")
    expect(question).to_contain_text("before the bucket was created")
    expect(page.get_by_role("dialog")).to_have_count(1)
    submit(page, "Cancel")
    assert s3.get_object(Bucket="records", Key="a.txt")["Body"].read() == b"second"
    press(page, "Restore from monday")
    press(page, "Continue")
    submit(page, "Restore")
    assert s3.get_object(Bucket="records", Key="a.txt")["Body"].read() == b"first"
    press(page, "Drop monday")
    submit(page, "Drop")
    press(page, "Schedule")
    submit(page, "Save")
    expect(page.get_by_text("every 24 hours, and the newest 30")).to_be_visible()
    press(page, "Configure object lock")
    page.get_by_label("Default retention").select_option("GOVERNANCE")
    page.get_by_label("to confirm").fill("records")
    submit(page, "Enable object lock")
    expect(page.get_by_text("locked for 30 days in governance mode")).to_be_visible()
    page.close()


def test_unfinished_uploads_are_listed_and_aborted(home: Cluster, operator: BrowserContext) -> None:
    s3 = home.client()
    s3.create_bucket(Bucket="abandoned")
    upload = s3.create_multipart_upload(Bucket="abandoned", Key="film")["UploadId"]
    s3.upload_part(Bucket="abandoned", Key="film", UploadId=upload, PartNumber=1, Body=bytes(2_000_000))
    with opened(home, operator, "buckets") as page:
        expect(page.get_by_text("2.0 MB of unfinished uploads")).to_be_visible()
    with opened(home, operator, "settings/abandoned") as page:
        press(page, "Abort old uploads")
        page.get_by_label("Older than").fill("0")
        submit(page, "Abort uploads")
    assert "Uploads" not in s3.list_multipart_uploads(Bucket="abandoned")
    s3.delete_bucket(Bucket="abandoned")


def test_quotas_aliases_other_settings_and_deletion(home: Cluster, operator: BrowserContext) -> None:
    home.ctl("bucket", "create", "scratch")
    home.ctl("bucket", "set-quotas", "scratch", "--max-size", "1GiB")
    page = opened(home, operator, "settings/scratch")
    press(page, "Edit quotas")
    page.get_by_label("Maximum number of objects").fill("5")
    submit(page, "Save")
    assert home.ctl("bucket", "info", "scratch")["quotas"] == {"maxSize": 1 << 30, "maxObjects": 5}
    for action, is_on in [("Enable", True), ("Disable", False)]:
        press(page, f"{action} offline reads")
        submit(page, action)
        assert home.ctl("bucket", "info", "scratch")["offlineReads"] is is_on
    press(page, "Edit Tags")
    page.get_by_role("dialog").get_by_role("textbox").fill(
        "<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>"
    )
    submit(page, "Save")
    assert settings(home, "scratch")["tagging"] == {"TagSet": {"Tag": [{"Key": "a", "Value": "b"}]}}
    press(page, "Add alias")
    page.get_by_label("Alias", exact=True).fill("renamed")
    submit(page, "Add")
    check_page(page)
    press(page, "Remove the alias scratch")
    submit(page, "Remove")
    expect(page.locator("h1")).to_have_text("renamed")
    press(page, "Delete bucket")
    page.get_by_label("to confirm").fill("renamed")
    submit(page, "Delete bucket")
    assert home.ctl("bucket", "info", "renamed", check=False).returncode != 0
    page.close()


def test_a_migration_shows_its_failures(home: Cluster, operator: BrowserContext, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HAYLOFT_OTHER_SECRET", "secret")
    with HostileStore() as store:
        store.objects["archived"] = b"x"
        store.intercept = lambda request: error(403, "InvalidObjectState") if request.key else None
        home.ctl("bucket", "create", "migrated")
        home.ctl("bucket", "origin", "set", "migrated", *store.options)
        wait_for(lambda: home.ctl("bucket", "origin", "status", "migrated")["failures"])
        page = opened(home, operator, "settings/migrated")
        expect(page.get_by_text("Being filled")).to_be_visible()
        expect(page.get_by_role("listitem").filter(has_text="restore it there")).to_be_visible()
        check_page(page)
        page.close()
        home.ctl("bucket", "origin", "remove", "migrated", "--force", "--yes")
        store.shutdown()


def test_an_access_key_gets_objects_but_no_settings(home: Cluster, browser: Browser) -> None:
    context = signed_in(home, browser, (home.s3["access_key"], home.s3["secret_key"]))
    page = opened(home, context, "buckets")
    expect(page.get_by_role("button", name="New bucket")).to_have_count(0)
    page.get_by_role("link", name="dev", exact=True).click()
    page.locator("#choose-files").set_input_files({"name": "mine.txt", "mimeType": "text/plain", "buffer": b"mine"})
    page.get_by_role("link", name="mine.txt", exact=True).click()
    expect(page.get_by_label("Content")).to_have_text("mine")
    expect(page.locator(".tabs")).to_have_count(0)
    context.close()
