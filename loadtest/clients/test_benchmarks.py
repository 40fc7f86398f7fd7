"""The generator of the benchmarks page, on made-up results, and the timing of the emulated hard disk."""

import json
import pathlib
import re
import shutil
from xml.etree import ElementTree

import pytest
from benchmarks import chart, hard_disk, page
from benchmarks.clusters import BenchmarkError, Json

ROOT = pathlib.Path(__file__).resolve().parents[2]
SVG = "{http://www.w3.org/2000/svg}"


def store(name: str, rates: list[int]) -> Json:
    usage = {"daemons": {"cpu_us_per_op": 380, "peak_mib": 404}}
    cases = [
        {"name": case, "errors": 0, "ops_per_second": rate, "mb_per_second": rate / 10, "usage": usage}
        for rate in rates
        for case in (page.SMALL_PUT, page.SMALL_GET, page.LARGE_PUT, page.LARGE_GET)
    ]
    return {"name": name, "version": f"{name} v2.2.0", "promise": {"synced": "yes"}, "cases": cases}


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
        "| 16 uploads of 1 GiB | 200 MiB |",
    ]:
        assert row in text
    assert handwritten(text) == handwritten((ROOT / page.PAGE).read_text())
    assert "| 2,000 PUT/s, 2,000 GET/s |" in readme and "1.2 round trips for 64 KiB, and 2.0 s for 64 MiB" in readme
    before, _, rest = (ROOT / "README.md").read_text().partition("## Performance")
    assert readme.startswith(before) and readme.endswith(rest[rest.index("\n", rest.index("| Three data centres")) :])
    page.update(results, root)
    assert ((root / page.PAGE).read_text(), (root / "README.md").read_text()) == (text, readme)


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
