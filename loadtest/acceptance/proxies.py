"""Runs the manual's recipes for reverse proxies, on loopback and without TLS."""

import contextlib
import os
import pathlib
import re
import shutil
import subprocess
import time
import urllib.request
from collections.abc import Iterator

import manual_pages
from paths import ROOT
from ports import free_port

PROGRAMS = ["caddy", "haproxy", "nginx", "traefik"]
START_SECONDS = 30


def find(program: str) -> str | None:
    return shutil.which(program) or shutil.which(program, path="/usr/sbin")


def recipes(language: str) -> list[str]:
    blocks = manual_pages.blocks((ROOT / "deploy/docs/proxies.md").read_text())
    return [block.text for block in blocks if block.language == language]


def with_gateways(text: str, ports: list[int]) -> str:
    """Repeats each line about the first gateway for every port, and removes those about the others."""

    def lines(first: re.Match[str]) -> str:
        line = first[0].replace("gateway1:3900", "127.0.0.1:PORT").replace("gateway1", "gPORT")
        return "".join(line.replace("PORT", str(port)) for port in ports)

    return re.sub(r".*gateway1:3900.*\n", lines, re.sub(r".*gateway[23]:3900.*\n", "", text))


def configure(program: str, directory: pathlib.Path, address: str, gateways: list[int]) -> list[str]:
    """Writes the configuration, and returns the program's arguments."""
    file = directory / f"{program}.yml"
    if program == "caddy":
        (site,) = recipes("caddyfile")
        host, port = address.split(":")
        text = "{\nadmin off\nauto_https off\n}\n" + site.replace("s3.example.org {", f":{port} {{\nbind {host}")
        arguments = ["run", "--adapter", "caddyfile", "--config", str(file)]
    elif program == "haproxy":
        # The addresses need no resolver.
        text = re.sub(r"resolvers system|parse-resolv-conf", "", (ROOT / "deploy/compose/haproxy.cfg").read_text())
        text, arguments = text.replace("bind :3900", f"bind {address}"), ["-db", "-f", str(file)]
    elif program == "nginx":
        single, balancing = recipes("nginx")
        single = re.sub(r".*ssl_certificate.*\n", "", single.replace("127.0.0.1", "gateway1"))
        text = re.sub(r"listen .*;", f"listen {address};", balancing if len(gateways) > 1 else single)
        paths = "".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        text = f"daemon off; master_process off; pid pid; events {{}} http {{ access_log off; {paths}\n{text}}}"
        arguments = ["-p", str(directory), "-e", "error.log", "-c", str(file)]
    else:
        text, routes = recipes("yaml")
        routes = routes.replace("s3.example.org", "127.0.0.1").replace("tls: {}", "")
        (directory / "hayloft.yml").write_text(with_gateways(routes, gateways))
        text = text.replace(":443", address).replace("/etc/traefik", str(directory))
        text += "global: { checkNewVersion: false, sendAnonymousUsage: false }\n"
        arguments = [f"--configFile={file}"]
    file.write_text(with_gateways(text, gateways))
    return arguments


def is_ready(port: int) -> bool:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with contextlib.suppress(OSError), opener.open(f"http://127.0.0.1:{port}/health/ready", timeout=5):
        return True
    return False


@contextlib.contextmanager
def load_balancer(program: str, directory: pathlib.Path, gateways: list[int]) -> Iterator[int]:
    """Runs the documented configuration before the gateways on these ports, and yields its own port."""
    port, log = free_port(), directory / f"{program}.log"
    command = [find(program) or program, *configure(program, directory, f"127.0.0.1:{port}", gateways)]
    environment = {"PATH": os.environ["PATH"], "HOME": str(directory)}
    with log.open("wb") as output, subprocess.Popen(command, env=environment, stdout=output, stderr=output) as process:
        try:
            deadline = time.monotonic() + START_SECONDS
            while not is_ready(port):
                assert process.poll() is None and time.monotonic() < deadline, log.read_text()
                time.sleep(0.1)
            yield port
        finally:
            process.kill()
