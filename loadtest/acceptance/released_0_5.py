"""The directory of a `hayloft server` of release 0.5: a recovery point, and accepted warnings of both kinds.

To make the archive, build that release, set a neutral host name, and run

    HAYLOFT_BIN=DIRECTORY_OF_ITS_PROGRAMS python released_0_5.py released/0.5.tar.xz
"""

import datetime
import functools
import json
import pathlib
import shutil
import subprocess
import sys
import tempfile
from typing import Any

from released_0_4 import DELETED, OBJECTS, ports
from shares import eventually
from test_server import KEY, Server

# Words of each accepted warning: a standing risk, one whose text has a name and numbers, and an incident.
ACCEPTED = ["recovery key is still on", "has a capacity of", "was rolled back"]


def warnings(server: Server) -> list[dict[str, Any]]:
    details: list[dict[str, Any]] = json.loads(server.run("--json", "status"))["health"].get("warningDetails", [])
    return details


def accept(server: Server, topic: str) -> None:
    [warning] = [warning for warning in warnings(server) if topic in warning["what"]]
    server.run("accept", warning["id"])


def roll_back_database(server: Server) -> None:
    database, copy = server.dir / "var/lib/hayloft/meta/db", server.dir.with_name("db")
    server.stop()
    subprocess.run(["cp", "-a", database, copy], check=True)
    server.start().ready().stop()
    shutil.rmtree(database)
    copy.rename(database)
    server.start().ready()


def main() -> None:
    with tempfile.TemporaryDirectory() as top:
        server = Server(pathlib.Path(top) / "paris")
        server.options.append("--capacity=1G")
        try:
            s3 = server.start(**KEY, HAYLOFT_BUCKETS="photos", HAYLOFT_NAME="paris").ready().client()
            for key, body in {**OBJECTS, "deleted": DELETED}.items():
                s3.put_object(Bucket="photos", Key=key, Body=body)
            roll_back_database(server)
            server.run("layout", "assign", "paris", "--capacity", "9MB")
            server.run("layout", "apply", "--version", "2")
            server.run("layout", "wait")
            for topic in ACCEPTED:
                eventually(functools.partial(accept, server, topic))
            server.run("recovery-points", "take")
            point = datetime.datetime.now(datetime.UTC).isoformat()
            server.client().delete_object(Bucket="photos", Key="deleted")
            eventually(lambda: server.run("health", "--strict"))
        finally:
            server.stop()
        held = {"dir": str(server.dir), "ports": ports(server), "point": point}
        (server.dir.parent / "held.json").write_text(json.dumps(held, indent=1))
        options = ["--sparse", "--hole-detection=raw", "--numeric-owner", "--use-compress-program=xz -9"]
        subprocess.run(["tar", *options, "-cf", sys.argv[1], "-C", top, "paris", "held.json"], check=True)


if __name__ == "__main__":
    main()
