"""Data whose secrets are random markers, so that a search of a node's files shows whether it stores plaintext."""

import base64
import contextlib
import hashlib
import json
import os
import pathlib
import secrets
from typing import Any

from conftest import wait_for
from hostile_store import HostileStore
from k2v_http import K2V
from machines import Gateways, Machine, parsed

BUCKET = "marked"


class Marked:
    """Markers are random and never repeat, so the nodes' compression stores them literally."""

    def __init__(self) -> None:
        # What each marker is, and the forms in which it could be stored.
        self.markers: dict[str, list[bytes]] = {}
        self.objects: dict[str, bytes] = {}
        self.metadata, self.tag, self.item = self.text("metadata"), self.text("tag"), self.binary("K2V value")
        statement = {"Effect": "Deny", "Principal": "*", "Action": "s3:PutObject"}
        resource = f"arn:aws:s3:::{BUCKET}/{self.text('policy')}"
        self.policy = {"Version": "2012-10-17", "Statement": [statement | {"Resource": resource}]}

    def text(self, name: str) -> str:
        marker = secrets.token_urlsafe(18)
        self.markers[name] = [marker.encode()]
        return marker

    def binary(self, name: str) -> bytes:
        self.markers[name] = [os.urandom(32)]
        return self.markers[name][0]

    def digest(self, name: str, digest: bytes) -> None:
        # Rows hold an array of numbers in MessagePack, where those from 128 on have a prefix.
        array = b"".join(bytes([byte] if byte < 128 else [0xCC, byte]) for byte in digest)
        self.markers[name] = [digest, array, digest.hex().encode(), base64.b64encode(digest)]

    def write(self, gateways: Gateways) -> None:
        s3 = gateways.client()
        s3.create_bucket(Bucket=BUCKET)
        self.markers["S3 secret"] = [gateways.s3["secret_key"].encode()]
        for name, filler in [("inline", b""), ("random", os.urandom(1_500_000)), ("compressible", bytes(1_500_000))]:
            body = self.objects[name] = self.binary(f"{name} body") + filler
            details = {"Metadata": {"note": self.metadata}, "Tagging": f"label={self.tag}", "ChecksumAlgorithm": "SHA256"}
            s3.put_object(Bucket=BUCKET, Key=name, Body=body, **details)
            self.digest(f"{name} ETag", hashlib.md5(body).digest())
            self.digest(f"{name} checksum", hashlib.sha256(body).digest())
        self.objects["multipart"] = self.upload(s3, "multipart", [5 << 20, 100], is_completed=True)
        self.upload(s3, "unfinished", [50_000], is_completed=False)
        s3.put_bucket_policy(Bucket=BUCKET, Policy=json.dumps(self.policy))
        assert K2V(gateways, BUCKET).put("notes", "first", self.item).status == 204

    def upload(self, s3: Any, key: str, sizes: list[int], is_completed: bool) -> bytes:
        created = s3.create_multipart_upload(Bucket=BUCKET, Key=key, Metadata={"note": self.text(f"{key} metadata")})
        upload, parts, whole = {"Bucket": BUCKET, "Key": key, "UploadId": created["UploadId"]}, [], b""
        for number, size in enumerate(sizes, 1):
            body = self.binary(f"{key} part {number}") + os.urandom(size)
            parts.append({"PartNumber": number, "ETag": s3.upload_part(**upload, PartNumber=number, Body=body)["ETag"]})
            self.digest(f"{key} part {number} ETag", hashlib.md5(body).digest())
            whole += body
        if is_completed:
            s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})
        return whole

    def attach_origin(self, machine: Machine, origin: HostileStore) -> None:
        origin.objects = {"fetched": self.binary("migrated body")}
        machine.ctl("bucket", "create", "moving")
        env = {"HAYLOFT_OTHER_SECRET": self.text("origin secret")}
        parsed(machine.run("--json", "bucket", "origin", "set", "moving", *origin.options, env=env))
        wait_for(lambda: machine.ctl("bucket", "origin", "status", "moving")["filled"])

    def check(self, gateways: Gateways) -> None:
        """Reads everything back."""
        s3 = gateways.client()
        for key, body in self.objects.items():
            assert s3.get_object(Bucket=BUCKET, Key=key)["Body"].read() == body, key
            assert s3.get_object(Bucket=BUCKET, Key=key, Range="bytes=5-9000")["Body"].read() == body[5:9001], key
        head = s3.head_object(Bucket=BUCKET, Key="random", ChecksumMode="ENABLED")
        assert head["Metadata"] == {"note": self.metadata}
        assert head["ETag"] == f'"{hashlib.md5(self.objects["random"]).hexdigest()}"'
        assert base64.b64decode(head["ChecksumSHA256"]) == hashlib.sha256(self.objects["random"]).digest()
        assert s3.get_object_tagging(Bucket=BUCKET, Key="inline")["TagSet"] == [{"Key": "label", "Value": self.tag}]
        (upload,) = s3.list_multipart_uploads(Bucket=BUCKET)["Uploads"]
        assert len(s3.list_parts(Bucket=BUCKET, Key="unfinished", UploadId=upload["UploadId"])["Parts"]) == 1
        assert json.loads(s3.get_bucket_policy(Bucket=BUCKET)["Policy"]) == self.policy
        assert K2V(gateways, BUCKET).values("notes", "first") == [self.item]

    def found_on(self, *machines: Machine) -> set[str]:
        """The markers that are in any file or log of these machines."""
        files: list[pathlib.Path] = []
        for machine in machines:
            files += [*machine.dir.rglob("*"), machine.log("storage"), machine.log("gateway")]
        found = set[str]()
        for file in filter(pathlib.Path.is_file, files):
            # A running node deletes files.
            with contextlib.suppress(FileNotFoundError):
                content = file.read_bytes()
                found |= {name for name, forms in self.markers.items() if any(form in content for form in forms)}
        return found
