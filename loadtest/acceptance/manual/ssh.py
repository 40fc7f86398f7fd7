"""The sandbox's `ssh`: `ssh [-R PORT:HOST:PORT] [USER@]MACHINE[.DOMAIN] COMMAND...` runs the command on that machine."""

import asyncio
import contextlib
import sys

from netns import network_of


async def copy(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError), contextlib.closing(target):
        while data := await source.read(65536):
            target.write(data)
            await target.drain()


async def forward(machine: str, specification: str) -> None:
    """Listens on the machine's loopback address, and connects from here."""
    remote_port, host, port = specification.split(":")

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(asyncio.CancelledError):
            local_reader, local_writer = await asyncio.open_connection(host, int(port))
            await asyncio.gather(copy(reader, local_writer), copy(local_reader, writer))

    with network_of(machine):
        await asyncio.start_server(serve, "127.0.0.1", int(remote_port))


async def main(arguments: list[str]) -> int:
    tunnel, (destination, *command) = (arguments[1], arguments[2:]) if arguments[0] == "-R" else (None, arguments)
    machine = destination.rpartition("@")[2].partition(".")[0]
    if tunnel:
        await forward(machine, tunnel)
    return await (await asyncio.create_subprocess_exec("on", machine, "bash", "-c", " ".join(command))).wait()


if __name__ == "__main__":
    sys.exit(asyncio.run(main(sys.argv[1:])))
