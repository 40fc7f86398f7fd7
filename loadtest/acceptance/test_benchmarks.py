"""The generator of the benchmarks page, on made-up results, the accounting of uploads, and the emulated hard disk."""

import json
import pathlib
import re
import shutil
import sys
from xml.etree import ElementTree

import pytest
from benchmarks import chart, hard_disk, home_links, page
from benchmarks.clusters import BenchmarkError, Json

ROOT = pathlib.Path(__file__).resolve().parents[2]
SVG = "{http://www.w3.org/2000/svg}"


def store(name: str, rates: list[int]) -> Json:
    usage = {"daemons": {"cpu_us_per_op": 380, "peak_mib": 404}}
    cases = [
        {"name": case, "errors": 0, "ops_per_second": rate, "mb_per_second": rate / 10, "usage": usage}
        for rate in rates
        for case in (page.SMALL_PUT, page.SMALL_GET, page.LARGE_PUT, page.LARGE_GET, "list/2000")
    ]
    return {"name": name, "version": f"{name} v2.2.0", "promise": {"synced": "yes"}, "cases": cases}


def uploads(name: str, client: str, shares: list[int]) -> list[Json]:
    """Rounds of 10 MiB at 10 Mbit/s with these percentages of the uplink. Zero stands for a quick failure."""
    sent = [11 << 20, 5 << 20, 6 << 20] if name == "hayloft" else [21 << 20, 0, 0]
    case = {"store": name, "client": client, "uplink_mbit": 10, "sent_bytes": sent}
    return [case | {"seconds": 838.8608 / share if share else 1, "error": None if share else "timeout"} for share in shares]


@pytest.fixture
def root(tmp_path: pathlib.Path) -> pathlib.Path:
    """A copy of the real pages, so that a lost marker fails the tests."""
    (tmp_path / page.PAGE).parent.mkdir(parents=True)
    for path in (page.PAGE, "README.md"):
        shutil.copy(ROOT / path, tmp_path / path)
    return tmp_path


@pytest.fixture
def results(tmp_path: pathlib.Path) -> pathlib.Path:
    stores = {"stores": [store("hayloft", [9000, 1000, 2000]), store("garage", [500, 500, 500])]}
    latencies = {f"{state}_{figure}_ms": [40, 50, 90] for state in ("idle", "busy") for figure in ("median", "max")}
    files: dict[str, Json] = {
        "home_links": {
            "mib": 10,
            "uploads": [
                *uploads("hayloft", "boto3", [90, 20, 85]),
                *uploads("garage", "boto3", [0, 45, 0]),
                *uploads("hayloft", "restic", [0, 90, 70]),
                *uploads("garage", "restic", [44, 45, 46]),
            ],
        },
        "full_node": {
            "blocks": 400_000,
            "steps": {"scrub": {"seconds": 9, "cpu_seconds": 1200, "traffic_mb": 0.5, "peak_mib": 111, "metadata_mib": 96}},
        },
        "large_node": {"blocks": 4_000_000, "steps": {}},
        "stores": stores,
        "one_node": stores,
        "tls": {"stores": [store("hayloft-tls", [100])]},
        "distance": {
            "small_put_round_trips": [1.1, 1.2, 1.9],
            "first_put_seconds": [4],
            "put_seconds": [3, 1, 2],
            "upload_mb_per_second": [90],
            "download_mb_per_second": [50, 100, 125],
            "sysctl": [],
        },
        "thin_uplink": {**latencies, "bulk_mb_per_second": [1, 1, 1]},
        "photos": {"one_node_seconds": [4, 8, 10], "three_copies_seconds": [6, 8, 20]},
        "wan": {
            "round_trip_ms": 100,
            "operations": [{"name": "PutObject", "stores": {"minio": {"errors": 0, "mean_ms": 250}}}],
        },
        "distant_reads": {
            "hayloft": {case: {"bytes": 1200, "ms": 42} for case in page.DISTANT_READS},
            "garage": {case: {"bytes": 1_100_000, "ms": 270} for case in page.DISTANT_READS},
        },
        "memory": {"upload_mib": [200], "download_mib": [100]},
    }
    (tmp_path / "results").mkdir()
    for name, content in files.items():
        (tmp_path / "results" / f"{name}.json").write_text(json.dumps(content))
    return tmp_path / "results"


def handwritten(text: str) -> str:
    return re.sub(r"<!-- generated.*?<!-- end -->", "", text, flags=re.DOTALL)


def test_tables_have_the_medians_and_the_other_text_stays(root: pathlib.Path, results: pathlib.Path) -> None:
    assert page.update(results, root) == []
    text, readme = (root / page.PAGE).read_text(), (root / "README.md").read_text()
    for row in [
        "|  | Hayloft | Garage 2.2.0 |",
        "| PUT 1 KiB, 64 clients | 2,000/s (0.38 ms) | 500/s (0.38 ms) |",
        "| GET 64 MiB, 4 clients | 200 MB/s (0.38 ms) | 50 MB/s (0.38 ms) |",
        "| The same, as a share of the link | 80 % | 40 to 100 |",
        "| Three copies, relative to one node | 1.50 times | 1.00 to 2.00 |",
        "| PutObject | Not measured | Not measured | 250 ms (2.5 R) |",
        "| 16 uploads of 1 GiB | 200 MiB |",
        "| GET of 1 MiB, again | 1.20 kB, 42 ms | 1.10 MB, 270 ms |",
        "| List 2,000 keys, 1 client | 4,000,000 keys/s (0.38 ms) | 1,000,000 keys/s (0.38 ms) |",
        "| Step, with 400,000 blocks per node |",
        "| Step, with 4,000,000 blocks per node |",
        "| Scrub one node | 9.0 s | 1,200.0 s | 0.5 MB | 111 MiB | 96 MiB |",
    ]:
        assert row in text
    assert handwritten(text) == handwritten((ROOT / page.PAGE).read_text())
    assert "| 2,000 PUT/s, 2,000 GET/s |" in readme and "1.2 round trips for 64 KiB, and 2.0 s for 64 MiB" in readme
    before, _, rest = (ROOT / "README.md").read_text().partition("## Performance")
    assert readme.startswith(before) and readme.endswith(rest[rest.index("\n", rest.index("| Three data centres")) :])
    page.update(results, root)
    assert ((root / page.PAGE).read_text(), (root / "README.md").read_text()) == (text, readme)


def test_home_links_come_first_and_show_both_stores_failures(root: pathlib.Path, results: pathlib.Path) -> None:
    page.update(results, root)
    first_section = (root / page.PAGE).read_text().split("\n## ")[1]
    assert "| boto3, 10 Mbit/s | 85 % | 2 of 3 failed | 1.10 (2.20) | 2.10 (2.10) |" in first_section
    assert "| restic, 10 Mbit/s | 70 %, 1 of 3 failed | 45 % |" in first_section
    assert ">2 of 3 failed<" in ((root / page.PAGE).parent / "charts/home_links.svg").read_text()
    first_row = (root / "README.md").read_text().partition("| Case | Result |\n")[2].splitlines()[1]
    assert first_row.endswith("70 to 85 %, restic failed 1 of 3 (Garage: 45 %, boto3 failed 2 of 3) |")


def test_a_late_copy_is_awaited_and_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("time.sleep", lambda _: None)
    size = 1 << 20
    before, one_copy, two_copies, resent = (
        home_links.Traffic([(second + third) * size, 0, 0], [0, second * size, third * size])
        for second, third in [(5, 5), (6, 5), (6, 6), (6, 7)]
    )
    samples = iter([one_copy, one_copy, two_copies, resent, resent])
    assert home_links.drain(before, size, lambda: next(samples)) == [3 * size, 0, 0]
    with pytest.raises(BenchmarkError, match="not complete"):
        home_links.drain(before, size, lambda: one_copy)


def test_a_clients_failure_is_a_result() -> None:
    assert home_links.client_error(["true"]) is None
    assert home_links.client_error(["false"]) == "exit status 1"
    assert home_links.client_error([sys.executable, "-c", "raise OSError('SlowDown')"]) == "OSError: SlowDown"
    assert home_links.client_error(["sleep", "600"], timeout=0.01) == "not finished after 0.01 s"


def test_home_links_names_missing_programs(monkeypatch: pytest.MonkeyPatch, tmp_path: pathlib.Path) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(BenchmarkError, match="needs garage, restic, rclone"):
        home_links.check_requirements()


def test_an_unknown_step_of_a_full_node_is_not_dropped() -> None:
    with pytest.raises(BenchmarkError, match="no row for the step new"):
        page.full_node(lambda _: {"blocks": 1, "steps": {"new": {}}})


def test_charts_are_linked_and_drawn_to_scale(root: pathlib.Path, results: pathlib.Path) -> None:
    page.update(results, root)
    links = re.findall(r"\]\((charts/.*?)\)", (root / page.PAGE).read_text())
    charts = {link: ElementTree.parse((root / page.PAGE).parent / link) for link in links}
    panel = next(charts["charts/stores.svg"].iter(f"{SVG}g"))
    hayloft, garage = (float(bar.attrib["width"]) for bar in panel.iter(f"{SVG}rect"))
    assert (hayloft, garage) == pytest.approx((chart.AXIS_WIDTH, chart.AXIS_WIDTH / 4), abs=0.1)
    assert {"requests/s", "0", "2,000"} <= {text.text for text in panel.iter(f"{SVG}text")}


@pytest.mark.parametrize("largest", [0, 0.03, 1, 4, 4.01, 99, 1462, 8861, 10_000])
def test_an_axis_covers_the_longest_bar(largest: float) -> None:
    axis = chart.ticks(largest)
    assert axis[0] == 0 and axis[-1] >= largest and 2 <= len(axis) <= 5


def test_labels_stay_text() -> None:
    image = ElementTree.fromstring(chart.svg("a & b", [chart.Panel("<b>", "s", [chart.Bar("</text>", 1)])]))
    assert {"<b>", "</text>"} <= {text.text for text in image.iter(f"{SVG}text")}


def test_blocks_without_results_are_left_and_reported(root: pathlib.Path) -> None:
    assert len(page.update(root / "nothing", root)) == len(page.BLOCKS) + 1
    assert (root / page.PAGE).read_text() == (ROOT / page.PAGE).read_text()


@pytest.mark.parametrize(("old", "new"), [('"errors": 0', '"errors": 1'), ('{"stores"', '{"smoke": true, "stores"')])
def test_unusable_results_change_nothing(root: pathlib.Path, results: pathlib.Path, old: str, new: str) -> None:
    file = results / "tls.json"
    file.write_text(file.read_text().replace(old, new))
    with pytest.raises(BenchmarkError, match="measure it"):
        page.update(results, root)
    assert (root / page.PAGE).read_text() == (ROOT / page.PAGE).read_text()
    assert not list(root.rglob("*.svg"))


def test_another_stores_failed_requests_are_shown() -> None:
    garage = store("garage", [500])
    garage["cases"][0]["errors"] = 3
    assert page.cell(garage, page.SMALL_PUT) == "500/s (0.38 ms), 3 failed"


def test_the_disk_caches_writes_and_a_sync_waits_for_them() -> None:
    disk = hard_disk.Timing()
    assert disk.write(1.0, 0, 150_000) == 1.0
    assert disk.sync(1.0) == pytest.approx(1.005), "half a turn and the transfer"
    assert disk.write(1.0, 1 << 30, 150_000) == 1.0
    assert disk.sync(1.0) == pytest.approx(1.011), "a seek and the transfer more"
    assert disk.sync(2.0) == 2.0
    assert disk.write(2.0, 1 << 30, 150_000_000) == pytest.approx(3.004 - hard_disk.CACHE), "the cache is full"
