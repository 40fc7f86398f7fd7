"""Ten thousand pollers on one gateway: bounded memory, nobody in their way, and all woken up by one write."""

import asyncio
import concurrent.futures
import pathlib
import resource
import urllib.parse

import pytest
from botocore.awsrequest import AWSRequest
from conftest import wait_for
from k2v_http import K2V, K2VAuth
from metrics import waiting_polls

POLLERS = 10_000
# Of the gateway, for each poller: mostly the connection's.
BYTES_EACH = 64 << 10


def signed_poll(k2v, token):
    """The bytes of a poll of the item `s`."""
    url = f"{k2v.url}/{k2v.bucket}/p?sort_key=s&causality_token={token}&timeout=300"
    request = AWSRequest(method="GET", url=url, data=b"", headers={"accept": "application/octet-stream"})
    K2VAuth(k2v.credentials, "k2v", k2v.region).add_auth(request)
    parts = urllib.parse.urlparse(url)
    lines = [f"GET {parts.path}?{parts.query} HTTP/1.1", f"host: {parts.netloc}"]
    lines += [f"{name}: {value}" for name, value in request.headers.items()]
    return ("\r\n".join(lines) + "\r\n\r\n").encode()


def test_ten_thousand_pollers_wait_on_one_gateway_and_wake_up_for_one_write(own_cluster):
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard < POLLERS + 1000:
        pytest.skip(f"only {hard} files may be open here")
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    own_cluster.options["gateways"] = 1
    cluster = own_cluster.start()
    k2v = K2V(cluster, cluster.s3["bucket"])
    assert k2v.put("p", "s", b"one").status == 204
    token = k2v.get("p", "s").token
    head = signed_poll(k2v, token)
    address = urllib.parse.urlparse(k2v.url)
    status = pathlib.Path(f"/proc/{cluster.processes('gateway')[0]['pid']}/status")

    def memory():
        return next(int(line.split()[1]) for line in status.read_text().splitlines() if line.startswith("VmRSS")) << 10

    async def poll(turn):
        async with turn:
            reader, writer = await asyncio.open_connection(address.hostname, address.port)
            writer.write(head)
            await writer.drain()
        answer = await reader.readuntil(b"\r\n\r\n")
        body = await reader.readexactly(3) if b" 200 " in answer[:16] else b""
        writer.close()
        return answer.split(b" ", 2)[1], body

    async def run():
        before, turn = memory(), asyncio.Semaphore(200)
        pollers = []
        # In waves: an unoptimised gateway on a busy machine takes so long over all at once that its RPC connections time out.
        while len(pollers) < POLLERS:
            pollers += [asyncio.create_task(poll(turn)) for _ in range(POLLERS // 5)]
            await asyncio.to_thread(wait_for, lambda: waiting_polls(cluster) == len(pollers), 120)
        assert not any(poller.done() for poller in pollers)
        assert (memory() - before) / POLLERS < BYTES_EACH
        # Others are served as always, and one more poller is refused.
        assert (await asyncio.to_thread(k2v.put, "q", "s", b"x")).status == 204
        refused = await asyncio.to_thread(k2v.poll, "p", "s", token, 5)
        assert (refused.status, refused.code) == (503, "SlowDown")
        assert (await asyncio.to_thread(k2v.put, "p", "s", b"two", token)).status == 204
        assert set(await asyncio.gather(*pollers)) == {(b"200", b"two")}

    try:
        # In a thread of its own: a browser of another test may have a loop in this one.
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            pool.submit(asyncio.run, run()).result()
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
