"""Declared secrets that change, settings without effect, and guessed passwords."""

import json
import pathlib

from botocore.exceptions import ClientError
from conftest import wait_for
from test_server import KEY, PASSWORD, USER, NewServer, Server, new_server
from test_volumes import advice

__all__ = ["new_server"]


def accepts(server: Server, secret: str, key: str = USER) -> bool:
    try:
        server.client(key, secret).list_buckets()
    except ClientError as error:
        assert error.response["Error"]["Code"] in ("SignatureDoesNotMatch", "InvalidAccessKeyId")
        return False
    return True


def restart(server: Server, **variables: str) -> Server:
    server.stop()
    return server.start(**KEY | variables).ready()


def reports(server: Server, text: str) -> bool:
    return text in server.log.read_text() and text in " ".join(server.run("status").split())


def test_a_password_is_corrected_in_any_form(new_server: NewServer, tmp_path: pathlib.Path) -> None:
    quoted = f'"{PASSWORD}"'
    server = restart(new_server(), HAYLOFT_SECRET_KEY=quoted, HAYLOFT_BUCKETS="photos")
    assert reports(server, "has quotes around it") and PASSWORD not in server.log.read_text()
    link = server.client(USER, quoted).generate_presigned_url("list_objects", {"Bucket": "photos"}).removeprefix(server.url)
    assert server.get(link)[0] == 200
    restart(server, HAYLOFT_SECRET_KEY=f"{PASSWORD} \r").client().put_object(Bucket="photos", Key="a")
    assert server.get(link)[0] == 403 and "quotes" not in server.run("status")
    file = tmp_path / "secret"
    file.write_text("pâté de campagne\r\n", encoding="utf-16")
    file.chmod(0o640)
    restart(server, HAYLOFT_SECRET_KEY="", HAYLOFT_SECRET_KEY_FILE=str(file))
    assert accepts(server, "pâté de campagne") and not accepts(server, PASSWORD)
    assert accepts(restart(server), PASSWORD)
    server.stop()
    assert "it is a directory" in server.fails(HAYLOFT_ACCESS_KEY=USER, HAYLOFT_SECRET_KEY_FILE=str(tmp_path))


def test_an_old_file_on_another_machine_revives_nothing(new_server: NewServer) -> None:
    def join(name: str) -> Server:
        server, token = new_server(name), json.loads(paris.run("invite", name, "--gateway", "--json"))["token"]
        server.options.append("--no-storage")
        return restart(server, HAYLOFT_JOIN_TOKEN=token)

    paris = new_server()
    restart(paris, HAYLOFT_PUBLIC_ADDRESS=paris.rpc)
    lyon = join("lyon")
    restart(paris, HAYLOFT_SECRET_KEY="Spring2027!", HAYLOFT_PUBLIC_ADDRESS=paris.rpc)
    for server in (restart(lyon), restart(join("nantes"))):
        assert reports(server, "another was set elsewhere")
        assert accepts(server, "Spring2027!") and not accepts(server, PASSWORD)
    assert accepts(paris, "Spring2027!")
    restart(lyon, HAYLOFT_SECRET_KEY="Summer2027!")
    wait_for(lambda: not accepts(paris, "Spring2027!"))
    assert accepts(paris, "Summer2027!")


def test_differences_and_weak_secrets_show_in_the_log_and_the_status(new_server: NewServer) -> None:
    server = restart(new_server(), HAYLOFT_BUCKETS="photos")
    assert "Warning" not in server.log.read_text()
    server.run("bucket", "deny", "photos", "--write", "--key", USER)
    restart(server, HAYLOFT_BUCKETS="photos", HAYLOFT_ADMIN_METRIC_TOKEN="x", HAYLOFT_ZONE="moon")
    for text in ("access to photos again", "HAYLOFT_ADMIN_METRIC_TOKEN is unknown", "moon has no effect"):
        assert reports(server, text), text
    assert reports(restart(server), "keeps a right")
    server.run(*advice(server.run("status"), "hayloft bucket deny")[1:])
    wait_for(lambda: "keeps a right" not in server.run("status"))
    (server.dir / "etc/hayloft/admin_token").write_text("secret")
    restart(server, HAYLOFT_ACCESS_KEY="other", HAYLOFT_SECRET_KEY="choose a long password")
    for text in ("no longer declared", "sample or weak password", "admin token is weak"):
        assert reports(server, text), text
    server.run(*advice(server.run("status"), "hayloft key delete")[1:])
    wait_for(lambda: "no longer declared" not in server.run("status"))
    assert not accepts(server, PASSWORD)


def test_guessing_is_throttled_and_locks_nobody_out(new_server: NewServer) -> None:
    server = restart(new_server())
    for number in range(12):
        assert not accepts(server, f"guess {number}")
        server.run("--admin-token", f"guess{number}", "key", "list", code=1)
    assert server.log.read_text().count("may be guessing") == 2
    assert accepts(server, PASSWORD) and USER in server.run("key", "list")
