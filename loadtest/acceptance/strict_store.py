"""A mock S3 store with one bucket that checks signatures and checksums, and has versions, tags and multipart uploads."""

import base64
import email.utils
import hashlib
import re
import secrets
import threading
import time
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import parse_qsl, quote, quote_plus, urlencode
from xml.etree import ElementTree
from xml.sax.saxutils import escape

import boto3
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials
from hostile_store import HostileStore, Reply, Request, error

BUCKET = "photos"
TAGS, REDIRECT = "x-amz-tagging", "x-amz-website-redirect-location"
SSE, CLASS = "x-amz-server-side-encryption", "x-amz-storage-class"
CONTENT = ("content-type", "content-encoding", "content-language", "content-disposition", "cache-control", "expires")


@dataclass
class Version:
    """A delete marker has no ETag."""

    body: bytes = b""
    etag: str = ""
    headers: dict[str, str] = field(default_factory=dict)
    id: str = "null"
    modified: float = field(default_factory=time.time)


def xml(name: str, *children: str, **texts: object) -> str:
    texts = {tag: str(text).lower() if isinstance(text, bool) else text for tag, text in texts.items()}
    inner = "".join(f"<{tag}>{escape(str(text))}</{tag}>" for tag, text in texts.items())
    return f"<{name}>{inner}{''.join(children)}</{name}>"


def document(name: str, *children: str, **texts: object) -> Reply:
    return Reply(200, xml(name, *children, **texts).encode())


def pairs(body: bytes, element: str, first: str, second: str) -> list[tuple[str, str]]:
    found = ElementTree.fromstring(body).iterfind(f".//{{*}}{element}")
    return [(one.findtext(f"{{*}}{first}", ""), one.findtext(f"{{*}}{second}", "")) for one in found]


def signed_headers(request: Request) -> list[str]:
    return request.headers["authorization"].partition("SignedHeaders=")[2].partition(",")[0].split(";")


class StrictStore(HostileStore):
    """Follows the S3 API reference. A provider's profile overrides what differs."""

    region = "us-east-1"
    is_versioned = False
    # Prefixes of the request headers that are stored with an object.
    kept: tuple[str, ...] = (*CONTENT, "x-amz-meta-", TAGS, REDIRECT, SSE, CLASS)

    def __init__(self) -> None:
        super().__init__()
        # The latest first.
        self.versions: dict[str, list[Version]] = {}
        self.uploads: dict[str, tuple[Request, dict[str, Version]]] = {}
        self.wrong_signatures: list[str] = []
        self.lock = threading.Lock()
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.s3 = {"endpoints": [self.url], "region": self.region, "access_key": "key", "secret_key": "se/cr+et"}

    def client(self) -> Any:
        keys = {"aws_access_key_id": self.s3["access_key"], "aws_secret_access_key": self.s3["secret_key"]}
        config = Config(request_checksum_calculation="when_required", response_checksum_validation="when_required")
        return boto3.client("s3", endpoint_url=self.url, region_name=self.region, config=config, **keys)

    def stop(self) -> None:
        self.shutdown()
        self.server_close()
        assert self.wrong_signatures == []

    def rule(self, request: Request) -> Reply | None:
        """The provider's own answer to a request, if it has one."""
        return None

    def check_signature(self, request: Request) -> Reply | None:
        """Signs the request again with botocore, from the decoded key and query as a server does."""
        path = request.target.partition("?")[0] if not request.key else f"/{BUCKET}/{quote(request.key)}"
        headers = {name: request.headers.get(name, "").encode("latin-1").decode() for name in signed_headers(request)}
        again = AWSRequest(request.method, self.url + path, headers, params=request.query)
        again.context["timestamp"] = request.headers["x-amz-date"]
        signer = S3SigV4Auth(Credentials(self.s3["access_key"], self.s3["secret_key"]), "s3", self.region)
        canonical = signer.canonical_request(again)
        if request.headers["authorization"].endswith(signer.signature(signer.string_to_sign(again, canonical), again)):
            return None
        self.wrong_signatures.append(canonical)
        return error(403, "SignatureDoesNotMatch")

    def answer(self, request: Request) -> Reply:
        if re.split("[/?]", request.target)[1] != BUCKET:
            return error(404, "NoSuchBucket")
        md5 = base64.b64encode(hashlib.md5(request.body).digest()).decode()
        if request.headers.get("content-md5", md5) != md5:
            return error(400, "BadDigest")
        if request.method in ("PUT", "POST") and "content-length" not in request.headers:
            return error(411, "MissingContentLength")
        with self.lock:
            if reply := self.rule(request) or self.check_signature(request):
                return reply
            if "acl" in request.query:
                grant = xml("Grant", xml("Grantee", ID="owner"), Permission="FULL_CONTROL")
                return document("AccessControlPolicy", xml("Owner", ID="owner"), xml("AccessControlList", grant))
            if not request.key:
                return self.on_bucket(request)
            return self.on_upload(request) if request.query.keys() & {"uploads", "uploadId"} else self.on_object(request)

    def on_bucket(self, request: Request) -> Reply:
        query = request.query
        if "versioning" in query:
            return document("VersioningConfiguration", "<Status>Enabled</Status>" * self.is_versioned)
        if "object-lock" in query:
            return error(404, "ObjectLockConfigurationNotFoundError")
        if "uploads" in query:
            uploads = (xml("Upload", Key=first.key, UploadId=id) for id, (first, _) in self.uploads.items())
            return document("ListMultipartUploadsResult", *uploads, IsTruncated=False)
        after = bytes.fromhex(query.get("continuation-token", "")).decode() or query.get("start-after", "")
        keys = sorted(key for key in self.versions if key.startswith(query.get("prefix", "")) and key > after)
        if "versions" in query:
            keys = [key for key in keys if key > query.get("key-marker", "")]
            rows = (self.row("Version", key, version) for key in keys for version in self.versions[key])
            return document("ListVersionsResult", *rows, IsTruncated=False, EncodingType="url")
        # A page may be shorter than requested.
        keys, most = [key for key in keys if self.versions[key][0].etag], min(int(query.get("max-keys", 5)), 5)
        more = {"NextContinuationToken": keys[most - 1].encode().hex()} if len(keys) > most else {}
        rows = (self.row("Contents", key, self.versions[key][0]) for key in keys[:most])
        return document("ListBucketResult", *rows, IsTruncated=bool(more), EncodingType="url", **more)

    def row(self, name: str, key: str, version: Version) -> str:
        date = time.strftime("%Y-%m-%dT%H:%M:%S.000Z", time.gmtime(version.modified))
        texts: dict[str, object] = {"Key": quote_plus(key, "/"), "LastModified": date}
        if name == "Version":
            texts |= {"VersionId": version.id, "IsLatest": version is self.versions[key][0]}
        return (
            xml(name, ETag=version.etag, Size=len(version.body), **texts) if version.etag else xml("DeleteMarker", **texts)
        )

    def new_version(self, request: Request, body: bytes) -> Version:
        headers = {name: value for name, value in request.headers.items() if name.startswith(self.kept)}
        # With SSE-KMS, the ETag is not the MD5 (S3 API reference, Object).
        etag = secrets.token_hex(16) if "kms" in headers.get(SSE, "") else hashlib.md5(body).hexdigest()
        return Version(body, f'"{etag}"', {"content-type": "binary/octet-stream"} | headers)

    def add(self, key: str, version: Version) -> None:
        version.id = secrets.token_hex(8) if self.is_versioned else "null"
        self.versions[key] = [version, *(old for old in self.versions.get(key, []) if old.id != version.id)]

    def receipt(self, version: Version) -> dict[str, str]:
        headers = {"ETag": version.etag} | {name: value for name, value in version.headers.items() if name.startswith(SSE)}
        return headers | ({} if version.id == "null" else {"x-amz-version-id": version.id})

    def on_object(self, request: Request) -> Reply:
        key, query = request.key, request.query
        version = next((one for one in self.versions.get(key, []) if query.get("versionId", one.id) == one.id), None)
        if request.method == "PUT" and not query:
            self.add(key, version := self.new_version(request, request.body))
            return Reply(200, headers=self.receipt(version))
        if request.method == "DELETE" and "tagging" not in query:
            if self.is_versioned and not query:
                self.add(key, Version())
            elif rest := [one for one in self.versions.pop(key, []) if one is not version]:
                self.versions[key] = rest
            return Reply(204)
        if not version or not version.etag:
            return error(404, "NoSuchKey")
        if query.keys() & {"retention", "legal-hold"}:
            return error(400, "InvalidRequest")
        if "tagging" not in query:
            return self.download(request, version)
        if request.method != "GET":
            version.headers[TAGS] = urlencode(pairs(request.body, "Tag", "Key", "Value")) if request.body else ""
            return Reply(200 if request.body else 204)
        tags = (xml("Tag", Key=name, Value=value) for name, value in parse_qsl(version.headers.get(TAGS, ""), True))
        return document("Tagging", xml("TagSet", *tags))

    def download(self, request: Request, version: Version) -> Reply:
        headers = version.headers | self.receipt(version)
        headers["Last-Modified"] = email.utils.formatdate(version.modified, usegmt=True)
        if tags := headers.pop(TAGS, ""):
            headers["x-amz-tagging-count"] = str(tags.count("&") + 1)
        if "range" not in request.headers:
            return Reply(200, version.body, headers)
        first, last = request.headers["range"].removeprefix("bytes=").split("-")
        part = version.body[int(first) : int(last or len(version.body)) + 1]
        headers["Content-Range"] = f"bytes {first}-{int(first) + len(part) - 1}/{len(version.body)}"
        return Reply(206, part, headers) if part else error(416, "InvalidRange")

    def on_upload(self, request: Request) -> Reply:
        if "uploads" in request.query:
            self.uploads[id := secrets.token_hex(8) + "+/="] = request, {}
            return document("InitiateMultipartUploadResult", UploadId=id)
        if (id := request.query["uploadId"]) not in self.uploads:
            return error(404, "NoSuchUpload")
        first, parts = self.uploads[id]
        if request.method == "PUT":
            part = parts[request.query["partNumber"]] = self.new_version(first, request.body)
            return Reply(200, headers=self.receipt(part))
        if request.method == "GET":
            rows = (xml("Part", PartNumber=number, ETag=part.etag, Size=len(part.body)) for number, part in parts.items())
            return document("ListPartsResult", *rows, IsTruncated=False)
        if request.method == "DELETE":
            del self.uploads[id]
            return Reply(204)
        named = pairs(request.body, "Part", "PartNumber", "ETag")
        if any(number not in parts or parts[number].etag.strip('"') != etag.strip('"') for number, etag in named):
            return error(400, "InvalidPart")
        chosen = [parts[number] for number, _ in named]
        if refusal := self.check_parts([len(part.body) for part in chosen]):
            return refusal
        version = self.new_version(first, b"".join(part.body for part in chosen))
        version.etag = f'"{self.multipart_hash(chosen)}-{len(chosen)}"'
        self.add(request.key, version)
        del self.uploads[id]
        return document("CompleteMultipartUploadResult", ETag=version.etag)

    def check_parts(self, sizes: list[int]) -> Reply | None:
        # S3 API reference, CompleteMultipartUpload.
        return error(400, "EntityTooSmall") if any(size < 5 << 20 for size in sizes[:-1]) else None

    def multipart_hash(self, parts: list[Version]) -> str:
        return hashlib.md5(b"".join(bytes.fromhex(part.etag.strip('"')) for part in parts)).hexdigest()
