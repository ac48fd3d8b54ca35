"""A TCP relay that simulates network partitions without privileges. Usage: relay.py FILE LISTEN:TARGET...

Forwards each LISTEN port to its TARGET port on 127.0.0.1. While FILE contains a node's PID and TARGET port, all traffic
to and from that node is blocked. As in a real partition, connections are not reset, and data arrives after it heals.
"""

import asyncio
import contextlib
import os
import sys
from pathlib import Path

HOST = "127.0.0.1"


class Network:
    def __init__(self, file):
        self.file = file
        self.port = None  # the isolated node's port
        self.sockets = set()  # the isolated node's sockets

    def reload(self):
        try:
            process, port = self.file.read_text().split()
            descriptors = list(Path(f"/proc/{process}/fd").iterdir())
        except (OSError, ValueError):
            self.port, self.sockets = None, set()
            return
        self.port = int(port)
        for descriptor in descriptors:
            with contextlib.suppress(OSError):  # the descriptor may have been closed
                self.sockets.add(os.readlink(descriptor))

    async def relay(self, target, reader, writer):
        caller = socket_of(writer.get_extra_info("peername")[1], writer.get_extra_info("sockname")[1])
        self.reload()  # The caller's socket is new.

        async def wait_until_connected():
            while self.port == target or caller in self.sockets:
                await asyncio.sleep(0.05)

        async def forward(source, sink):
            with contextlib.closing(sink):
                with contextlib.suppress(OSError):
                    while data := await source.read(1 << 16):
                        await wait_until_connected()
                        sink.write(data)
                        await sink.drain()
                await wait_until_connected()

        with contextlib.closing(writer), contextlib.suppress(OSError):
            await wait_until_connected()
            target_reader, target_writer = await asyncio.open_connection(HOST, target)
            await asyncio.gather(forward(reader, target_writer), forward(target_reader, writer))


def socket_of(source, destination):
    """Returns the name that the socket between two ports has in /proc/PID/fd."""
    for line in Path("/proc/net/tcp").read_text().splitlines():
        fields = line.split()
        if fields[1].endswith(f":{source:04X}") and fields[2].endswith(f":{destination:04X}") and fields[9] != "0":
            return f"socket:[{fields[9]}]"
    return None


async def main(file, *routes):
    network = Network(Path(file))
    for route in routes:
        listen, target = map(int, route.split(":"))
        await asyncio.start_server(lambda *ends, target=target: network.relay(target, *ends), HOST, listen)
    while True:
        network.reload()
        await asyncio.sleep(0.05)


asyncio.run(main(*sys.argv[1:]))
