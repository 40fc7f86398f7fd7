"""Every S3 operation, by every entry point, for every kind of caller.

The operations come from the manual's table, which a unit test keeps equal to the gateway's. The actions that each needs
are written down here from AWS's documentation, independently of the gateway.
"""

import contextlib
import datetime
import re
import secrets
import socket
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from http.client import HTTPConnection
from typing import Any

import pytest
from callers import SIGNATURES, Caller, document, http, rule, status
from conftest import ROOT, Cluster
from k2v_http import K2V

UNTIL = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=1)
UPLOAD = {"UploadId": "none"}
TAGGING = {"Tagging": {"TagSet": [{"Key": "a", "Value": "b"}]}}
SOURCE = {"CopySource": "public-source/k"}
NULL = {"VersionId": "null"}


@dataclass
class Case:
    """A request and the actions that it needs. It may fail for other reasons than access; those that would change the
    bucket's access rules or wait for other gateways are invalid on purpose."""

    operation: str
    actions: str
    arguments: dict[str, Any] = field(default_factory=dict)
    # The same as fields of a form.
    fields: dict[str, str] | None = None

    def __str__(self) -> str:
        return f"{self.operation}:{self.actions.replace(' ', '+')}"

    @property
    def needs(self) -> list[str]:
        return [f"s3:{action}" for action in self.actions.split()]

    def send(self, client: Any, bucket: str, key: str = "k") -> int:
        name = re.sub(r"(?<!^)(?=[A-Z])", "_", self.operation).lower()
        has_key = "Key" in client.meta.service_model.operation_model(self.operation).input_shape.members
        return status(getattr(client, name), Bucket=bucket, **({"Key": key} if has_key else {}), **self.arguments)


def setting(name: str, action: str, put: dict[str, Any] | None, delete: str = "") -> list[Case]:
    cases = [Case(f"Get{name}", f"Get{action}")]
    if put is not None:
        cases.append(Case(f"Put{name}", f"Put{action}", put))
    return cases + ([Case(delete, f"Put{action}")] if delete else [])


def with_second_actions(operation: str, arguments: dict[str, Any]) -> list[Case]:
    everybody = "uri=http://acs.amazonaws.com/groups/global/AllUsers"
    tags = "<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>"
    replace = {"TaggingDirective": "REPLACE"} if operation == "CopyObject" else {}
    retention = {"x-amz-object-lock-mode": "COMPLIANCE", "x-amz-object-lock-retain-until-date": f"{UNTIL:%FT%TZ}"}
    extras = [
        ("", {}, {}),
        ("", {"ACL": "private"}, {"acl": "private"}),
        ("", {"ServerSideEncryption": "aws:kms"}, {"x-amz-server-side-encryption": "aws:kms"}),
        ("PutObjectAcl", {"ACL": "authenticated-read"}, {"acl": "authenticated-read"}),
        ("PutObjectAcl", {"GrantWriteACP": everybody}, {"x-amz-grant-write-acp": everybody}),
        ("PutObjectTagging", {"Tagging": "a=b", **replace}, {"tagging": tags}),
        ("PutObjectRetention", {"ObjectLockMode": "COMPLIANCE", "ObjectLockRetainUntilDate": UNTIL}, retention),
        ("PutObjectLegalHold", {"ObjectLockLegalHoldStatus": "ON"}, {"x-amz-object-lock-legal-hold": "ON"}),
    ]
    is_put = operation == "PutObject"
    return [Case(operation, f"PutObject {also}", arguments | more, form if is_put else None) for also, more, form in extras]


CASES = [
    Case("HeadBucket", "ListBucket"),
    Case("DeleteBucket", "DeleteBucket"),
    Case("GetBucketLocation", "GetBucketLocation"),
    Case("ListObjects", "ListBucket"),
    Case("ListObjectsV2", "ListBucket"),
    Case("ListObjectVersions", "ListBucketVersions"),
    Case("ListMultipartUploads", "ListBucketMultipartUploads"),
    Case("GetBucketPolicy", "GetBucketPolicy"),
    Case("PutBucketPolicy", "PutBucketPolicy", {"Policy": "{}"}),
    Case("DeleteBucketPolicy", "DeleteBucketPolicy"),
    Case("GetBucketPolicyStatus", "GetBucketPolicyStatus"),
    Case("DeleteBucketWebsite", "DeleteBucketWebsite"),
    *setting("BucketAcl", "BucketAcl", {"ACL": "private"}),
    *setting("BucketWebsite", "BucketWebsite", {"WebsiteConfiguration": {}}),
    *setting("BucketVersioning", "BucketVersioning", {"VersioningConfiguration": {"Status": "Invalid"}}),
    *setting("ObjectLockConfiguration", "BucketObjectLockConfiguration", {"ObjectLockConfiguration": {}}),
    *setting("BucketTagging", "BucketTagging", TAGGING, "DeleteBucketTagging"),
    *setting("BucketCors", "BucketCORS", {"CORSConfiguration": {}}, "DeleteBucketCors"),
    *setting("BucketRequestPayment", "BucketRequestPayment", {"RequestPaymentConfiguration": {"Payer": "BucketOwner"}}),
    *setting("BucketAccelerateConfiguration", "AccelerateConfiguration", {"AccelerateConfiguration": {}}),
    *setting(
        "BucketEncryption", "EncryptionConfiguration", {"ServerSideEncryptionConfiguration": {}}, "DeleteBucketEncryption"
    ),
    *setting(
        "BucketLifecycleConfiguration", "LifecycleConfiguration", {"LifecycleConfiguration": {}}, "DeleteBucketLifecycle"
    ),
    *setting(
        "PublicAccessBlock", "BucketPublicAccessBlock", {"PublicAccessBlockConfiguration": {}}, "DeletePublicAccessBlock"
    ),
    *setting(
        "BucketOwnershipControls", "BucketOwnershipControls", {"OwnershipControls": {}}, "DeleteBucketOwnershipControls"
    ),
    *setting("BucketLogging", "BucketLogging", None),
    *setting("BucketNotificationConfiguration", "BucketNotification", {"NotificationConfiguration": {}}),
    *setting("BucketReplication", "ReplicationConfiguration", {"ReplicationConfiguration": {}}, "DeleteBucketReplication"),
    Case("GetObject", "GetObject"),
    Case("GetObject", "GetObject", {"PartNumber": 2}),
    Case("GetObject", "GetObject", {"IfMatch": '"other"'}),
    Case("GetObject", "GetObjectVersion", NULL),
    Case("HeadObject", "GetObject"),
    Case("HeadObject", "GetObjectVersion", NULL),
    Case("GetObjectAttributes", "GetObjectAttributes GetObject", {"ObjectAttributes": ["ETag"]}),
    Case("GetObjectAttributes", "GetObjectVersionAttributes GetObjectVersion", {"ObjectAttributes": ["ETag"], **NULL}),
    Case("GetObjectAcl", "GetObjectAcl"),
    Case("GetObjectAcl", "GetObjectVersionAcl", NULL),
    Case("PutObjectAcl", "PutObjectAcl", {"ACL": "private"}),
    Case("PutObjectAcl", "PutObjectVersionAcl", {"ACL": "private", **NULL}),
    Case("GetObjectTagging", "GetObjectTagging"),
    Case("GetObjectTagging", "GetObjectVersionTagging", NULL),
    Case("PutObjectTagging", "PutObjectTagging", TAGGING),
    Case("PutObjectTagging", "PutObjectVersionTagging", TAGGING | NULL),
    Case("DeleteObjectTagging", "DeleteObjectTagging"),
    Case("DeleteObjectTagging", "DeleteObjectVersionTagging", NULL),
    Case("GetObjectRetention", "GetObjectRetention"),
    Case("PutObjectRetention", "PutObjectRetention", {"Retention": {"Mode": "GOVERNANCE", "RetainUntilDate": UNTIL}}),
    Case("GetObjectLegalHold", "GetObjectLegalHold"),
    Case("PutObjectLegalHold", "PutObjectLegalHold", {"LegalHold": {"Status": "ON"}}),
    Case("DeleteObject", "DeleteObject"),
    Case("DeleteObject", "DeleteObjectVersion", NULL),
    Case("DeleteObject", "DeleteObject GetObject", {"IfMatch": '"other"'}),
    Case("PutObject", "PutObject GetObject", {"IfMatch": '"other"'}, {"If-Match": '"other"'}),
    Case("UploadPart", "PutObject", {"PartNumber": 1, "Body": b"x", **UPLOAD}),
    Case("UploadPartCopy", "PutObject", {"PartNumber": 1, **SOURCE, **UPLOAD}),
    Case("CompleteMultipartUpload", "PutObject", UPLOAD),
    Case("AbortMultipartUpload", "AbortMultipartUpload", UPLOAD),
    Case("ListParts", "ListMultipartUploadParts", UPLOAD),
    *with_second_actions("PutObject", {"Body": b"x"}),
    *with_second_actions("CopyObject", SOURCE),
    *with_second_actions("CreateMultipartUpload", {}),
]
# PostObject and DeleteObjects are entry points of PutObject and DeleteObject; the other two have a test of their own.
NOT_IN_CASES = {"PostObject", "DeleteObjects", "ListBuckets", "CreateBucket"}
# An owner can always repair a policy, and anonymous callers never can.
OF_POLICIES = {"GetBucketPolicy", "PutBucketPolicy", "DeleteBucketPolicy"}


class Site:
    """A bucket with a website, and callers of each kind."""

    def __init__(self, cluster: Cluster, web_port: int) -> None:
        self.cluster, self.web_port, self.s3 = cluster, web_port, cluster.client()
        self.bucket = "matrix"
        for name in [self.bucket, "public-source"]:
            self.s3.create_bucket(Bucket=name)
        self.s3.put_object(Bucket="public-source", Key="k", Body=b"x", ACL="public-read")
        self.s3.put_object(Bucket=self.bucket, Key="keeps the bucket from being deleted", Body=b"x")
        self.guest = Caller.with_rights(cluster, self.bucket)
        self.member = Caller.with_rights(cluster, self.bucket, "read", "write", "owner")
        self.anonymous = Caller(cluster)

    def policy(self, *statements: dict[str, Any]) -> None:
        if statements:
            self.s3.put_bucket_policy(Bucket=self.bucket, Policy=document(*statements))
        else:
            self.s3.delete_bucket_policy(Bucket=self.bucket)

    def entries(self, caller: Caller, case: Case) -> dict[str, Callable[[str], int]]:
        """Each way for this caller to do what the case does, as a function of the object key."""
        is_key = bool(caller.id) and caller.token is None
        # Sessions differ from keys by their token, not by its place: one header and one query signature cover them.
        ways = [*SIGNATURES, "console"] if is_key else ["s3v4", "s3v4-query"] if caller.id else ["s3v4"]
        if case.operation not in {"GetObject", "HeadObject", "PutObject", "DeleteObject"}:
            # botocore signs other operations wrongly with version 2.
            ways = [way for way in ways if way not in {"s3", "s3-query"}]
        found = {way: lambda key, way=way: case.send(caller.client(way), self.bucket, key) for way in ways}
        client = caller.client()
        if case.fields is not None:
            found["form"] = lambda key: caller.post(self.bucket, key, case.fields)
        if case.operation == "DeleteObject":
            entry = {name.replace("IfMatch", "ETag"): value for name, value in case.arguments.items()}
            found["batch"] = lambda key: self.delete_in_batch(client, {"Key": key, **entry})
        if case.operation == "GetObject" and case.arguments in ({}, NULL):
            found["copy source"] = lambda key: self.copy(client, {"Bucket": self.bucket, "Key": key, **case.arguments})
        if case.operation == "GetObject" and not case.arguments and not caller.id:
            found["website"] = self.visit
        return found

    def delete_in_batch(self, client: Any, entry: dict[str, str]) -> int:
        try:
            errors = client.delete_objects(Bucket=self.bucket, Delete={"Objects": [entry]}).get("Errors", [])
        except client.exceptions.ClientError as error:
            errors = [error.response["Error"]]
        return 403 if [error["Code"] for error in errors] == ["AccessDenied"] else 200

    def copy(self, client: Any, source: dict[str, str]) -> int:
        self.s3.put_bucket_acl(Bucket="public-source", ACL="public-read-write")
        return status(client.copy_object, Bucket="public-source", Key="copy", CopySource=source)

    def visit(self, key: str) -> int:
        self.s3.put_bucket_website(Bucket=self.bucket, WebsiteConfiguration={"IndexDocument": {"Suffix": "index.html"}})
        return http("GET", f"http://127.0.0.1:{self.web_port}/{key}", None, {"Host": self.bucket})[0]

    def expect_allowed(self, caller: Caller, case: Case, prepare: Callable[[], None]) -> None:
        for name, send in self.entries(caller, case).items():
            prepare()
            self.s3.put_object(Bucket=self.bucket, Key="k", Body=b"x")
            assert send("k") != 403, name

    def expect_denied(self, caller: Caller, case: Case, why: str) -> None:
        for name, send in self.entries(caller, case).items():
            assert (send("k"), send(f"missing-{secrets.token_hex(4)}")) == (403, 403), f"{name}, {why}"


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    top = tmp_path_factory.mktemp("matrix")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
    more = top / "web.toml"
    more.write_text(f'[s3_web]\nbind_addr = "127.0.0.1:{port}"\n')
    cluster = Cluster(top, storage=1, zones=1, gateways=1, replication=1, **{"gateway-toml": more}).start()
    yield Site(cluster, port)
    cluster.stop()


def test_every_operation_has_a_case() -> None:
    section = (ROOT / "deploy/docs/s3.md").read_text().split("\n## Operations\n")[1].split("\n## ")[0]
    verbs = "Abort|Complete|Copy|Create|Delete|Get|Head|List|Post|Put|Upload"
    assert set(re.findall(rf"\b(?:{verbs})[A-Z]\w*", section)) == {case.operation for case in CASES} | NOT_IN_CASES


@pytest.mark.parametrize("case", CASES, ids=str)
def test_an_operation_needs_exactly_its_actions(site: Site, case: Case) -> None:
    everything = (site.bucket, f"{site.bucket}/*")
    to_source = rule("Allow", None, ["s3:GetObject", "s3:PutObject"], "public-source/*")
    site.policy()
    site.s3.put_object(Bucket=site.bucket, Key="k", Body=b"x")
    for caller in [site.guest, site.anonymous]:
        site.expect_denied(caller, case, "nothing allows it")
    for action in case.needs:
        others = [other for other in case.needs if other != action]
        all_but = {"Effect": "Allow", "NotAction": action, "Resource": "*"}
        site.policy()
        site.expect_denied(site.member.session(all_but, to_source), case, f"the session lacks {action}")
        denying = site.member.session(rule("Allow", None, "*", "*"), rule("Deny", None, action, *everything))
        site.expect_denied(denying, case, f"the session denies {action}")
        if others:
            site.policy(rule("Allow", None, others, *everything))
            for caller in [site.guest, site.anonymous]:
                site.expect_denied(caller, case, f"only {others} are allowed")
        if case.operation not in OF_POLICIES:
            site.policy(rule("Deny", site.member, action, *everything))
            site.expect_denied(site.member, case, f"{action} is denied")
    site.expect_allowed(site.member, case, site.policy)
    site.expect_allowed(site.member.session(rule("Allow", None, case.needs, *everything), to_source), case, site.policy)
    for caller in [site.guest, site.anonymous]:
        site.expect_allowed(caller, case, lambda who=caller: site.policy(rule("Allow", who, case.needs, *everything)))
    if case.operation in OF_POLICIES:
        assert case.send(site.anonymous.client(), site.bucket) == 405


@pytest.mark.parametrize(
    ("arguments", "further"),
    [
        ({}, []),
        ({"ACL": "public-read"}, ["s3:PutBucketAcl"]),
        ({"ObjectOwnership": "ObjectWriter"}, ["s3:PutBucketOwnershipControls"]),
        ({"ObjectLockEnabledForBucket": True}, ["s3:PutBucketObjectLockConfiguration", "s3:PutBucketVersioning"]),
        ({"CreateBucketConfiguration": {"Tags": [{"Key": "a", "Value": "b"}]}}, ["s3:TagResource"]),
    ],
)
def test_create_bucket_needs_the_actions_of_what_it_sets(site: Site, arguments: dict[str, Any], further: list[str]) -> None:
    owner, name, needs = Caller.owner(site.cluster), f"new-{secrets.token_hex(4)}", ["s3:CreateBucket", *further]
    assert status(site.anonymous.client().create_bucket, Bucket=name, **arguments) == 403
    for action in needs:
        lacking = owner.session({"Effect": "Allow", "NotAction": action, "Resource": "*"})
        assert status(lacking.client().create_bucket, Bucket=name, **arguments) == 403, action
    assert status(owner.session(rule("Allow", None, needs, name)).client().create_bucket, Bucket=name, **arguments) == 200


def test_list_buckets(site: Site) -> None:
    assert status(site.anonymous.client().list_buckets) == 403
    for action, wanted in [("s3:ListAllMyBuckets", 200), ("s3:ListBucket", 403)]:
        assert status(site.member.session(rule("Allow", None, action, "*")).client().list_buckets) == wanted


def test_listening_needs_its_action_and_the_right_to_list(site: Site) -> None:
    def listen(prefix: str) -> int:
        address = site.cluster.s3["endpoints"][0].removeprefix("http://")
        with contextlib.closing(HTTPConnection(address, timeout=30)) as connection:
            connection.request("GET", f"/{site.bucket}?events=s3:ObjectCreated:*&prefix={prefix}")
            return connection.getresponse().status

    listening = rule("Allow", None, "s3:ListenBucketNotification", site.bucket)
    listing = rule("Allow", None, "s3:ListBucket", site.bucket, StringLike={"s3:prefix": "open/*"})
    for statements in [[], [listening], [listing]]:
        site.policy(*statements)
        assert listen("open/") == 403, statements
    site.policy(listening, listing)
    assert (listen("open/"), listen(""), listen("secret/")) == (200, 403, 403)


def test_an_archive_holds_what_get_object_gives(site: Site) -> None:
    site.policy()
    for key, tags in [("zip/open", ""), ("zip/payroll/a", ""), ("zip/tagged", "class=secret")]:
        site.s3.put_object(Bucket=site.bucket, Key=key, Body=b"x", Tagging=tags)
    secret = {"s3:ExistingObjectTag/class": "secret"}
    site.policy(
        rule("Deny", site.member, "s3:GetObject", f"{site.bucket}/zip/payroll/*"),
        rule("Deny", site.member, "s3:GetObject", f"{site.bucket}/*", StringEquals=secret),
    )
    assert site.member.archive(site.bucket, "zip/") == ["zip/open", "hayloft-access-denied.txt"]
    assert site.guest.archive(site.bucket, "zip/") == []
    site.policy(rule("Deny", site.member, "s3:ListBucket", site.bucket))
    assert site.member.archive(site.bucket, "zip/") == []


K2V_CALLS: dict[str, tuple[str, Callable[[K2V], Any]]] = {
    "ReadItem": ("s3:GetObject", lambda k2v: k2v.get("p", "s")),
    "ReadBatch": ("s3:GetObject", lambda k2v: k2v.search([{"partitionKey": "p"}])),
    "PollRange": ("s3:GetObject", lambda k2v: k2v.poll_range("p", {})),
    "ReadIndex": ("s3:ListBucket", lambda k2v: k2v.send("GET", f"/{k2v.bucket}")),
    "InsertItem": ("s3:PutObject", lambda k2v: k2v.put("p", "s", b"v")),
    "InsertBatch": ("s3:PutObject", lambda k2v: k2v.insert_batch([{"pk": "p", "sk": "s", "v": "dg=="}])),
    "DeleteBatch": ("s3:DeleteObject", lambda k2v: k2v.delete_batch([{"partitionKey": "p"}])),
}


def k2v_of(site: Site, caller: Caller) -> K2V:
    client = K2V(site.cluster, site.bucket)
    client.credentials.access_key, client.credentials.secret_key = caller.id, caller.secret
    return client


@pytest.mark.parametrize("operation", K2V_CALLS)
def test_k2v_is_denied_like_s3_and_allowed_by_its_own_actions(site: Site, operation: str) -> None:
    nearest, send = K2V_CALLS[operation]
    everything = (site.bucket, f"{site.bucket}/*")
    for statement, caller, is_allowed in [
        (rule("Deny", site.member, nearest, *everything), site.member, False),
        (rule("Deny", site.member, f"k2v:{operation}", site.bucket), site.member, False),
        (rule("Deny", site.member, "s3:PutObjectAcl", *everything), site.member, True),
        (rule("Allow", site.guest, "*", *everything), site.guest, False),
        (rule("Allow", site.guest, f"k2v:{operation}", site.bucket), site.guest, True),
    ]:
        site.policy(statement)
        assert (send(k2v_of(site, caller)).status != 403) == is_allowed, statement


def test_a_k2v_batch_that_deletes_needs_the_action_for_that(site: Site) -> None:
    site.policy(rule("Deny", site.member, "s3:DeleteObject", f"{site.bucket}/*"))
    assert k2v_of(site, site.member).insert_batch([{"pk": "p", "sk": "s", "v": None}]).status == 403
