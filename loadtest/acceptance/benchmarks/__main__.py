"""Takes one measurement, or regenerates the benchmarks page from the results. `loadtest/benchmarks.sh` runs both."""

import argparse
import json
import pathlib
import signal
import sys
import tempfile

from . import page
from .background import background
from .clusters import BenchmarkError
from .distant_reads import distant_reads
from .full_node import full_node, large_node
from .home_links import home_links
from .measure import Plan, distance, extract, memory, photos, thin_uplink, tls
from .restore import recently_deleted, restore, restore_prefix
from .retire import retire
from .slow_clients import reverse_proxies, slow_clients

ROOT = pathlib.Path(__file__).resolve().parents[3]
MEASUREMENTS = {
    each.__name__: each
    for each in (
        home_links,
        distance,
        distant_reads,
        background,
        thin_uplink,
        slow_clients,
        reverse_proxies,
        photos,
        retire,
        memory,
        tls,
        extract,
        restore,
        restore_prefix,
        recently_deleted,
        full_node,
        large_node,
    )
}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python3 -m benchmarks", description=__doc__)
    parser.add_argument("command", choices=[*MEASUREMENTS, "page"])
    parser.add_argument("results", type=pathlib.Path, help="the directory of the run's JSON files")
    parser.add_argument("--smoke", action="store_true", help="tiny sizes and one round, to check that a measurement works")
    parser.add_argument("--sysctl", action="append", default=[], metavar="NAME=VALUE", help="for the emulated hosts")
    arguments = parser.parse_args()
    if arguments.command == "page":
        print("\n".join([*page.update(arguments.results, ROOT), f"wrote {page.PAGE}"]))
        return
    file = arguments.results / f"{arguments.command}.json"
    arguments.results.mkdir(parents=True, exist_ok=True)
    # A failed measurement must not leave an earlier run's figures for the page.
    file.unlink(missing_ok=True)
    with tempfile.TemporaryDirectory(prefix="hayloft-benchmark-") as work:
        plan = Plan(pathlib.Path(work), arguments.smoke, [f"--sysctl={setting}" for setting in arguments.sysctl])
        result = MEASUREMENTS[arguments.command](plan)
    file.write_text(json.dumps({**result, "smoke": plan.smoke, "sysctl": arguments.sysctl}, indent=1))
    if arguments.command == "home_links":
        print(page.home_links(lambda _: result).text)
    else:
        print(page.comparison(result, "").text if "stores" in result else json.dumps(result))


if __name__ == "__main__":
    # Like Ctrl-C, SIGTERM stops the clusters and unmounts the disks.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        main()
    except BenchmarkError as error:
        sys.exit(f"error: {error}")
