"""Links between the daemons of a cluster that can be cut: what `hayloft dev --fronts` is for.

Every connection to a storage node passes here. A cut link is silent: bytes are held, nothing is reset; healed, they go on.
Who connects is told from /proc, by the configuration file on its command line.
"""

import collections
import json
import os
import pathlib
import socket
import threading
import time


def target(fd: pathlib.Path) -> str | None:
    """None if it was closed meanwhile. That must not hide the daemon's other sockets, which would then pass a cut."""
    try:
        return os.readlink(fd)
    except OSError:
        return None


def owner(port):
    """The name of the daemon that has the connection from this local port."""
    wanted = f"{port:04X}"
    inodes = set()
    for line in pathlib.Path("/proc/net/tcp").read_text().splitlines()[1:]:
        fields = line.split()
        if fields[1].split(":")[1] == wanted:
            inodes.add(f"socket:[{fields[9]}]")
    for process in pathlib.Path("/proc").glob("[0-9]*"):
        try:
            command = (process / "cmdline").read_bytes().split(b"\0")
            configs = [pathlib.Path(os.fsdecode(word)) for word in command if word.endswith(b"config.toml")]
            if configs and any(target(fd) in inodes for fd in (process / "fd").iterdir()):
                return configs[0].parent.name
        except OSError:
            pass  # It ended, or is not ours.
    return None


class Links:
    """Listens at the fronts of the cluster in `directory` as soon as it names them."""

    def __init__(self, directory):
        self.file = pathlib.Path(directory) / "fronts.json"
        self.changed = threading.Condition()
        self.cuts = set()
        self.over = False
        self.sent = collections.Counter()  # Bytes, by sender and receiver.
        threading.Thread(target=self.begin, daemon=True).start()

    def begin(self):
        while not self.file.exists():
            time.sleep(0.02)
        for front in json.loads(self.file.read_text()):
            host, port = front["front"].split(":")
            listener = socket.create_server((host, int(port)), backlog=128)
            threading.Thread(target=self.serve, args=(listener, front), daemon=True).start()

    def serve(self, listener, front):
        host, port = front["addr"].split(":")
        while True:
            client, (_, source) = listener.accept()
            threading.Thread(target=self.connect, args=(client, source, front["name"], (host, int(port))), daemon=True).start()

    def connect(self, client, source, to, addr):
        name = owner(source)
        self.wait(name, to)
        try:
            node = socket.create_connection(addr)
        except OSError:
            return client.close()
        for a, b, way in [(client, node, (name, to)), (node, client, (to, name))]:
            a.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            threading.Thread(target=self.pump, args=(a, b, *way), daemon=True).start()
        return None

    def wait(self, a, b):
        with self.changed:
            self.changed.wait_for(lambda: frozenset((a, b)) not in self.cuts)

    def pump(self, a, b, sender, receiver):
        try:
            while data := a.recv(65536):
                self.wait(sender, receiver)
                with self.changed:
                    self.sent[sender, receiver] += len(data)
                b.sendall(data)
            self.wait(sender, receiver)
        except OSError:
            pass
        for each in (a, b):
            try:
                each.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass

    def cut_off(self, zone, processes):
        """Cuts everything between a zone and the rest; both sides go on inside."""
        inside = {p["name"] for p in processes if p["zone"] == zone}
        outside = {p["name"] for p in processes if p["zone"] != zone}
        with self.changed:
            self.cuts |= {frozenset((a, b)) for a in inside for b in outside}
            self.changed.notify_all()

    def heal(self):
        with self.changed:
            self.cuts.clear()
            self.changed.notify_all()
