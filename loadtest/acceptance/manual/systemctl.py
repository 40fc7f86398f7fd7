"""The sandbox's `systemctl`: runs the `ExecStart` of the units in deploy/systemd and waits until they are ready."""

import os
import pathlib
import pwd
import re
import signal
import socket
import subprocess
import sys
import time

UNITS = pathlib.Path(__file__).resolve().parents[3] / "deploy/systemd"

# All machines share /run and /var/log.
PREFIX = "" if socket.gethostname() == "paris" else f"{socket.gethostname()}."


def running(unit: str) -> int | None:
    try:
        pid = int(pathlib.Path(f"/run/{PREFIX}{unit}.pid").read_text())
        state = pathlib.Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except (FileNotFoundError, ProcessLookupError):
        return None
    return None if state == "Z" else pid


def start(unit: str) -> None:
    if running(unit):
        return
    name, at, instance = unit.partition("@")
    text = (UNITS / f"{name}{at}.service").read_text().replace("%i", instance)
    service = dict(re.findall(r"(?m)^(\w+)=(.*)$", text))
    command = service["ExecStart"]
    if pwd.getpwnam(service["User"]).pw_uid != 0:
        command = f"setpriv --reuid={service['User']} --regid={service['Group']} --init-groups {command}"
    address = f"/run/{unit}.{os.getpid()}.notify"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notices, open(f"/var/log/{PREFIX}{unit}.log", "ab") as log:
        notices.bind(address)
        pathlib.Path(address).chmod(0o777)
        notices.settimeout(0.1)
        # Like a service, the daemon does not inherit the variables of the operator's shell.
        environment = {"PATH": os.environ["PATH"]}
        environment["NOTIFY_SOCKET"] = address
        if (settings := pathlib.Path(f"/run/{unit}.env")).exists():
            environment.update(line.split("=", 1) for line in settings.read_text().splitlines())
        daemon = subprocess.Popen(
            command.split(), env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
        )
        pathlib.Path(f"/run/{PREFIX}{unit}.pid").write_text(str(daemon.pid))
        while daemon.poll() is None:
            try:
                if b"READY=1" in notices.recv(4096):
                    return
            except TimeoutError:
                continue
    sys.exit(f"{unit} exited with code {daemon.returncode}")


def stop(unit: str) -> None:
    if pid := running(unit):
        os.kill(pid, signal.SIGTERM)
    while running(unit):
        time.sleep(0.05)


def main() -> None:
    match sys.argv[1:]:
        case ["enable", "--now", *units] | ["start", *units]:
            for unit in units:
                start(unit)
        case ["enable", unit]:
            pathlib.Path(f"/var/lib/{unit}.enabled").touch()
        case ["is-enabled", "--quiet", unit]:
            sys.exit(not pathlib.Path(f"/var/lib/{unit}.enabled").exists())
        case ["is-active", "--quiet", unit]:
            sys.exit(not running(unit))
        case ["stop", unit]:
            stop(unit)
        case ["restart", unit]:
            stop(unit)
            start(unit)
        case ["reload", unit] if pid := running(unit):
            os.kill(pid, signal.SIGHUP)
        case _:
            sys.exit(f"the sandbox's systemctl cannot do this: {sys.argv[1:]}")


if __name__ == "__main__":
    main()
