"""Keys that trust an identity: AssumeRoleWithWebIdentity with real clients, bad tokens, and issuers that misbehave."""

import json
import pathlib
import re
import secrets
import sys
import time
import urllib.parse
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError
from conftest import Cluster, run, wait_for
from console_browser import check_page, opened
from console_http import fetch
from oidc_provider import KEY, Behaviour, Provider, SigningKey
from playwright.sync_api import BrowserContext, expect
from pools import Pool

SUBJECT = "repo:acme/site:ref:refs/heads/main"
# A part of the claims that each provider documents, and a subject pattern for it.
PROVIDERS = {
    "repo:acme/site:*": {"sub": SUBJECT, "repository": "acme/site", "run_id": "1", "actor_id": "12", "ref_type": "branch"},
    "project_path:acme/*": {
        "sub": "project_path:acme/site:ref_type:branch:ref:main",
        "runner_id": 1,
        "groups_direct": ["acme"],
    },
}


class Application:
    """A key with a bucket, and an issuer that the key trusts."""

    def __init__(self, cluster: Cluster, provider: Provider) -> None:
        self.cluster, self.provider, self.name = cluster, provider, f"app-{secrets.token_hex(4)}"
        created = cluster.ctl("key", "create", self.name, "--hide-secret")
        assert "secretAccessKey" not in created
        self.key = created["accessKeyId"]
        cluster.ctl("bucket", "create", self.name)
        cluster.ctl("bucket", "allow", self.name, "--read", "--write", "--key", self.key)

    def trust(self, subject: str = SUBJECT, *options: str, check: bool = True) -> Any:
        rule = ["--issuer", self.provider.issuer, "--audience", "hayloft", "--subject", subject]
        return self.cluster.ctl("key", "trust", "add", self.name, *rule, *options, check=check)

    def token(self, signer: SigningKey = KEY, **claims: Any) -> str:
        now = int(time.time())
        usual = {"iss": self.provider.issuer, "aud": "hayloft", "sub": SUBJECT, "nbf": now - 5, "exp": now + 300}
        return signer.sign({name: value for name, value in (usual | claims).items() if value is not None})

    def assume(self, token: str, **more: str) -> str:
        """The response's error code, or the whole response."""
        role = f"arn:aws:iam::000000000000:role/{self.name}"
        form = {"Action": "AssumeRoleWithWebIdentity", "WebIdentityToken": token, "RoleArn": role} | more
        body, content_type = urllib.parse.urlencode(form).encode(), {"content-type": "application/x-www-form-urlencoded"}
        text = fetch(self.cluster.s3["endpoints"][0] + "/", "", "POST", body, **content_type).body.decode()
        return element(text, "Code") if "<Error>" in text else text

    def client(self, response: str, gateway: int = 0) -> Any:
        credentials = [element(response, name) for name in ("AccessKeyId", "SecretAccessKey", "SessionToken")]
        config = Config(retries={"total_max_attempts": 1})
        return boto3.Session(*credentials, "hayloft").client(
            "s3", endpoint_url=self.cluster.s3["endpoints"][gateway], config=config
        )

    def works(self, s3: Any) -> bool:
        try:
            return bool(s3.put_object(Bucket=self.name, Key="a", Body=b"hay"))
        except ClientError:
            return False


def element(xml: str, name: str) -> str:
    (found,) = re.findall(f"<{name}>(.*?)</{name}>", xml)
    return found


@pytest.fixture
def provider() -> Iterator[Provider]:
    provider = Provider()
    yield provider
    provider.shutdown()


@pytest.fixture
def app(cluster: Cluster, provider: Provider) -> Application:
    return Application(cluster, provider)


@pytest.mark.parametrize("pattern", PROVIDERS)
def test_the_aws_cli_needs_only_a_token_file(app: Application, pattern: str, tmp_path: pathlib.Path) -> None:
    app.trust(pattern)
    (tmp_path / "token").write_text(app.token(**PROVIDERS[pattern]) + "\n")
    variables = {name: value for name, value in app.cluster.env().items() if "ACCESS_KEY" not in name}
    variables |= {"HOME": str(tmp_path), "AWS_WEB_IDENTITY_TOKEN_FILE": str(tmp_path / "token")}
    variables["AWS_ROLE_ARN"] = f"arn:aws:iam::000000000000:role/{app.key}"
    run([sys.executable, "-m", "awscli", "s3", "cp", tmp_path / "token", f"s3://{app.name}/"], variables)
    assert app.cluster.ctl("bucket", "info", app.name)["objects"] == 1


def test_a_session_has_its_keys_rights_on_every_gateway_until_its_trust_is_removed(app: Application) -> None:
    trust, other = app.trust()["id"], app.trust("repo:acme/other:*")
    response = app.assume(app.token())
    assert element(response, "SubjectFromWebIdentityToken") == SUBJECT
    clients = [app.client(response, gateway) for gateway in (0, 1)]
    assert all(map(app.works, clients))
    with pytest.raises(ClientError, match="AccessDenied"):
        clients[0].list_objects_v2(Bucket=app.cluster.s3["bucket"])
    policy = {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": "s3:GetObject", "Resource": "*"}]}
    assert not app.works(app.client(app.assume(app.token(), Policy=json.dumps(policy))))

    app.cluster.ctl("key", "trust", "remove", trust)
    wait_for(lambda: not any(map(app.works, clients)), 5)
    assert app.assume(app.token()) == "AccessDenied" and app.cluster.ctl("key", "trust", "list", app.name) == [other]
    app.trust()
    assert app.works(app.client(app.assume(app.token()), 1)) and not any(map(app.works, clients))


def test_each_bad_token_gets_its_error(app: Application) -> None:
    app.trust()
    untrusted = Provider()
    for code, token in [
        ("ExpiredTokenException", app.token(exp=int(time.time()) - 5)),
        ("InvalidIdentityToken", app.token(exp=None)),
        ("InvalidIdentityToken", app.token(nbf=int(time.time()) + 3600)),
        ("InvalidIdentityToken", app.token(SigningKey("none"))),
        ("InvalidIdentityToken", app.token(SigningKey("HS256", KEY.key_id))),
        ("InvalidIdentityToken", app.token(SigningKey(key_id=KEY.key_id))),
        ("InvalidIdentityToken", app.token(SigningKey(header={"jku": f"{untrusted.url}/keys"}), sub="other")),
        ("InvalidIdentityToken", app.token(aud=["wiki"])),
        ("InvalidIdentityToken", app.token(iss=untrusted.issuer)),
        ("InvalidIdentityToken", "not a token"),
        ("AccessDenied", app.token(sub=SUBJECT + "2")),
        ("ValidationError", app.token(padding="x" * 20_000)),
        ("ValidationError", app.token(padding="x" * 60_000)),
    ]:
        assert app.assume(token) == code, token[:200]
    assert app.assume(app.token(), RoleArn=f"arn:aws:iam::0:role/{app.cluster.s3['access_key']}") == "AccessDenied"
    assert untrusted.reads == 0
    untrusted.shutdown()
    (entry,) = app.cluster.ctl("key", "info", app.name)["activity"]["entries"]
    assert entry["lastUsed"] is None and any(SUBJECT + "2" in refusal["reason"] for refusal in entry["refusals"])


def test_keys_rotate_and_unknown_ones_do_not_flood_the_issuer(app: Application, provider: Provider) -> None:
    app.trust()
    assert app.works(app.client(app.assume(app.token())))
    rotated = SigningKey("ES256")
    provider.behaviour = Behaviour(published=(rotated,))
    assert app.works(app.client(app.assume(app.token(rotated))))
    assert app.assume(app.token()) == "InvalidIdentityToken"

    reads, began = provider.reads, time.monotonic()
    with ThreadPoolExecutor(8) as threads:
        assert set(threads.map(lambda _: app.assume(app.token(SigningKey("ES256"))), range(200))) == {"InvalidIdentityToken"}
    assert provider.reads - reads <= 2 + (time.monotonic() - began) / 5
    provider.behaviour = Behaviour(failure=503)
    assert app.works(app.client(app.assume(app.token(rotated))))


@pytest.mark.parametrize(
    "behaviour", [Behaviour(failure=500), Behaviour(delay=40), Behaviour(metadata={"issuer": "https://a.invalid"})]
)
def test_a_broken_issuer_is_named(app: Application, provider: Provider, behaviour: Behaviour) -> None:
    provider.behaviour = behaviour
    assert "admits nobody yet" in app.trust()["warning"]
    assert app.assume(app.token()) == "IDPCommunicationError"
    provider.behaviour = Behaviour()
    assert app.works(app.client(app.assume(app.token())))


def test_given_keys_vouch_only_for_their_own_trust(app: Application, provider: Provider, tmp_path: pathlib.Path) -> None:
    given, file = SigningKey("EdDSA"), tmp_path / "keys.json"
    file.write_text(json.dumps({"keys": [given.jwk()]}), encoding="utf-8-sig")
    app.trust(SUBJECT, "--jwks-file", str(file))
    assert app.works(app.client(app.assume(app.token(given)))) and provider.reads == 0
    other = Application(app.cluster, provider)
    other.trust()
    assert other.assume(app.token(given)) == app.assume(app.token()) == "InvalidIdentityToken"


def test_the_access_log_names_the_subject_and_holds_no_token(app: Application, tmp_path: pathlib.Path) -> None:
    app.trust()
    log, token = tmp_path / "access.log", app.token()
    with Pool(app.cluster, HAYLOFT_ACCESS_LOG=str(log)) as pool:
        gateway = pool.start()
        query = urllib.parse.urlencode({"Action": "AssumeRoleWithWebIdentity", "WebIdentityToken": token})
        response = fetch(f"{gateway.s3().meta.endpoint_url}/?{query}", method="POST").body.decode()
        names = {
            "aws_access_key_id": "AccessKeyId",
            "aws_secret_access_key": "SecretAccessKey",
            "aws_session_token": "SessionToken",
        }
        assert app.works(gateway.s3(**{name: element(response, field) for name, field in names.items()}))
        gateway.stop()
    lines = [line for line in map(json.loads, log.read_text().splitlines()) if line["api"] == "s3" and "accessKey" in line]
    assert [(line["subject"], line["accessKey"]) for line in lines] == 2 * [(SUBJECT, app.key)]
    assert token not in log.read_text()


def test_a_wide_trust_needs_a_confirmation(app: Application) -> None:
    for subject in ("*", "repo:*", "repo:acme*"):
        assert "--allow-wide" in app.trust(subject, check=False).stderr
    assert app.cluster.ctl("key", "trust", "list", app.name) == []
    assert app.trust("repo:*", "--allow-wide")["isWide"]


def test_a_review_pauses_trusts(own_cluster: Cluster, provider: Provider) -> None:
    app = Application(own_cluster.start(), provider)
    trust = app.trust()["id"]
    s3, key = app.client(app.assume(app.token())), ["--recovery-key-file", str(own_cluster.recovery_key)]
    own_cluster.ctl("invite", "stolen", "--gateway", "--pool", *key)
    own_cluster.ctl("remove", "stolen", "--yes", "--pause-clients", *key)
    own_cluster.ctl("review", "confirm", f"key/{app.key}")
    assert not app.works(s3) and app.assume(app.token()) == "AccessDenied"
    own_cluster.ctl("review", "confirm", f"trust/{trust}")
    assert app.works(s3)


def test_the_console_adds_and_removes_a_trust(home: Cluster, operator: BrowserContext, provider: Provider) -> None:
    app = Application(home, provider)
    page = opened(home, operator, f"keys/{app.key}")
    page.get_by_role("button", name="Trust an identity").click()
    for label, value in [("Issuer", provider.issuer), ("Audience", "hayloft"), ("Subject", SUBJECT)]:
        page.get_by_label(label, exact=True).fill(value)
    check_page(page, "trust-add")
    page.get_by_role("button", name="Add trust").click()
    expect(page.get_by_role("table", name="Trusted identities")).to_contain_text(SUBJECT)
    s3 = app.client(app.assume(app.token()))
    with pytest.raises(ClientError):
        s3.put_object(Bucket=home.s3["bucket"], Key="a")
    page.reload()
    expect(page.get_by_role("table", name="Refused requests")).to_contain_text(f"no write right on {home.s3['bucket']}")
    check_page(page, "key-trusts")
    page.get_by_role("button", name=f"Remove the trust of {SUBJECT}").click()
    page.get_by_role("button", name="Remove trust").click()
    wait_for(lambda: not app.works(s3), 10)
