"""Data that a release has written, and what it held: made by the released programs, read by every later one.

To make such an archive, build the release and run

    HAYLOFT_BIN=DIRECTORY_OF_ITS_PROGRAMS python released.py DIRECTORY_OF_ITS_PROGRAMS released/VERSION.tar.xz

This file writes and reads what release 0.1 can store; released_0_2.py and released_0_3.py add what came with those releases.
The data can contain the host name, so set a neutral one first, for example under `unshare --uts`.
"""

import hashlib
import json
import os
import pathlib
import subprocess
import sys
import tempfile
import time
from typing import Any

import released_0_2
import released_0_3
from k2v_http import K2V
from released_home import Home, pattern


def fill(home: Home) -> dict[str, str]:
    """Writes something of every kind; the key to read it with."""
    home.ctl("layout", "first", "--nodes", "1", "--capacity", "1G", "--zone", "home")
    key: dict[str, str] = home.ctl("key", "create", "reader")
    home.ctl("key", "create", "other")
    home.use(key)
    for bucket in ["photos", "empty"]:
        home.ctl("bucket", "create", bucket)
        home.ctl("bucket", "allow", bucket, "--read", "--write", "--owner", "--key", "reader")
    home.ctl("bucket", "alias", "photos", "bilder")
    home.ctl("bucket", "set-quotas", "photos", "--max-size", "1GiB", "--max-objects", "1000")
    home.ctl("bucket", "set-monotonic-reads", "photos", "on")
    s3 = home.client()
    sizes = [0, 1, 16 << 10, (16 << 10) + 1, 300_000, 64 * (64 << 10), 70 * (64 << 10) + 5]
    for seed, size in enumerate(sizes):
        s3.put_object(Bucket="photos", Key=f"sizes/{size}", Body=pattern(size, seed))
    s3.put_object(Bucket="photos", Key="random", Body=hashlib.shake_256(b"hay").digest(40_000))
    s3.put_object(
        Bucket="photos",
        Key="été/a b+c%41&<>\"'",
        Body=b"named",
        ContentType="text/plain; charset=utf-8",
        CacheControl="max-age=5",
        ContentDisposition="attachment",
        Metadata={"camera": "Leica"},
        ChecksumAlgorithm="SHA256",
    )
    for body in [b"first", b"second", b"third"]:
        s3.put_object(Bucket="photos", Key="overwritten", Body=body)
    s3.put_object(Bucket="photos", Key="once", Body=b"only", IfNoneMatch="*")
    s3.put_object(Bucket="photos", Key="deleted", Body=pattern(100_000, 90))
    s3.delete_object(Bucket="photos", Key="deleted")
    s3.copy_object(Bucket="photos", Key="copy", CopySource={"Bucket": "photos", "Key": "sizes/300000"})
    for name, completes in [("parts", True), ("open", False)]:
        upload = s3.create_multipart_upload(Bucket="photos", Key=name, Metadata={"in": "parts"})["UploadId"]
        parts = []
        for number, size in [(1, 5 << 20), (3, 70_000)]:
            part = {"Bucket": "photos", "Key": name, "UploadId": upload, "PartNumber": number}
            made = s3.upload_part(**part, Body=pattern(size, 100 + number))
            parts.append({"PartNumber": number, "ETag": made["ETag"]})
        if completes:
            done = {"Bucket": "photos", "Key": name, "UploadId": upload}
            s3.complete_multipart_upload(**done, MultipartUpload={"Parts": parts})
    k2v = K2V(home, "photos")
    for value in [b"one", b"two"]:
        assert k2v.put("p", "conflict", value).status == 204
    assert k2v.put("p", "", bytes(range(256)) * 100).status == 204
    for sort_key in ["gone", "changed"]:
        assert k2v.put("p", sort_key, b"old").status == 204
        token = k2v.get("p", sort_key).token
        changed = k2v.delete("p", sort_key, token) if sort_key == "gone" else k2v.put("p", sort_key, b"new", token)
        assert changed.status == 204
    assert k2v.put("", "é", b"x").status == 204
    return key


def look(home: Home) -> dict[str, Any]:
    """All that a client can see, without what changes by itself."""
    s3, seen = home.client(), dict[str, Any]()
    for item in s3.list_objects_v2(Bucket="photos")["Contents"]:
        got = s3.get_object(Bucket="photos", Key=item["Key"])
        headers = {name: value for name, value in got["ResponseMetadata"]["HTTPHeaders"].items()}
        for changing in ["date", "x-amz-request-id", "x-amz-id-2", "server", "connection"]:
            headers.pop(changing, None)
        seen[f"object {item['Key']}"] = [headers, hashlib.sha256(got["Body"].read()).hexdigest()]
        seen[f"listed {item['Key']}"] = [item["ETag"], item["Size"], item["LastModified"].isoformat()]
    for upload in s3.list_multipart_uploads(Bucket="photos")["Uploads"]:
        parts = s3.list_parts(Bucket="photos", Key=upload["Key"], UploadId=upload["UploadId"])["Parts"]
        seen[f"upload {upload['Key']}"] = [upload["UploadId"], [[p["PartNumber"], p["ETag"], p["Size"]] for p in parts]]
    k2v = K2V(home, "photos")
    for partition_key, sort_keys in [("p", ["conflict", "", "gone", "changed", "never"]), ("", ["é"])]:
        for sort_key in sort_keys:
            got = k2v.get(partition_key, sort_key, accept="application/json")
            seen[f"item {partition_key}/{sort_key}"] = [got.status, got.token, got.body.decode()]
    seen["keys"] = sorted(home.ctl("key", "list"), key=lambda key: str(key["id"]))
    for bucket in ["photos", "bilder", "empty"]:
        seen[f"bucket {bucket}"] = home.ctl("bucket", "info", bucket)
    return seen


def main() -> None:
    programs, archive = pathlib.Path(sys.argv[1]).resolve(), pathlib.Path(sys.argv[2]).resolve()
    with tempfile.TemporaryDirectory() as directory:
        data = pathlib.Path(directory) / "home/data"
        data.mkdir(parents=True)
        has_roster = archive.name not in ["0.1.tar.xz", "0.2.tar.xz"]
        home = released_0_3.create(programs, data) if has_roster else Home(programs, data)
        with released_0_2.origin_store() as origin, home:
            key = fill(home)
            # The parts of the finished upload go a little later.
            while home.ctl("bucket", "info", "photos")["unfinishedMultipartUploadParts"] != 2:
                time.sleep(1)
            held: dict[str, Any] = {"key": key}
            if archive.name != "0.1.tar.xz":
                credentials = released_0_2.fill(home, origin)
                held["0.2"] = {"credentials": credentials, "seen": released_0_2.look(home)}
            if has_roster:
                released_0_3.fill(home)
                held["0.3"] = released_0_3.look(home)
            held["seen"] = look(home)
            if "0.2" in held:
                released_0_2.write_and_crash(home)
        (data / "held.json").write_text(json.dumps(held, indent=1))
        archive.parent.mkdir(exist_ok=True)
        # Segments and journals are mostly zeros, and Python's tarfile cannot write sparse files.
        options = ["--sparse", "--hole-detection=raw", "--numeric-owner", "--use-compress-program=xz -9"]
        subprocess.run(["tar", *options, "-cf", archive, "-C", data.parent, "data"], check=True)
    print(f"{os.path.getsize(archive)} bytes")


if __name__ == "__main__":
    main()
