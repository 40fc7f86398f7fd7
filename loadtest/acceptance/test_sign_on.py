"""Single sign-on: what common providers send is accepted, and nothing unverified identifies anybody."""

from collections.abc import Iterator

import pytest
from conftest import Cluster
from console_http import console, fetch
from oidc_provider import KEY, Behaviour, Provider, SigningKey

ANNA = {"email": "anna@example.org", "email_verified": True}
BERT = {"email": "bert@example.org", "email_verified": True}
WITH_GROUPS = ("openid", "email", "profile", "groups")
ROTATED, ELLIPTIC, SHARED = SigningKey(), SigningKey("ES256"), SigningKey("HS256")
SMALL = {"storage": 1, "zones": 1, "gateways": 1, "replication": 1}


def signed_by(key: SigningKey) -> Behaviour:
    return Behaviour(ANNA, signer=key, published=(key,))


OPERATORS = {
    "RSA-PSS": signed_by(SigningKey("PS256")),
    "Ed25519": signed_by(SigningKey("EdDSA")),
    "modulus with a leading zero": signed_by(SigningKey(modulus_bytes=257)),
    "no key id": signed_by(SigningKey(header={"kid": None})),
    "another key that is unusable": Behaviour(ANNA, published=(SHARED, KEY)),
    "authentik": Behaviour(BERT | {"email_verified": False, "groups": ["admins"]}, token_path="/o/token/"),
    "authentik without a signing key": Behaviour(
        ANNA, signer=SHARED, published=(), metadata={"id_token_signing_alg_values_supported": ["HS256"]}
    ),
    "authelia": Behaviour(user_info=ANNA),
    "authelia with groups": Behaviour(user_info=BERT | {"groups": ["admins"]}, scopes=WITH_GROUPS),
    "dex": Behaviour(BERT | {"groups": ["admins"]}, scopes=WITH_GROUPS),
    "keycloak": Behaviour(BERT | {"groups": ["/admins"], "aud": ["hayloft", "account"], "azp": "hayloft"}),
    "signed UserInfo": Behaviour(user_info=ANNA, user_info_signer=KEY),
    "rotated key": Behaviour(ANNA, signer=ROTATED, published=(KEY, ROTATED)),
    "elliptic curve": Behaviour(ANNA, signer=ELLIPTIC, published=(ELLIPTIC,)),
    "query in an endpoint": Behaviour(ANNA, token_path="/token?p=sign-in"),
    "secret in the body": Behaviour(ANNA, metadata={"token_endpoint_auth_methods_supported": ["client_secret_post"]}),
    "flag as a string": Behaviour(ANNA | {"email_verified": "true"}),
}
UNVERIFIED = "no verified e-mail"
REFUSED = {
    "forged signature": (Behaviour(ANNA, signer=SigningKey(key_id=KEY.key_id)), "Signature verification failed"),
    "withdrawn key": (Behaviour(ANNA, published=(ROTATED,)), "No matching key"),
    "no signature": (Behaviour(ANNA, signer=SigningKey("none")), "ID token is invalid"),
    "unannounced HMAC": (Behaviour(ANNA, signer=SHARED), "ID token is invalid"),
    "published HMAC key": (signed_by(SHARED), "ID token is invalid"),
    "key for encryption": (signed_by(SigningKey(published={"use": "enc"})), "No matching key"),
    "key for another algorithm": (signed_by(SigningKey(published={"alg": "PS256"})), "No matching key"),
    "access token": (signed_by(SigningKey(header={"typ": "at+jwt"})), "ID token is invalid"),
    "critical extension": (signed_by(SigningKey(header={"crit": ["b64"]})), "ID token is invalid"),
    "UserInfo for another client": (Behaviour(user_info=ANNA | {"aud": "wiki"}, user_info_signer=KEY), "UserInfo"),
    "UserInfo from elsewhere": (Behaviour(user_info=ANNA | {"iss": "https://a.invalid"}, user_info_signer=KEY), "UserInfo"),
    "other audience": (Behaviour(ANNA | {"aud": "wiki"}), "ID token is invalid"),
    "other party": (Behaviour(ANNA | {"aud": ["hayloft", "wiki"], "azp": "wiki"}), "another client"),
    "other issuer": (Behaviour(ANNA | {"iss": "https://other.invalid"}), "ID token is invalid"),
    "other nonce": (Behaviour(ANNA | {"nonce": "old"}), "ID token is invalid"),
    "expired": (Behaviour(ANNA | {"exp": 1000}), "ID token is invalid"),
    "UserInfo of another user": (Behaviour(user_info=ANNA | {"sub": "user-2"}), "another user"),
    "forged UserInfo": (Behaviour(user_info=ANNA, user_info_signer=SigningKey(key_id=KEY.key_id)), "UserInfo"),
    "plain HTTP": (Behaviour(ANNA, metadata={"authorization_endpoint": "http://login.invalid/"}), "only on loopback"),
    "unverified": (Behaviour(ANNA | {"email_verified": False}), UNVERIFIED),
    "unverified as a string": (Behaviour(ANNA | {"email_verified": "false"}), UNVERIFIED),
    "flag omitted": (Behaviour({"email": "anna@example.org"}), UNVERIFIED),
    "flag of another address": (Behaviour({"email": "anna@example.org"}, {"email_verified": True}), UNVERIFIED),
    "user name": (Behaviour({"preferred_username": "bert@example.org"}), UNVERIFIED),
    "key name as address": (Behaviour({"email": "backups", "email_verified": True}), UNVERIFIED),
    "group as address": (Behaviour({"email": "group:admins", "email_verified": True}), UNVERIFIED),
    "address as group": (Behaviour({"groups": ["anna@example.org"]}), UNVERIFIED),
    "subgroup": (Behaviour({"groups": ["/team/admins"]}), UNVERIFIED),
}


@pytest.fixture(scope="module")
def provider() -> Iterator[Provider]:
    provider = Provider()
    yield provider
    provider.shutdown()


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory, provider: Provider) -> Iterator[Cluster]:
    top = tmp_path_factory.mktemp("sign-on")
    (top / "more.toml").write_text(provider.settings("anna@example.org", "group:admins"))
    cluster = Cluster(top, **SMALL, **{"gateway-toml": top / "more.toml"}).start()
    cluster.ctl("key", "create", "backups")
    cluster.ctl("key", "create", "bert@example.org")
    yield cluster
    cluster.stop()


def sign_on(cluster: Cluster, provider: Provider, behaviour: Behaviour) -> str:
    """Returns `operator`, `key NAME`, or the text of the refusal."""
    provider.behaviour = behaviour
    reply = fetch(f"{console(cluster)}/sign-in")
    if reply.status == 302:
        reply = fetch(fetch(reply.headers["location"]).headers["location"], reply.cookie)
    if reply.status != 200:
        assert "set-cookie" not in reply.headers
        return reply.json()["message"]
    session = fetch(f"{console(cluster)}/session", reply.cookie).json()
    return f"key {session['name']}" if session["accessKeyId"] else "operator"


@pytest.mark.parametrize("case", OPERATORS)
def test_operators_sign_on(home: Cluster, provider: Provider, case: str) -> None:
    assert sign_on(home, provider, OPERATORS[case]) == "operator"


def test_a_verified_address_selects_its_key(home: Cluster, provider: Provider) -> None:
    assert sign_on(home, provider, Behaviour(BERT)) == "key bert@example.org"


@pytest.mark.parametrize("case", REFUSED)
def test_refused(home: Cluster, provider: Provider, case: str) -> None:
    behaviour, reason = REFUSED[case]
    assert reason in sign_on(home, provider, behaviour)


def test_an_omitted_flag_can_be_assumed(own_cluster: Cluster, provider: Provider) -> None:
    more = own_cluster.dir / "more.toml"
    more.write_text(provider.settings("anna@example.org") + "oidc_assume_email_verified = true\n")
    own_cluster.options |= SMALL | {"gateway-toml": more}
    own_cluster.start()
    address = {"email": "anna@example.org"}
    assert sign_on(own_cluster, provider, Behaviour(address)) == "operator"
    assert UNVERIFIED in sign_on(own_cluster, provider, Behaviour(address | {"email_verified": False}))
    assert UNVERIFIED in sign_on(own_cluster, provider, Behaviour(address, address | {"email_verified": False}))


def test_a_group_gets_a_keys_buckets_until_its_trust_ends(home: Cluster, provider: Provider) -> None:
    home.ctl("key", "create", "design")
    home.ctl("bucket", "create", "drawings")
    home.ctl("bucket", "allow", "drawings", "--read", "--write", "--key", "design")
    member = Behaviour({"groups": ["designers"]}, scopes=WITH_GROUPS)
    add = ["key", "trust", "add", "design", "--issuer", provider.issuer, "--group", "designers", "--audience"]
    home.ctl(*add, "wiki")
    assert "no access key trusts" in sign_on(home, provider, member)
    trust = home.ctl(*add, "hayloft")["id"]
    assert sign_on(home, provider, member) == "key design"
    assert sign_on(home, provider, Behaviour(BERT | member.claims, scopes=WITH_GROUPS)) == "key bert@example.org"

    provider.behaviour = member
    reply = fetch(f"{console(home)}/sign-in")
    cookie = fetch(fetch(reply.headers["location"]).headers["location"], reply.cookie).cookie
    assert fetch(f"{console(home)}/s3/drawings/a", cookie, "PUT", b"hay").status == 200
    link = fetch(f"{console(home)}/share", cookie, "POST", b'{"bucket": "drawings", "object": "a", "seconds": 600}').json()[
        "url"
    ]
    assert fetch(link).body == b"hay"
    home.ctl("key", "trust", "remove", trust)
    assert (fetch(f"{console(home)}/s3/drawings/a", cookie).status, fetch(link).status) == (401, 400)
