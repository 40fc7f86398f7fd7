"""Pages of other origins in a real browser: uploads by link and by form, and a website with its pictures."""

import base64
import http.server
import json
import pathlib
import threading
from collections.abc import Iterator
from typing import Any

import pytest
from conftest import Cluster
from playwright.sync_api import Browser, Error, expect
from ports import free_port

PICTURE = base64.b64decode("iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAQAAAC1HAwCAAAAC0lEQVR42mNk+A8AAQUBAScY42YAAAAASUVORK5CYII=")


class App(http.server.BaseHTTPRequestHandler):
    """The page of an application."""

    form = ""

    def do_GET(self) -> None:
        body = f"<!doctype html><title>app</title><h1>{self.path.partition('?')[0]}</h1>{App.form}".encode()
        self.send_response(200)
        self.send_header("content-type", "text/html; charset=utf-8")
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        """Says nothing."""


@pytest.fixture
def apps() -> Iterator[list[str]]:
    """Two applications, each with an origin of its own."""
    servers = [http.server.ThreadingHTTPServer(("127.0.0.1", 0), App) for _ in range(2)]
    for server in servers:
        threading.Thread(target=server.serve_forever, daemon=True).start()
    yield [f"http://127.0.0.1:{server.server_port}" for server in servers]
    for server in servers:
        server.shutdown()


def allow(s3: Any, bucket: str, origin: str) -> None:
    rule = {"AllowedOrigins": [origin], "AllowedMethods": ["PUT", "GET"], "AllowedHeaders": ["*"], "ExposeHeaders": ["ETag"]}
    s3.put_bucket_cors(Bucket=bucket, CORSConfiguration={"CORSRules": [rule]})


def test_an_upload_by_link_from_another_origin(s3: Any, bucket: str, browser: Browser, apps: list[str]) -> None:
    allow(s3, bucket, apps[0])
    wanted = {"Bucket": bucket, "Key": "by a link/ü.txt", "ContentType": "text/plain"}
    link = s3.generate_presigned_url("put_object", wanted)
    upload = """async link => {
        const headers = {"content-type": "text/plain"};
        const answer = await fetch(link, {method: "PUT", body: "hay".repeat(100000), headers});
        return [answer.status, answer.headers.get("etag")];
    }"""
    page = browser.new_page()
    page.goto(apps[0])
    status, etag = page.evaluate(upload, link)
    head = s3.head_object(Bucket=bucket, Key="by a link/ü.txt")
    assert (status, etag, head["ContentLength"], head["ContentType"]) == (200, head["ETag"], 300_000, "text/plain")
    page.goto(apps[1])
    with pytest.raises(Error, match="Failed to fetch"):
        page.evaluate(upload, link)
    page.close()


def test_an_upload_by_form_from_another_origin(
    s3: Any, cluster: Cluster, bucket: str, browser: Browser, apps: list[str], tmp_path: pathlib.Path
) -> None:
    back = f"{apps[0]}/thanks"
    signed = s3.generate_presigned_post(
        bucket,
        "in/${filename}",
        Fields={"success_action_redirect": back},
        Conditions=[{"success_action_redirect": back}, ["content-length-range", 1, 10_000_000]],
    )
    fields = "".join(f"<input type=hidden name='{name}' value='{value}'>" for name, value in signed["fields"].items())
    begin = f"<form method=post enctype=multipart/form-data action='{signed['url']}'>"
    App.form = f"{begin}{fields}<input type=file name=file><button>Send</button></form>"
    picture = tmp_path / "a picture.png"
    picture.write_bytes(PICTURE * 10_000)
    page = browser.new_page()
    page.goto(apps[0])
    page.set_input_files("input[type=file]", picture)
    page.get_by_role("button", name="Send").click()
    expect(page.get_by_role("heading", name="/thanks")).to_be_visible()
    assert f"bucket={bucket}" in page.url
    assert s3.get_object(Bucket=bucket, Key="in/a picture.png")["Body"].read() == picture.read_bytes()
    page.close()


def test_a_website_loads_with_its_pictures(own_cluster: Cluster, browser: Browser, tmp_path: pathlib.Path) -> None:
    more, port = tmp_path / "web.toml", free_port()
    more.write_text(f'[s3_web]\nbind_addr = "127.0.0.1:{port}"\nroot_domain = ".localhost"\n')
    own_cluster.options |= {"storage": 1, "zones": 1, "gateways": 1, "replication": 1, "gateway-toml": more}
    cluster = own_cluster.start()
    s3 = cluster.client()
    s3.create_bucket(Bucket="garden")
    look = "<!doctype html><title>Garden</title><link rel=stylesheet href=/look.css>"
    page_text = f"{look}<h1>Hay</h1><img alt=a src='pics/a b.png'>"
    for key, body, kind in [
        ("index.html", page_text.encode(), "text/html"),
        ("look.css", b"h1 { color: rgb(1, 2, 3) }", "text/css"),
        ("pics/a b.png", PICTURE, "image/png"),
    ]:
        s3.put_object(Bucket="garden", Key=key, Body=body, ContentType=kind)
    s3.put_bucket_website(Bucket="garden", WebsiteConfiguration={"IndexDocument": {"Suffix": "index.html"}})
    arn = "arn:aws:s3:::garden/*"
    policy = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": arn}
    s3.put_bucket_policy(Bucket="garden", Policy=json.dumps({"Version": "2012-10-17", "Statement": [policy]}))
    page = browser.new_page()
    page.goto(f"http://garden.localhost:{port}/")
    assert page.evaluate("document.querySelector('img').naturalWidth") == 1
    assert page.evaluate("getComputedStyle(document.querySelector('h1')).color") == "rgb(1, 2, 3)"
    page.close()
