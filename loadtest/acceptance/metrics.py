"""What the daemons tell Prometheus."""

import re
import urllib.request

from conftest import Cluster


def scrape(url: str, timeout: float = 20) -> dict[str, float]:
    """Each family of metrics with the sum of its series."""
    with urllib.request.urlopen(f"{url}/metrics", timeout=timeout) as page:
        text = page.read().decode()
    families = dict.fromkeys(re.findall(r"^# TYPE (\S+)", text, re.MULTILINE), 0.0)
    for name, value in re.findall(r"^([a-zA-Z0-9_]+)(?:\{.*\})? (\S+)$", text, re.MULTILINE):
        family = name if name in families else name.rpartition("_")[0]
        families[family] += float(value)
    return families


def waiting_polls(cluster: Cluster) -> float:
    """At all gateways."""
    pages = [scrape(f"http://{gateway['admin_addr']}", timeout=60) for gateway in cluster.processes("gateway")]
    return sum(page["hayloft_k2v_waiting_polls"] for page in pages)
