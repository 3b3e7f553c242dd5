"""Makes Linux drop the packets for one socket unacknowledged, as if its machine were gone."""

import ctypes
import socket
import struct

SO_ATTACH_FILTER = 26
SO_DETACH_FILTER = 27


def lose_all(end: socket.socket) -> None:
    # A filter that keeps 0 bytes of each packet.
    nothing = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))
    end.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(nothing)))


def lose_no_more(end: socket.socket) -> None:
    end.setsockopt(socket.SOL_SOCKET, SO_DETACH_FILTER, 0)
