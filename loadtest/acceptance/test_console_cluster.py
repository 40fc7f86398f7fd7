"""The console's pages about the cluster, in a browser: overview, nodes, layout and workers, healthy and in trouble."""

import itertools
import os
import re
from collections.abc import Iterator
from typing import Any

import pytest
from conftest import Cluster, wait_for
from console_browser import check_page, opened, url
from playwright.sync_api import BrowserContext, Page, expect

SLOW = 60_000
# The visible parts of the picture, measured at once because the page redraws itself.
BOXES = "[...document.querySelectorAll('.zone, .rtt, .pin')].map(e => e.getBoundingClientRect()).filter(box => box.width)"


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path_factory.mktemp("console"), encrypted=False).start()
    yield cluster
    cluster.stop()


def with_responses(home: Cluster, context: BrowserContext, **responses: Any) -> Page:
    """The overview, with fixed responses for some endpoints: for states that a small cluster does not hold still in."""
    page = context.new_page()
    for endpoint, response in responses.items():
        page.route(f"**/api/{endpoint}", lambda route, _, response=response: route.fulfill(json=response))
    page.goto(url(home))
    expect(page.get_by_role("heading", name="Zones", exact=True)).to_be_visible(timeout=SLOW)
    return page


def test_the_overview_shows_zones_gateways_links_and_traffic(home: Cluster, operator: BrowserContext) -> None:
    home.client().put_object(Bucket="dev", Key="counted", Body=b"x" * 5000)
    page = opened(home, operator, "")
    expect(page.get_by_role("heading", name="Healthy")).to_be_visible(timeout=SLOW)
    expect(page.locator(".stat", has_text="Zone outages that S3 survives").locator(".value")).to_have_text("1")
    expect(page.get_by_text("3 of 3 zones and 3 of 3 nodes up")).to_be_visible()
    expect(page.get_by_text(f"Limited by {os.uname().nodename}")).to_be_visible()
    expect(page.get_by_role("heading", name="Recent events")).to_be_visible()
    expect(page.locator(".zone h3")).to_have_text(["zone1", "zone2", "zone3"], timeout=SLOW)
    expect(page.get_by_role("img", name=re.compile("^Disk .* free of"))).to_have_count(3)
    expect(page.locator(".zone li", has_text="gateway")).to_have_count(2, timeout=SLOW)
    expect(page.locator(".zones .rtt")).to_have_text([re.compile(r"zone\d to zone\d: [\d.]+ m?s")] * 3, timeout=SLOW)
    expect(page.locator(".banner")).to_have_count(0)
    check_page(page)
    page.close()


def test_charts_show_rates_and_each_step_can_be_read(home: Cluster, operator: BrowserContext) -> None:
    idle = dict.fromkeys(["requests", "clientErrors", "serverErrors", "receivedBytes", "sentBytes"], 0)
    busy = {"requests": 300, "clientErrors": 30, "serverErrors": 15, "receivedBytes": 15_000, "sentBytes": 45_000_000}
    busy |= {"cacheHits": 3, "cacheMisses": 1, "cacheSavedBytes": 6_000_000}
    points = [
        {"at": "2026-01-01T00:00:00Z", **idle, "latencyP50Ms": None, "latencyP99Ms": None},
        {"at": "2026-01-01T00:00:15Z", **busy, "latencyP50Ms": 12, "latencyP99Ms": 1500},
    ]
    page = with_responses(home, operator, GetClusterTraffic={"stepSecs": 15, "scope": "cluster", "points": points})
    expect(page.locator(".legend strong")).to_have_text(["20/s", "3 MB/s", "1 kB/s", "12 ms", "1.5 s", "1/s", "2/s"])
    expect(page.get_by_text("Cache: 75 % of reads")).to_contain_text("saved 6")
    page.get_by_role("img", name="Latency in the last").press("ArrowLeft")
    expect(page.locator(".chart", has_text="Latency").locator("strong")).to_have_text(["\N{EN DASH}"] * 2)
    page.close()


@pytest.mark.parametrize("count", [1, 2, 3, 4, 7])
def test_nothing_overlaps_in_the_picture(home: Cluster, operator: BrowserContext, count: int) -> None:
    zones = [f"<b>site {i}" for i in range(count)]
    node = {"isUp": True, "disks": [{"path": "/mnt/a", "available": 1, "total": 2}] * 2}
    nodes = [
        {**node, "id": f"{i}{j}" * 32, "hostname": f"host-{i}-{j}", "role": {"zone": zone, "capacity": 10**12}}
        for i, zone in enumerate(zones)
        for j in range(1 + 2 * (i % 2))
    ]
    links = [{"zones": pair, "isUp": True, "rttMs": 123, "via": ["00" * 32]} for pair in itertools.combinations(zones, 2)]
    topology = {"gateways": [], "links": links}
    page = with_responses(home, operator, GetClusterStatus={"nodes": nodes}, GetClusterTopology=topology)
    expect(page.locator(".zone h3")).to_have_text(zones)
    for width in (1280, 360):
        page.set_viewport_size({"width": width, "height": 800})
        boxes = page.evaluate(BOXES)
        assert len(boxes) >= count
        for a, b in itertools.combinations(boxes, 2):
            assert any(p["right"] <= q["left"] or p["bottom"] <= q["top"] for p, q in [(a, b), (b, a)]), (width, a, b)
        assert page.evaluate("document.documentElement.scrollWidth") <= width
    times = page.locator(".map td span" if count > 4 else ".rtt:visible").filter(has_text="123 ms")
    expect(times).to_have_count(len(links) * (2 if count > 4 else 1))
    page.close()


def test_a_layout_change_and_a_repair_show_their_progress(home: Cluster, operator: BrowserContext) -> None:
    node = {"id": "ab" * 32, "hostname": "lille", "isUp": True}
    moving = {**node, "waitedFor": True, "synced": False, "partitionsToSync": 100, "partitionsLeft": 25}
    page = with_responses(
        home,
        operator,
        GetClusterLayoutHistory={"currentVersion": 2, "phase": "introduced", "nodes": [moving]},
        GetClusterStatus={"nodes": [{**node, "resyncQueueLen": 1200, "resyncSecsLeft": 600}]},
    )
    change = page.locator(".card", has_text="Moving data to layout version 2")
    expect(change).to_contain_text("25 partitions left")
    expect(change.get_by_role("progressbar")).to_have_attribute("value", "0.750")
    expect(page.locator(".card", has_text="Repair in progress")).to_contain_text("1,200 blocks left, about 10 min")
    page.close()


def test_nodes_are_listed_and_their_metadata_is_snapshotted(home: Cluster, operator: BrowserContext) -> None:
    page = opened(home, operator, "cluster")
    expect(page.locator(".node")).to_have_count(3)
    expect(page.get_by_role("table", name="Gateways").locator("tbody tr")).to_have_count(2, timeout=SLOW)
    check_page(page)
    page.get_by_text("More", exact=True).click()
    page.get_by_role("navigation", name="Pages").get_by_role("link", name="Workers").click()
    page.get_by_role("button", name="Snapshot metadata").click()
    page.get_by_role("button", name="Create snapshot").click()
    expect(page.get_by_text("Snapshot created in /")).to_be_visible(timeout=SLOW)
    page.close()


def test_a_node_beyond_its_capacity_stands_out(home: Cluster, operator: BrowserContext) -> None:
    health, status = (operator.request.get(f"{url(home)}api/GetCluster{name}").json() for name in ["Health", "Status"])
    health["status"], health["capacity"]["freeBytes"] = "healthy", 0
    status["nodes"][0]["usedBytes"], status["nodes"][0]["role"]["capacity"] = 159_000_000, 60_000_000
    page = with_responses(home, operator, GetClusterHealth=health, GetClusterStatus=status)
    expect(page.locator(".verdict.warn")).to_contain_text("out of space")
    page.get_by_role("link", name="Nodes", exact=True).click()
    expect(page.locator(".capacity:has(progress.bad)")).to_contain_text("159 MB of 60.0 MB used (265%)")
    check_page(page, "over-capacity")
    page.close()


def test_a_cluster_with_a_secret_explains_adding_a_node(home: Cluster, operator: BrowserContext) -> None:
    page = opened(home, operator, "cluster")
    expect(page.get_by_role("heading", name="Machines")).to_have_count(0)
    page.get_by_role("button", name="Add node").click()
    expect(page.get_by_role("dialog")).to_contain_text("Give it the cluster secret")
    page.get_by_role("link", name="Convert to a roster").click()
    expect(page.locator(".manual .wanted")).to_contain_text("Convert to a roster")
    page.close()


def test_an_unfinished_conversion_names_who_uses_the_secret(home: Cluster, operator: BrowserContext) -> None:
    machine = {"name": "<b>paris", "zone": "paris", "node": "ab" * 32, "gateway": None, "isUp": True}
    user = {"id": "cd" * 32, "hostname": "<i>lyon", "isGateway": False}
    roster = {"roster": "AA==", "secretRetired": False, "machines": [machine], "invitations": [], "usingSecret": [user]}
    page = with_responses(home, operator, GetRoster=roster)
    page.get_by_role("link", name="Nodes", exact=True).click()
    expect(page.get_by_role("table", name="Machines")).to_contain_text("<b>paris")
    expect(page.get_by_text("Not in the roster: <i>lyon (node).")).to_be_visible()
    expect(page.get_by_role("button", name="Add a machine")).to_have_count(0)
    check_page(page, "conversion")
    page.close()


def test_a_scrub_is_started_and_its_date_shown(home: Cluster, operator: BrowserContext) -> None:
    page = opened(home, operator, "work")
    page.get_by_role("button", name="Start: Scrub").click()
    with page.expect_response("**/api/LaunchRepairOperation*") as launched:
        page.get_by_role("dialog").get_by_role("button", name="Start").click()
    assert launched.value.request.post_data_json == {"repairType": {"scrub": "start"}}
    assert len(launched.value.json()["success"]) == 3
    expect(page.get_by_role("dialog")).to_have_count(0, timeout=SLOW)
    expect(page.locator("[data-label='Last completed'] time")).to_have_count(3, timeout=SLOW)
    check_page(page)
    page.close()


def test_a_change_of_the_layout_is_shown_before_it_is_done(home: Cluster, operator: BrowserContext) -> None:
    page = opened(home, operator, "layout")
    capacity = page.get_by_role("textbox", name="Capacity of").first
    capacity.fill("much")
    page.get_by_role("button", name="Preview changes").click()
    expect(page.get_by_role("alert")).to_contain_text("needs a zone and a capacity")
    capacity.fill("5 GB")
    page.get_by_role("button", name="Preview changes").click()
    expect(page.locator(".facts")).to_contain_text("Usable space5.0 GB", timeout=SLOW)
    check_page(page)
    page.get_by_label("Replication factor").select_option("1")
    page.get_by_role("button", name="Preview changes").click()
    expect(page.locator(".facts")).to_contain_text("Redundancy1 copy", timeout=SLOW)
    page.get_by_role("button", name="Apply").click()
    expect(page.get_by_role("dialog")).to_contain_text("losing any of them loses data")
    page.get_by_role("button", name="Cancel").click()
    page.get_by_role("button", name="Revert").click()
    expect(page.get_by_role("heading", name="Nodes")).to_be_visible(timeout=SLOW)
    assert operator.request.get(f"{url(home)}api/GetClusterLayout").json()["stagedRoleChanges"] == []
    page.goto(f"{url(home)}#/events")
    expect(page.get_by_text("staged a layout change").first).to_be_visible()
    page.close()


def test_an_unreachable_gateway_is_not_shown_as_healthy(home: Cluster, operator: BrowserContext) -> None:
    page = opened(home, operator, "")
    page.route("**/api/**", lambda route: route.abort())
    expect(page.locator(".banner")).to_contain_text("cannot be reached", timeout=SLOW)
    expect(page.get_by_role("heading", name="Healthy")).to_have_count(0)
    page.close()


def test_what_is_wrong_is_told_with_what_to_do(home: Cluster, operator: BrowserContext) -> None:
    page = opened(home, operator, "")
    expect(page.get_by_role("heading", name="Healthy")).to_be_visible(timeout=SLOW)
    node = home.processes("storage")[2]
    home.kill(node)
    expect(page.get_by_text("What to do now")).to_be_visible(timeout=SLOW)
    expect(page.locator(".banner")).to_be_hidden()
    expect(page.get_by_text("Some data has only 2 of its 3 copies")).to_be_visible(timeout=SLOW)
    expect(page.locator(".zone.bad h3")).to_have_text(node["zone"], timeout=SLOW)
    expect(page.locator(".zones .rtt", has_text="No link")).to_have_count(2)
    check_page(page)
    wait_for(lambda: any(e["kind"] == "problem" and "is down" in e["what"] for e in home.ctl("events")["events"]))
    other = opened(home, operator, "keys")
    expect(other.locator(".banner")).to_contain_text(re.compile("Degraded.*is down"), timeout=SLOW)
    other.locator(".banner").get_by_role("link", name="How to fix this").click()
    expect(other.locator(".manual .wanted")).to_contain_text("node is down")
    other.close()
    home.restart(node)
    expect(page.get_by_role("heading", name="Healthy")).to_be_visible(timeout=SLOW)
    expect(page.locator(".banner")).to_have_count(0, timeout=SLOW)
    page.close()
