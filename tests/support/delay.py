"""Returns each packet to a TUN device after a delay, for kernels without netem. Usage: delay.py DEVICE SECONDS"""

import collections
import fcntl
import os
import select
import struct
import sys
import time

TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000

device, delay = sys.argv[1].encode(), float(sys.argv[2])
tun = os.open("/dev/net/tun", os.O_RDWR)
fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH22x", device, IFF_TUN | IFF_NO_PI))
# A real network does not wait for the hosts' processors.
os.nice(-20)

queue = collections.deque()
while True:
    timeout = max(queue[0][0] - time.monotonic(), 0) if queue else None
    if select.select([tun], [], [], timeout)[0]:
        queue.append((time.monotonic() + delay, os.read(tun, 65536)))
    while queue and queue[0][0] <= time.monotonic():
        os.write(tun, queue.popleft()[1])
