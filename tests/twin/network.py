"""The network of `hard_day.py`. It is a namespace of its own, with a name server and a switch that can fail."""

import contextlib
import os
import pathlib
import socket
import struct
import subprocess
import sys
import threading

import rig

INSIDE = "METROLITH_TWIN_IS_INSIDE"


def enter_namespace():
    """Runs this program again, in a network that has only loopback."""
    if INSIDE not in os.environ:
        direct = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
        os.execvpe("unshare", ["unshare", "--map-root-user", "--net", "--mount", sys.executable, *sys.argv], {**direct, INSIDE: "1"})
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


def background(work, *arguments):
    threading.Thread(target=work, args=arguments, daemon=True).start()


def named(address):
    return address.replace("127.0.0.1", "host.twin.test")


class NameServer:
    """Gives 127.0.0.1 for every name, unless it is silent."""

    def __init__(self):
        self.is_silent = False
        self.socket = socket.socket(type=socket.SOCK_DGRAM)
        self.socket.bind(("127.0.0.1", 53))
        settings = rig.DIRECTORY / "resolv.conf"
        rig.DIRECTORY.mkdir(parents=True, exist_ok=True)
        settings.write_text("nameserver 127.0.0.1\n")
        subprocess.run(["mount", "--bind", settings, "/etc/resolv.conf"], check=True)
        background(self.serve)

    def serve(self):
        header_bytes, type_a, class_in, time_to_live = 12, 1, 1, 1
        while True:
            query, client = self.socket.recvfrom(4096)
            name_end = query.index(0, header_bytes) + 1
            wants_a = struct.unpack_from(">H", query, name_end)[0] == type_a
            header = query[:2] + struct.pack(">HHHHH", 0x8580, 1, wants_a, 0, 0)
            answer = struct.pack(">HHHIH", 0xC000 | header_bytes, type_a, class_in, time_to_live, 4) + socket.inet_aton("127.0.0.1")
            if not self.is_silent:
                self.socket.sendto(header + query[header_bytes : name_end + 4] + answer * wants_a, client)


class Switch:
    """Carries the connections between nodes, except those of the isolated one."""

    def __init__(self):
        self.isolated = None
        # The command and the process of each node.
        self.programs = {}

    def port(self, node, address):
        """Returns the address at which the others reach a node."""
        listener = socket.create_server(("127.0.0.1", 0))
        background(self.accept, listener, node, address.split(":"))
        return f"127.0.0.1:{listener.getsockname()[1]}"

    def accept(self, listener, node, address):
        while True:
            near, (_, port) = listener.accept()
            far = socket.socket()
            far.connect_ex((address[0], int(address[1])))
            ends = {node, self.owner_of(port)}
            for source, sink in (near, far), (far, near):
                sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                background(self.carry, source, sink, ends)

    def owner_of(self, port):
        rows = (line.split() for line in pathlib.Path("/proc/net/tcp").read_text().splitlines())
        links = {f"socket:[{row[9]}]" for row in rows if row[1].endswith(f":{port:04X}")}
        for node, (_, process) in list(self.programs.items()):
            for descriptor in pathlib.Path(f"/proc/{process.pid}/fd").glob("*"):
                with contextlib.suppress(OSError):
                    if os.readlink(descriptor) in links:
                        return node
        return -1

    def carry(self, source, sink, ends):
        with contextlib.suppress(OSError):
            while (data := source.recv(1 << 16)) and self.isolated not in ends:
                sink.sendall(data)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)
