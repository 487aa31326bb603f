"""Appends the TCP payloads to and from each PORT to DIRECTORY/PORT, until it is killed.

Usage: capture.py DIRECTORY PORT...

It sees every interface of its network namespace. The files exist once it has begun.
"""

import os
import socket
import sys

ALL_PROTOCOLS = 0x0003
IPV4 = 0x0800
SO_RCVBUFFORCE = 33

directory, *ports = sys.argv[1:]
packets = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(ALL_PROTOCOLS))
packets.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 256 << 20)
files = {int(port): os.open(f"{directory}/{port}", os.O_WRONLY | os.O_CREAT | os.O_TRUNC) for port in ports}

while True:
    packet, (_, protocol, *_) = packets.recvfrom(1 << 17)
    if protocol != IPV4 or packet[9] != socket.IPPROTO_TCP:
        continue

    segment = packet[(packet[0] & 15) * 4 :]
    for port in {int.from_bytes(segment[:2]), int.from_bytes(segment[2:4])} & files.keys():
        os.write(files[port], segment[(segment[12] >> 4) * 4 :])
