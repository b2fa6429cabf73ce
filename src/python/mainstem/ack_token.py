"""Builds the ack token of a delivery that has none of its own, such as a message of a closed session."""

from __future__ import annotations

import base64

from mainstem.buffer import Place


def ack_token(names: tuple[str, str, str], resume_token: bytes, place: Place, attempt: int = 0) -> str:
    """Encodes a token like the server. `names` are those of the namespace, the stream and the consumer."""
    texts = enumerate([*(name.encode() for name in names), resume_token], start=1)
    numbers = ((6, attempt), (7, place[0]), (15, place[1]))
    encoded = b"".join(bytes([field << 3 | 2]) + _varint(len(text)) + text for field, text in texts)
    encoded += b"".join(bytes([field << 3]) + _varint(number) for field, number in numbers)
    return base64.urlsafe_b64encode(encoded).rstrip(b"=").decode()


def _varint(number: int) -> bytes:
    encoded = bytearray()
    while number >= 0x80:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes([*encoded, number])
