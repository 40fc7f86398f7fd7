"""Turns a run's JSON files into the tables and charts of the benchmarks page, and the README's headline.

A block of the page lies between `<!-- generated: NAME -->` and `<!-- end -->`.
A block whose results are missing is left as it is.
"""

import json
import pathlib
import re
from collections.abc import Callable
from dataclasses import dataclass
from statistics import median

from .chart import Bar, Panel, number, svg
from .clusters import BenchmarkError, Json

PAGE = pathlib.Path("loadtest/docs/benchmarks.md")
LINK_MB_PER_SECOND = 125
STORES = {
    "hayloft": "Hayloft",
    "unencrypted": "Hayloft, unencrypted",
    "garage": "Garage",
    "minio": "MinIO",
    "seaweedfs": "SeaweedFS",
    "hayloft-http": "Encrypted, HTTP",
    "hayloft-tls": "Encrypted, TLS",
    "unencrypted-http": "Unencrypted, HTTP",
    "unencrypted-tls": "Unencrypted, TLS",
}
OTHER_STORES = {"garage", "minio", "seaweedfs"}
SYNCED = {"yes": "Everything", "content": "Content only", "no": "Nothing"}
OPERATIONS = {"put": "PUT", "upload": "PUT", "get": "GET", "download": "GET"}
SMALL_PUT, SMALL_GET, LARGE_PUT, LARGE_GET = "put/1KiB/c64", "get/1KiB/c64", "upload/64MiB/c4", "download/64MiB/c4"
CHARTED_OPERATIONS = {"ListBuckets", "ListObjects", "PutObject", "GetObject", "RemoveObject", "PutObject 1 MiB"}
FULL_NODE_STEPS = {
    "store": "Store the blocks",
    "settle": "Repair the tables, and wait for all copies",
    "verify": "[`verify`](../../storage/docs/verify.md)",
    "scrub": "Scrub one node",
    "recovery_point": "Take a recovery point",
    "start": "Start one node after a clean stop",
    "crash_start": "Start one node after a crash",
    "crash_scan": "Its background scan after the crash",
    "catch_up": "Start one node, and fetch the 1 % that it missed",
    "rotation": "Rotate the keys",
    "delete_half": "Delete half",
    "layout_change": "Replace a node, after that deletion",
}

Read = Callable[[str], Json]


@dataclass(frozen=True)
class Block:
    text: str
    chart_title: str = ""
    panels: tuple[Panel, ...] = ()


def table(rows: list[list[str]]) -> str:
    rule = ["---", *["---:"] * (len(rows[0]) - 1)]
    return "\n".join(f"| {' | '.join(row)} |" for row in [rows[0], rule, *rows[1:]])


def title(case: str) -> str:
    """`put/1KiB/c64` as `PUT 1 KiB, 64 clients`."""
    if is_listing(case):
        return f"List {int(case.removeprefix('list/')):,} keys, 1 client"
    parts = re.fullmatch(r"(put|get|upload|download)/(\d+)(\w+)/c(\d+)(/again)?", case)
    if not parts:
        raise BenchmarkError(f"the page has no row for the case {case}: add it to benchmarks/page.py")
    return f"{OPERATIONS[parts[1]]} {parts[2]} {parts[3]}, {parts[4]} clients" + (", repeated" if parts[5] else "")


def is_listing(case: str) -> bool:
    return case.startswith("list/")


def is_stream(case: str) -> bool:
    return case.startswith(("upload/", "download/"))


def rounds(store: Json, case: str) -> list[Json]:
    found = [each for each in store["cases"] if each["name"] == case]
    # Another store's failed requests are shown in the table. Hayloft's are a bug.
    has_errors = store["name"] not in OTHER_STORES and any(each["errors"] for each in found)
    if not found or store.get("failures") or has_errors:
        raise BenchmarkError(f"{store['name']} has failures, or no result for {case}: measure it again")
    return found


def rate(store: Json, case: str) -> float:
    return float(median(each["mb_per_second" if is_stream(case) else "ops_per_second"] for each in rounds(store, case)))


def cell(store: Json, case: str) -> str:
    cpu_ms = median(each["usage"]["daemons"]["cpu_us_per_op"] for each in rounds(store, case)) / 1000
    if is_listing(case):
        figure = f"{number(rate(store, case) * int(case.removeprefix('list/')))} keys/s"
    else:
        figure = f"{number(rate(store, case))}{' MB/s' if is_stream(case) else '/s'}"
    text = f"{figure} ({number(cpu_ms)} ms)"
    failed = sum(each["errors"] for each in rounds(store, case))
    return f"{text}, {failed} failed" if failed else text


def heading(store: Json) -> str:
    version = re.search(r"\d{4}-\d\d-\d\d|\d+(\.\d+)+", store["version"]) if store["name"] in OTHER_STORES else None
    return STORES[store["name"]] + (f" {version[0]}" if version else "")


def comparison(result: Json, chart_title: str) -> Block:
    stores = result["stores"]
    rows = [["", *map(heading, stores)]]
    if all("promise" in store for store in stores):
        rows.append(["Synced before the response", *(SYNCED[store["promise"]["synced"]] for store in stores)])
    for case in dict.fromkeys(each["name"] for store in stores for each in store["cases"]):
        rows.append([title(case), *(cell(store, case) for store in stores)])
    peaks = (max(each["usage"]["daemons"]["peak_mib"] for each in store["cases"]) for store in stores)
    rows.append(["Peak memory of all servers", *(f"{number(peak)} MiB" for peak in peaks)])
    panels = (
        Panel(
            title(case),
            "MB/s" if is_stream(case) else "requests/s",
            [Bar(STORES[store["name"]], rate(store, case), store["name"] not in OTHER_STORES) for store in stores],
        )
        for case in (SMALL_PUT, SMALL_GET, LARGE_PUT, LARGE_GET)
    )
    return Block(table(rows), f"{chart_title}; longer bars are better", tuple(panels))


def spread(values: list[float], unit: str) -> list[str]:
    """The cells for the median and the range of the rounds."""
    extremes = f"{number(min(values))} to {number(max(values))}" if len(values) > 1 else "One run"
    return [f"{number(median(values))} {unit}", extremes]


@dataclass(frozen=True)
class Uploads:
    """The rounds of one client, uplink and store in `home_links`."""

    mib: int
    rounds: list[Json]

    @property
    def share(self) -> float:
        """The median percentage of the uplink that carried payload. A failed round counts as zero."""
        mbit = (self.mib << 20) * 8 / 1e6
        shares = (0 if each["error"] else mbit / each["seconds"] / each["uplink_mbit"] for each in self.rounds)
        return 100 * float(median(shares))

    @property
    def failures(self) -> int:
        return sum(bool(each["error"]) for each in self.rounds)

    def share_cell(self) -> str:
        failed = f"{self.failures} of {len(self.rounds)} failed"
        if not self.share:
            return failed
        return f"{self.share:.0f} %" + (f", {failed}" if self.failures else "")

    def sent_cell(self) -> str:
        sent = [each["sent_bytes"] for each in self.rounds]
        first, total = median(homes[0] for homes in sent), median(sum(homes) for homes in sent)
        return f"{first / (self.mib << 20):.2f} ({total / (self.mib << 20):.2f})"


def uploads_by_uplink(result: Json) -> dict[int, dict[str, dict[str, Uploads]]]:
    """Grouped by uplink, then client, then store."""
    uplinks: dict[int, dict[str, dict[str, Uploads]]] = {}
    for each in result["uploads"]:
        stores = uplinks.setdefault(each["uplink_mbit"], {}).setdefault(each["client"], {})
        stores.setdefault(each["store"], Uploads(result["mib"], [])).rounds.append(each)
    return uplinks


def home_links(read: Read) -> Block:
    rows = [["Client and uplink", "Share of the uplink: Hayloft", "Garage", "Bytes sent per byte: Hayloft", "Garage"]]
    panels = []
    for mbit, clients in uploads_by_uplink(read("home_links")).items():
        bars = []
        for client, stores in clients.items():
            pair = stores["hayloft"], stores["garage"]
            rows.append([f"{client}, {mbit} Mbit/s", *map(Uploads.share_cell, pair), *map(Uploads.sent_cell, pair)])
            bars += [
                Bar(f"{client} to {STORES[name]}", each.share, name == "hayloft", "" if each.share else each.share_cell())
                for name, each in stores.items()
            ]
        panels.append(Panel(f"Uplinks of {mbit} Mbit/s", "% of the uplink", bars))
    conditions = "Congestion control: BBR. Open ports: one for Hayloft, with routers that keep ports; three for Garage."
    return Block(f"{table(rows)}\n\n{conditions}", "Upload rate on home links; longer bars are better", tuple(panels))


def distance(read: Read) -> Block:
    result = read("distance")
    download = result["download_mb_per_second"]
    shares = [100 * each / LINK_MB_PER_SECOND for each in download]
    rows = [
        ["Request", "Median", "Range of the rounds"],
        ["One PUT of 64 KiB", *spread(result["small_put_round_trips"], "round trips")],
        ["One PUT of 64 MiB, the first large one", *spread(result["first_put_seconds"], "s")],
        ["One PUT of 64 MiB, directly after another", *spread(result["put_seconds"], "s")],
        ["One PUT of 1 GiB", *spread(result["upload_mb_per_second"], "MB/s")],
        ["One GET of 1 GiB, with no replica in the gateway's zone", *spread(download, "MB/s")],
        ["The same, as a share of the link", *spread(shares, "%")],
    ]
    settings = ", ".join(f"`{setting}`" for setting in result["sysctl"]) or "the kernel's defaults"
    return Block(f"{table(rows)}\n\nTCP settings of the hosts: {settings}.")


DISTANT_READS = {
    "head": "HEAD",
    "again": "GET of 1 MiB, again",
    "crowd": "32 first GETs of that object at once, in all",
    "column": "One column of 0.5 MB from a Snappy Parquet file of 20 MB",
    "ranges": "Each of 128 consecutive ranges of 64 KiB",
    "not_modified": "GET that gets 304",
    "anonymous": "Anonymous GET that gets 403",
    "small_head": "With a local copy: HEAD of 16 kB",
    "small_get": "With a local copy: GET of 16 kB",
    "listing": "With a local copy: a listing of 1,000 keys, bytes per key",
}


def distant_reads(read: Read) -> Block:
    result = read("distant_reads")

    def cell(figures: Json) -> str:
        unit, name = next((each for each in ((1e6, "MB"), (1e3, "kB")) if figures["bytes"] >= each[0]), (1, "B"))
        return f"{number(figures['bytes'] / unit)} {name}, {number(figures['ms'])} ms"

    rows = [[name, cell(result["hayloft"][case]), cell(result["garage"][case])] for case, name in DISTANT_READS.items()]
    return Block(table([["Bytes that other homes send, and median time", "Hayloft", "Garage"], *rows]))


def wan(read: Read) -> Block:
    result, stores = read("wan"), ("hayloft", "garage", "minio")
    rows, panels = [[f"Mean latency; R is {result['round_trip_ms']:.0f} ms", *(STORES[name] for name in stores)]], []
    for operation in result["operations"]:
        if any(each["errors"] for each in operation["stores"].values()):
            raise BenchmarkError(f"calls of {operation['name']} have failed: measure them again")
        means = {name: operation["stores"][name]["mean_ms"] for name in stores if name in operation["stores"]}
        cells = {name: f"{number(ms)} ms ({ms / result['round_trip_ms']:.1f} R)" for name, ms in means.items()}
        rows.append([operation["name"], *(cells.get(name, "Not measured") for name in stores)])
        if operation["name"] in CHARTED_OPERATIONS:
            bars = [Bar(STORES[name], ms, name == "hayloft") for name, ms in means.items()]
            panels.append(Panel(operation["name"], "milliseconds, sites 100 ms apart", bars))
    return Block(table(rows), "Latency on six nodes in three data centres; shorter bars are better", tuple(panels))


def thin_uplink(read: Read) -> Block:
    result = read("thin_uplink")
    states = {"idle": "Idle uplink", "busy": "Beside an upload"}
    figures = {"median": "Median PUT of 1 KiB", "max": "Slowest PUT of 1 KiB"}
    rows, panels = [["", "Median", "Range of the rounds"]], []
    for figure, name in figures.items():
        series = {label: result[f"{state}_{figure}_ms"] for state, label in states.items()}
        rows += [[f"{name}, {label.lower()}", *spread(values, "ms")] for label, values in series.items()]
        panels.append(Panel(name, "milliseconds", [Bar(label, median(values)) for label, values in series.items()]))
    rows.append(["Rate of the upload", *spread(result["bulk_mb_per_second"], "MB/s")])
    return Block(table(rows), "Latency on a 10 Mbit/s uplink; shorter bars are better", tuple(panels))


def photos(read: Read) -> Block:
    result = read("photos")
    one, three = result["one_node_seconds"], result["three_copies_seconds"]
    ratios = [slow / fast for slow, fast in zip(three, one, strict=True)]
    rows = [
        ["600 photos, 4 transfers", "Median", "Range of the rounds"],
        ["One node", *spread(one, "s")],
        ["Three copies", *spread(three, "s")],
        ["Three copies, relative to one node", *spread(ratios, "times")],
    ]
    return Block(table(rows))


def memory(read: Read) -> Block:
    result = read("memory")
    rows = [[f"16 {kind}s of 1 GiB", f"{result[f'{kind}_mib'][0]} MiB"] for kind in ("upload", "download")]
    return Block(table([["Concurrent transfers", "The gateway's peak memory"], *rows]))


def full_node(read: Read, section: str = "full_node") -> Block:
    result = read(section)
    heads = ["Time", "CPU of all nodes", "RPC traffic", "Peak memory of a node since its start", "Metadata of a node"]
    rows = [[f"Step, with {result['blocks']:,} blocks per node", *heads]]
    for name, step in result["steps"].items():
        if name not in FULL_NODE_STEPS:
            raise BenchmarkError(f"the page has no row for the step {name}: add it to benchmarks/page.py")
        sizes = (f"{step[figure]:,} MiB" for figure in ("peak_mib", "metadata_mib"))
        times = (f"{step[figure]:,.1f} s" for figure in ("seconds", "cpu_seconds"))
        rows.append([FULL_NODE_STEPS[name], *times, f"{step['traffic_mb']:,.1f} MB", *sizes])
    return Block(table(rows))


BLOCKS: dict[str, Callable[[Read], Block]] = {
    "home_links": home_links,
    "stores": lambda read: comparison(read("stores"), "Throughput with three copies"),
    "one_node": lambda read: comparison(read("one_node"), "Throughput of one node"),
    "tls": lambda read: comparison(read("tls"), "Throughput with and without encryption and TLS"),
    "distance": distance,
    "distant_reads": distant_reads,
    "wan": wan,
    "thin_uplink": thin_uplink,
    "photos": photos,
    "memory": memory,
    "full_node": full_node,
    "large_node": lambda read: full_node(read, "large_node"),
}


def share_range(clients: dict[str, dict[str, Uploads]], store: str) -> str:
    """A store's shares of the uplink over all clients, and the clients that failed."""
    uploads = {client: stores[store] for client, stores in clients.items()}
    shares = sorted({round(each.share) for each in uploads.values() if each.share})
    parts = [f"{shares[0]} to {shares[-1]} %"] if len(shares) > 1 else [f"{share} %" for share in shares]
    parts += [f"{client} failed {each.failures} of {len(each.rounds)}" for client, each in uploads.items() if each.failures]
    return ", ".join(parts)


def headline(read: Read) -> str:
    """The README's section "Performance", down to the row for three data centres."""
    hayloft = next(store for store in read("stores")["stores"] if store["name"] == "hayloft")
    small_put, small_get, large_put, large_get = (
        number(rate(hayloft, case)) for case in (SMALL_PUT, SMALL_GET, LARGE_PUT, LARGE_GET)
    )
    round_trips, seconds = (median(read("distance")[name]) for name in ("small_put_round_trips", "put_seconds"))
    homes = "\n".join(
        f"| Uploads by {', '.join(clients)}; three homes with {mbit} Mbit/s uplinks (emulated; one open port, BBR) "
        f"| Share of the uplink: {share_range(clients, 'hayloft')} (Garage: {share_range(clients, 'garage')}) |"
        for mbit, clients in uploads_by_uplink(read("home_links")).items()
    )
    return f"""\
Measured on one two-core virtual machine that the client, the gateway and all storage nodes share, with three synced, encrypted copies. The
[benchmarks]({PAGE}) have the method, the [cost of encryption]({PAGE}#encryption), and the same cases for Garage, MinIO and SeaweedFS.

| Case | Result |
| --- | --- |
{homes}
| 1 KiB objects, 64 clients | {small_put} PUT/s, {small_get} GET/s |
| 64 MiB objects, 4 clients | {large_put} MB/s up, {large_get} MB/s down |
| Three data centres 100 ms apart (emulated) | A PUT takes {round_trips:.1f} round trips for 64 KiB, and {seconds:.1f} s for 64 MiB |
"""  # noqa: E501


def replace(text: str, pattern: str, content: str) -> str:
    """Replaces what lies between the pattern's two groups."""
    text, count = re.subn(pattern, lambda found: found[1] + content + found[2], text, flags=re.DOTALL)
    if count != 1:
        raise BenchmarkError(f"a page has {count} places that match {pattern}, but needs one: restore its markers")
    return text


def update(results: pathlib.Path, root: pathlib.Path) -> list[str]:
    """Rewrites the pages and charts of the repository at `root`, or none on an error. Returns a line per skipped block."""

    def read(name: str) -> Json:
        result: Json = json.loads((results / f"{name}.json").read_text())
        if result.get("smoke"):
            raise BenchmarkError(f"{name}.json comes from a run with --smoke: measure it at full size")
        return result

    page, readme = root / PAGE, root / "README.md"
    files, skipped = {page: page.read_text()}, []
    for name, generate in BLOCKS.items():
        try:
            block = generate(read)
        except FileNotFoundError as missing:
            skipped.append(f"{name} is unchanged: there is no {missing.filename}")
            continue
        content = f"\n{block.text}\n\n"
        if block.panels:
            files[page.parent / "charts" / f"{name}.svg"] = svg(block.chart_title, list(block.panels))
            content = f"\n![{block.chart_title}](charts/{name}.svg)\n{content}"
        files[page] = replace(files[page], rf"(<!-- generated: {name} -->\n).*?(<!-- end -->)", content)
    try:
        files[readme] = replace(
            readme.read_text(), r"(\n## Performance\n\n).*?\| Three data centres [^\n]*\n()", headline(read)
        )
    except FileNotFoundError as missing:
        skipped.append(f"the README is unchanged: there is no {missing.filename}")
    for path, text in files.items():
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
    return skipped
