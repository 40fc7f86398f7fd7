"""The console in a browser: every page, light and dark, wide and narrow; uploads that are interrupted; who may do what."""

import io
import os
import pathlib
import urllib.parse
import urllib.request
import zipfile
from collections.abc import Iterator

import pytest
from axe_playwright_python.sync_playwright import Axe
from conftest import Cluster, wait_for
from hostile_store import HostileStore, error
from oidc_provider import Behaviour, Provider
from playwright.sync_api import Browser, BrowserContext, Page, Route, expect
from test_admin import call

# Bytes of the file that is uploaded in parts. The whole case: HAYLOFT_UPLOAD=5e9, on a disk with room for ten times that.
UPLOAD = int(float(os.environ.get("HAYLOFT_UPLOAD", 120e6)))
PAGES = ["", "cluster", "layout", "buckets", "objects/dev", "settings/dev", "keys", "tokens", "work", "events"]
# Where pictures of the pages are put, if anywhere.
PICTURES = os.environ.get("HAYLOFT_PICTURES")


@pytest.fixture(scope="module")
def provider() -> Iterator[Provider]:
    provider = Provider()
    yield provider
    provider.shutdown()


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory, provider: Provider) -> Iterator[Cluster]:
    top = tmp_path_factory.mktemp("console")
    more = top / "console.toml"
    more.write_text(provider.settings("anna@example.org"))
    options = {"storage": 3, "zones": 3, "gateways": 2, "replication": 3, "gateway-toml": more}
    cluster = Cluster(top, **options).start()
    yield cluster
    cluster.stop()


def url(home: Cluster) -> str:
    return f"{home.info['admin']['url']}/"


@pytest.fixture(scope="module")
def operator(home: Cluster, browser: Browser) -> Iterator[BrowserContext]:
    """A browser whose user has signed in with the admin token."""
    context = browser.new_context()
    page = context.new_page()
    page.goto(url(home))
    page.get_by_label("Admin token").fill(home.info["admin"]["token"])
    page.get_by_role("form", name="As an operator").get_by_role("button").click()
    expect(page.get_by_role("heading", name="Overview")).to_be_visible()
    yield context
    context.close()


def opened(home: Cluster, context: BrowserContext, path: str) -> Page:
    page = context.new_page()
    page.on("pageerror", lambda error: pytest.fail(f"{path}: {error}"))
    page.goto(f"{url(home)}#/{path}")
    expect(page.locator("h1")).to_be_visible()
    return page


@pytest.mark.parametrize(("scheme", "width"), [("light", 1200), ("dark", 360)])
def test_every_page_can_be_used_by_everybody(
    home: Cluster, browser: Browser, operator: BrowserContext, scheme: str, width: int
) -> None:
    home.client().put_object(Bucket="dev", Key="a folder/picture.txt", Body=b"x")
    home.client().put_object(Bucket="dev", Key="a long name " * 8, Body=b"x")
    size = {"width": width, "height": 800}
    context = browser.new_context(viewport=size, color_scheme=scheme, storage_state=operator.storage_state())
    for path in PAGES:
        page = opened(home, context, path)
        page.wait_for_load_state("networkidle") if path not in ("", "cluster", "work") else page.wait_for_timeout(300)
        if PICTURES:
            name = f"{path.replace('/', '-') or 'overview'}-{scheme}-{width}.png"
            page.screenshot(path=pathlib.Path(PICTURES) / name, full_page=True)
        found = Axe().run(page)
        assert found.violations_count == 0, f"{path}: {found.generate_report()}"
        assert page.evaluate("document.documentElement.scrollWidth") <= width, f"{path} is too wide"
        page.close()
    context.close()


def test_a_page_takes_two_round_trips(home: Cluster, operator: BrowserContext) -> None:
    """The first brings the page. It asks for its data while its files are still on their way, and for nothing more then."""
    page = operator.new_page()
    calls: list[str] = []
    held: list[Route] = []
    page.on("request", lambda request: calls.append(request.url) if is_call(request.url) else None)
    page.route("**/files/**", lambda route: held.append(route) if len(calls) < 3 else route.continue_())
    page.goto(f"{url(home)}#/buckets", wait_until="commit")
    for _ in range(200):
        if len(calls) == 3:
            break
        page.wait_for_timeout(50)
    assert len(calls) == 3 and held, calls
    for file in held:
        file.continue_()
    expect(page.get_by_role("link", name="dev", exact=True)).to_be_visible()
    assert len(calls) == 3, calls
    page.close()


def is_call(url: str) -> bool:
    return "/console/" in url or "/api/" in url or url.endswith("/session")


def test_buckets_files_and_versions(home: Cluster, operator: BrowserContext, tmp_path: pathlib.Path) -> None:
    page = opened(home, operator, "buckets")
    page.get_by_role("button", name="New bucket").click()
    page.get_by_label("Name", exact=True).fill("photos")
    page.get_by_role("button", name="Make it").click()
    page.get_by_role("button", name="Keep versions").click()
    expect(page.get_by_text("can be brought back")).to_be_visible()
    file = tmp_path / "grüße & <b>.txt"
    file.write_text("first")
    page.get_by_role("link", name="Open").click()
    page.locator("#choose-files").set_input_files(file)
    link = page.get_by_role("button", name=file.name, exact=True)
    expect(link).to_be_visible()
    # What is deleted can be had back.
    page.get_by_label(f"Choose {file.name}").check()
    page.get_by_role("button", name="Delete 1").click()
    page.get_by_role("dialog").get_by_role("button", name="Delete").click()
    expect(link).to_be_hidden()
    page.get_by_role("button", name="Deleted", exact=True).click()
    page.get_by_role("button", name=f"Bring back {file.name}").click()
    page.get_by_role("button", name="Close").click()
    link.click()
    dialog = page.get_by_role("dialog")
    expect(dialog.get_by_text("first")).to_be_visible()
    # A link that anybody can use.
    dialog.get_by_role("button", name="Share").click()
    page.get_by_role("button", name="Make the link").click()
    expect(page.get_by_text("there is none")).to_be_visible()
    page.close()
    home.client().put_object(Bucket="dev", Key="shared & sound.txt", Body=b"shared")
    page = opened(home, operator, "objects/dev")
    page.get_by_role("button", name="shared & sound.txt").click()
    page.get_by_role("button", name="Share", exact=True).click()
    page.get_by_role("button", name="Make the link").click()
    shared = page.get_by_label("the link", exact=True).inner_text()
    assert urllib.request.urlopen(shared).read() == b"shared"
    expect(page.get_by_text("works only on this machine")).to_be_visible()
    with page.expect_download() as download:
        page.evaluate("location.href = 'archive?bucket=dev&prefix='")
    archive = zipfile.ZipFile(io.BytesIO(download.value.path().read_bytes()))
    assert archive.testzip() is None and archive.read("shared & sound.txt") == b"shared"
    page.close()


def test_access_is_shown_on_bucket_and_key_pages(home: Cluster, operator: BrowserContext) -> None:
    home.ctl("key", "create", "<i>scanner")
    home.ctl("bucket", "create", "inbox")
    home.ctl("bucket", "allow", "inbox", "--create", "--key", "<i>scanner")
    home.ctl("bucket", "publish", "inbox", "--prefix", "open/")
    page = opened(home, operator, "buckets")
    expect(page.get_by_role("row", name="inbox")).to_contain_text("public")
    page.get_by_label("Settings of inbox").click()
    expect(page.get_by_role("row", name="Anonymous")).to_contain_text("read open/* (policy)")
    expect(page.get_by_role("row", name="<i>scanner")).to_contain_text("write without overwriting (policy)")
    # The policy is edited as the document itself.
    page.get_by_text("Edit", exact=True).click()
    editor = page.get_by_label("Its value")
    editor.fill(editor.input_value().replace("open/", "shared/"))
    page.get_by_role("button", name="Save").click()
    expect(page.get_by_role("row", name="Anonymous")).to_contain_text("read shared/* (policy)")
    page.get_by_role("link", name="Keys").click()
    page.get_by_role("button", name="<i>scanner").click()
    expect(page.get_by_role("dialog").get_by_role("row", name="inbox")).to_contain_text("write without overwriting")
    page.close()


def test_suspending_a_protected_bucket_is_confirmed(home: Cluster, operator: BrowserContext) -> None:
    home.ctl("bucket", "create", "vault", "--protect", "30d")
    page = opened(home, operator, "settings/vault")
    expect(page.get_by_text("expire after 30 days")).to_be_visible()
    page.get_by_role("button", name="Suspend versioning").click()
    assert home.ctl("bucket", "info", "vault")["access"]["protection"] == "enabled"
    page.get_by_role("dialog").get_by_role("button", name="Suspend").click()
    expect(page.get_by_text("protection suspended")).to_be_visible()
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
        page.close()
        home.ctl("bucket", "origin", "remove", "migrated", "--force", "--yes")
        store.shutdown()


def test_admin_tokens_are_created_and_deleted(home: Cluster, operator: BrowserContext) -> None:
    page = opened(home, operator, "tokens")
    page.get_by_role("button", name="New token").click()
    page.get_by_label("Name", exact=True).fill("monitor")
    page.get_by_label("Scope").fill("GetClusterHealth, Metrics")
    page.get_by_role("button", name="Create").click()
    secret = page.get_by_label("the secret", exact=True).inner_text()
    assert [call(home, path, token=secret)[0] for path in ("GetClusterHealth", "ListKeys")] == [200, 403]
    page.get_by_role("button", name="Close").click()
    page.get_by_role("button", name="Delete monitor").click()
    page.get_by_role("dialog").get_by_role("button", name="Delete").click()
    expect(page.get_by_role("row", name="monitor")).to_be_hidden()
    assert call(home, "GetClusterHealth", token=secret)[0] == 403
    page.close()


def test_a_page_that_somebody_stored_cannot_act(home: Cluster, operator: BrowserContext) -> None:
    script = b"<script>fetch('/session').then(r => r.json()).then(s => document.title = s.name)</script>"
    for kind in ["text/html", "image/svg+xml", "application/xhtml+xml", "text/xml"]:
        body = b'<svg xmlns="http://www.w3.org/2000/svg">' + script + b"</svg>" if "svg" in kind else script
        home.client().put_object(Bucket="dev", Key="evil", Body=body, ContentType=kind)
        page = operator.new_page()
        try:
            page.goto(f"{url(home)}s3/dev/evil")
        except Exception as error:
            assert "Download is starting" in str(error)
        page.wait_for_timeout(300)
        assert "admin" not in page.title(), kind
        page.close()
    home.client().delete_object(Bucket="dev", Key="evil")


@pytest.mark.parametrize("key", ["../dev/victim", "..", "a/./b +&%2e"])
def test_a_key_with_dot_segments_addresses_only_itself(home: Cluster, operator: BrowserContext, key: str) -> None:
    s3, bucket = home.client(), f"dots-{len(key)}"
    s3.create_bucket(Bucket=bucket)
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    s3.put_object(Bucket="dev", Key="victim", Body=b"untouched")
    for body in (b"first", b"second"):
        s3.put_object(Bucket=bucket, Key=key, Body=body, ContentType="text/plain")
    folder, slash, name = key.rpartition("/")
    page = opened(home, operator, f"objects/{bucket}/{urllib.parse.quote(folder + slash)}")
    page.get_by_role("button", name=name, exact=True).click()
    expect(page.get_by_role("dialog").get_by_text("second")).to_be_visible()
    page.get_by_role("button", name="Bring back").click()
    expect(page.get_by_text("is what it was")).to_be_visible()
    assert s3.get_object(Bucket=bucket, Key=key)["Body"].read() == b"first"
    assert s3.get_object(Bucket="dev", Key="victim")["Body"].read() == b"untouched"
    page.close()


def test_other_pages_cannot_act_for_the_user(home: Cluster, operator: BrowserContext) -> None:
    cookie = "; ".join(f"{c['name']}={c['value']}" for c in operator.cookies())
    request = urllib.request.Request(f"{url(home)}api/CreateKey", b"{}", {"Cookie": cookie})
    with pytest.raises(urllib.error.HTTPError, match="403"):
        urllib.request.urlopen(request)
    assert all(c["httpOnly"] and c["sameSite"] == "Strict" for c in operator.cookies())


def test_a_large_upload_survives_a_killed_gateway_and_a_reload(
    home: Cluster, operator: BrowserContext, tmp_path: pathlib.Path
) -> None:
    file = tmp_path / "large"
    with file.open("wb") as out:
        out.truncate(UPLOAD)
        for place in range(0, UPLOAD, 16 << 20):
            out.seek(place)
            out.write(place.to_bytes(8, "big"))
    parts: list[str] = []
    page = opened(home, operator, "objects/dev")
    page.on("request", lambda request: parts.append(request.url) if "partNumber" in request.url else None)
    page.on("dialog", lambda dialog: dialog.accept())
    page.locator("#choose-files").set_input_files(file)
    wait_for(lambda: page.wait_for_timeout(20) or len(parts) > 4, timeout=120)
    gateway = next(p for p in home.processes("gateway") if p["admin_addr"] in url(home))
    home.kill(gateway)
    page.wait_for_timeout(1000)
    home.restart(gateway)
    log = home.dir / f"{gateway['name']}.restarted.log"
    wait_for(lambda: "is up" in log.read_text())
    sent = len(parts)
    wait_for(lambda: page.wait_for_timeout(20) or len(parts) > sent + 1, timeout=120)
    page.reload()
    before = len(parts)
    expect(page.get_by_text("1 upload was interrupted")).to_be_visible()
    page.locator("#go-on").set_input_files(file)
    expect(page.get_by_role("button", name="large", exact=True)).to_be_visible(timeout=600_000)
    assert len(parts) - before < UPLOAD // (16 << 20) + 1, "what had arrived is not sent again"
    body = home.client(1).get_object(Bucket="dev", Key="large")["Body"]
    with file.open("rb") as original:
        while piece := original.read(1 << 20):
            assert body.read(len(piece)) == piece
    home.client().delete_object(Bucket="dev", Key="large")
    page.close()


def test_an_access_key_sees_its_buckets_only(home: Cluster, browser: Browser) -> None:
    context = browser.new_context()
    page = context.new_page()
    page.goto(url(home))
    page.get_by_label("Access key id").fill(home.s3["access_key"])
    page.get_by_label("Secret access key").fill("wrong")
    form = page.get_by_role("form", name="With an access key")
    form.get_by_role("button").click()
    expect(page.get_by_text("its secret is another one")).to_be_visible()
    page.get_by_label("Secret access key").fill(home.s3["secret_key"])
    form.get_by_role("button").click()
    page.get_by_role("link", name="dev", exact=True).click()
    expect(page.get_by_role("heading", name="dev")).to_be_visible()
    expect(page.get_by_role("link", name="Keys")).to_have_count(0)
    answer = page.evaluate("fetch('api/ListKeys').then(r => r.status)")
    assert answer == 403
    context.close()


def test_single_sign_on(home: Cluster, browser: Browser, provider: Provider) -> None:
    for who, expected in [("anna@example.org", "Overview"), ("bert@example.org", "no operator")]:
        provider.behaviour = Behaviour({"email": who, "email_verified": True})
        context = browser.new_context()
        page = context.new_page()
        page.goto(url(home))
        page.get_by_role("link", name="Sign in with your account").click()
        expect(page.get_by_text(expected).first).to_be_visible()
        context.close()


def test_a_change_of_the_layout_is_shown_before_it_is_done(home: Cluster, operator: BrowserContext) -> None:
    page = opened(home, operator, "layout")
    page.get_by_role("textbox", name="Room of").first.fill("5 GB")
    page.get_by_role("button", name="Show what it will do").click()
    expect(page.get_by_text("of your data will fit in")).to_be_visible()
    page.get_by_role("button", name="Take the changes back").last.click()
    expect(page.get_by_role("heading", name="Cluster")).to_be_visible()
    page.goto(f"{url(home)}#/events")
    expect(page.get_by_text("staged a layout change").first).to_be_visible()
    page.close()


def test_what_is_wrong_is_told_with_what_to_do(home: Cluster, operator: BrowserContext) -> None:
    page = opened(home, operator, "")
    expect(page.get_by_role("heading", name="Healthy")).to_be_visible(timeout=30_000)
    expect(page.get_by_text("3 of 3 up, 1 more can fail")).to_be_visible()
    expect(page.get_by_text(f"Limited by {os.uname().nodename}")).to_be_visible()
    node = home.processes("storage")[2]
    home.kill(node)
    expect(page.get_by_text("What to do now")).to_be_visible(timeout=30_000)
    expect(page.get_by_text("Some data has only 2 of its 3 copies")).to_be_visible()
    wait_for(lambda: any(e["kind"] == "problem" and "is down" in e["what"] for e in home.ctl("events")["events"]))
    home.restart(node)
    expect(page.get_by_role("heading", name="Healthy")).to_be_visible(timeout=60_000)
    page.close()
