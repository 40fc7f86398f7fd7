"""An OpenID Connect provider on loopback that signs its tokens and can be told to behave like real ones, or to misbehave."""

import base64
import functools
import hashlib
import hmac
import http.server
import json
import re
import secrets
import threading
import time
import urllib.parse
from dataclasses import dataclass, field
from typing import Any

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa, utils

CLIENT_ID, CLIENT_SECRET = "hayloft", "s3cret"
Claims = dict[str, Any]


def b64(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


class SigningKey:
    """`header` and `published` replace fields of its tokens' header and of its JSON Web Key."""

    def __init__(
        self,
        algorithm: str = "RS256",
        key_id: str | None = None,
        header: Claims | None = None,
        published: Claims | None = None,
        modulus_bytes: int = 256,
    ) -> None:
        self.algorithm, self.key_id = algorithm, key_id or secrets.token_hex(4)
        self.header, self.published, self.modulus_bytes = header or {}, published or {}, modulus_bytes
        self.ec = ec.generate_private_key(ec.SECP256R1())
        self.ed = ed25519.Ed25519PrivateKey.generate()

    @functools.cached_property
    def rsa(self) -> rsa.RSAPrivateKey:
        return rsa.generate_private_key(65537, 2048)

    def jwk(self) -> Claims:
        common = {"kid": self.key_id, "use": "sig", "alg": self.algorithm} | self.published
        if self.algorithm == "HS256":
            return common | {"kty": "oct", "k": b64(CLIENT_SECRET.encode())}
        if self.algorithm == "EdDSA":
            return common | {"kty": "OKP", "crv": "Ed25519", "x": b64(self.ed.public_key().public_bytes_raw())}
        if self.algorithm == "ES256":
            point = self.ec.public_key().public_numbers()
            return common | {"kty": "EC", "crv": "P-256", "x": b64(point.x.to_bytes(32)), "y": b64(point.y.to_bytes(32))}
        modulus = self.rsa.public_key().public_numbers().n.to_bytes(self.modulus_bytes)
        return common | {"kty": "RSA", "e": "AQAB", "n": b64(modulus)}

    def sign(self, claims: Claims) -> str:
        head = {"alg": self.algorithm, "kid": self.key_id, "typ": "JWT"} | self.header
        text = f"{b64(json.dumps(head).encode())}.{b64(json.dumps(claims).encode())}"
        signature = b""
        if self.algorithm == "RS256":
            signature = self.rsa.sign(text.encode(), padding.PKCS1v15(), hashes.SHA256())
        elif self.algorithm == "PS256":
            signature = self.rsa.sign(text.encode(), padding.PSS(padding.MGF1(hashes.SHA256()), 32), hashes.SHA256())
        elif self.algorithm == "EdDSA":
            signature = self.ed.sign(text.encode())
        elif self.algorithm == "ES256":
            r, s = utils.decode_dss_signature(self.ec.sign(text.encode(), ec.ECDSA(hashes.SHA256())))
            signature = r.to_bytes(32) + s.to_bytes(32)
        elif self.algorithm == "HS256":
            signature = hmac.digest(CLIENT_SECRET.encode(), text.encode(), "sha256")
        return f"{text}.{b64(signature)}"


KEY = SigningKey()


@dataclass
class Behaviour:
    """What the provider says at the next sign-in."""

    claims: Claims = field(default_factory=dict)
    user_info: Claims = field(default_factory=dict)
    metadata: Claims = field(default_factory=dict)
    signer: SigningKey = KEY
    published: tuple[SigningKey, ...] = (KEY,)
    user_info_signer: SigningKey | None = None
    token_path: str = "/token"
    scopes: tuple[str, ...] = ("openid", "email", "profile")
    # Seconds before it answers a GET, and the status that it then sends in place of the answer.
    delay: float = 0
    failure: int | None = None


class Provider(http.server.ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.issuer = f"{self.url}/realm/"
        self.behaviour = Behaviour()
        self.request: dict[str, str] = {}
        self.reads = 0
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def settings(self, *operators: str) -> str:
        """The `[console]` section of a gateway that uses this provider."""
        return (
            f'[console]\noidc_issuer = "{self.issuer}"\noidc_client_id = "{CLIENT_ID}"\n'
            f'oidc_client_secret = "{CLIENT_SECRET}"\noidc_operators = {json.dumps(operators)}\n'
        )

    def metadata(self) -> Claims:
        return {
            "issuer": self.issuer,
            "authorization_endpoint": f"{self.url}/authorize",
            "token_endpoint": self.url + self.behaviour.token_path,
            "userinfo_endpoint": f"{self.url}/userinfo",
            "jwks_uri": f"{self.url}/keys",
            "scopes_supported": self.behaviour.scopes,
            "id_token_signing_alg_values_supported": ["RS256"],
        } | self.behaviour.metadata

    def claims(self, given: Claims) -> Claims:
        claims = {"iss": self.issuer, "aud": CLIENT_ID, "sub": "user-1"} | given
        if "groups" in self.behaviour.scopes and "groups" not in self.request["scope"].split():
            claims.pop("groups", None)
        return claims


class Handler(http.server.BaseHTTPRequestHandler):
    server: Provider

    def answer(self, status: int, body: Claims | str = "", **headers: str) -> None:
        data = (body if isinstance(body, str) else json.dumps(body)).encode()
        self.send_response(status)
        for name, value in (headers | {"content-length": str(len(data))}).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(data)

    def do_GET(self) -> None:
        provider, behaviour = self.server, self.server.behaviour
        path, _, query = self.path.partition("?")
        provider.reads += 1
        time.sleep(behaviour.delay)
        if behaviour.failure:
            self.answer(behaviour.failure)
        elif path == "/realm/.well-known/openid-configuration":
            self.answer(200, provider.metadata())
        elif path == "/keys" and not re.search(r"jwk-set\+json|\*/\*", self.headers.get("accept", "*/*")):
            # As Kubernetes does.
            self.answer(406)
        elif path == "/keys":
            self.answer(200, {"keys": [key.jwk() for key in behaviour.published]} if behaviour.published else {})
        elif path == "/authorize":
            provider.request = dict(urllib.parse.parse_qsl(query))
            is_known = set(provider.request["scope"].split()) <= set(behaviour.scopes)
            result = {"code": "c0de"} if is_known else {"error": "invalid_scope"}
            back = urllib.parse.urlencode(result | {"state": provider.request["state"]})
            self.answer(302, location=f"{provider.request['redirect_uri']}?{back}")
        elif path == "/userinfo" and self.headers["authorization"] == "Bearer acce55":
            claims = provider.claims(behaviour.user_info)
            self.answer(200, behaviour.user_info_signer.sign(claims) if behaviour.user_info_signer else claims)
        else:
            self.answer(404)

    def do_POST(self) -> None:
        provider, behaviour = self.server, self.server.behaviour
        sent = dict(urllib.parse.parse_qsl(self.rfile.read(int(self.headers["content-length"])).decode()))
        if provider.metadata().get("token_endpoint_auth_methods_supported") == ["client_secret_post"]:
            is_client = (sent.get("client_id"), sent.get("client_secret")) == (CLIENT_ID, CLIENT_SECRET)
        else:
            basic = base64.b64encode(f"{CLIENT_ID}:{CLIENT_SECRET}".encode()).decode()
            is_client = self.headers["authorization"] == f"Basic {basic}"
        challenge = b64(hashlib.sha256(sent["code_verifier"].encode()).digest())
        if self.path != behaviour.token_path or not is_client or challenge != provider.request["code_challenge"]:
            self.answer(400, {"error": "invalid_request"})
            return
        now = int(time.time())
        claims = provider.claims({"iat": now, "exp": now + 300, "nonce": provider.request["nonce"]} | behaviour.claims)
        self.answer(200, {"id_token": behaviour.signer.sign(claims), "access_token": "acce55", "token_type": "Bearer"})

    def log_message(self, *_: object) -> None:
        """Logs nothing."""
