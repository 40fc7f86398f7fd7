"""The directory of a `hayloft server` of release 0.4: absolute paths, a declared key, a mirror and a recovery point.

To make the archive, build that release, set a neutral host name, and run

    HAYLOFT_BIN=DIRECTORY_OF_ITS_PROGRAMS python released_0_4.py released/0.4.tar.xz
"""

import datetime
import json
import pathlib
import subprocess
import sys
import tempfile

from released_home import pattern
from test_server import USER, Server

# That release stores the space.
SECRET = "for tests only "
DECLARED = {"HAYLOFT_ACCESS_KEY": USER, "HAYLOFT_SECRET_KEY": SECRET, "HAYLOFT_BUCKETS": "photos"}
OBJECTS = {f"été/{size}": pattern(size, size) for size in (0, 100, 40_000, 1_200_000)}
DELETED = pattern(50_000, 1)


def ports(server: Server) -> list[str]:
    return [port for option in server.options if (port := option.rpartition(":")[2]).isdigit()]


def main() -> None:
    with tempfile.TemporaryDirectory() as top:
        server = Server(pathlib.Path(top) / "paris")
        server.options.append("--capacity=1G")
        s3 = server.start(**DECLARED, HAYLOFT_NAME="paris").ready().client(USER, SECRET)
        for key, body in {**OBJECTS, "deleted": DELETED}.items():
            s3.put_object(Bucket="photos", Key=key, Body=body)
        server.run("recovery-points", "take")
        point = datetime.datetime.now(datetime.UTC).isoformat()
        s3.delete_object(Bucket="photos", Key="deleted")
        server.stop()
        held = {"dir": str(server.dir), "ports": ports(server), "point": point}
        (server.dir.parent / "held.json").write_text(json.dumps(held, indent=1))
        options = ["--sparse", "--hole-detection=raw", "--numeric-owner", "--use-compress-program=xz -9"]
        subprocess.run(["tar", *options, "-cf", sys.argv[1], "-C", top, "paris", "held.json"], check=True)


if __name__ == "__main__":
    main()
