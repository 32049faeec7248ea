"""The tuple encoding of FoundationDB, an order-preserving encoding: the bytes sort as the tuples do.

As text, `order/10` sorts before `order/9`. Here each element is a type code and a body that ends by itself, and a tuple
is its elements one after the other. For example, `("order", 9)` is `02 "order" 00 15 09`, where `15` announces a
positive integer of one byte. Elements of different types sort by their codes.

Invariants:

* The encoding of a tuple is a prefix of the encodings of all tuples that extend it.
* No element begins with `ff`. So `00 ff` can stand for a zero byte in a string, and for `None` in a nested tuple.

The specification is design/tuple.md in FoundationDB's repository.
"""

import struct
from typing import Any
from uuid import UUID

_NULL = 0x00
_BYTES = 0x01
_TEXT = 0x02
_NESTED = 0x05
_LONG_NEGATIVE = 0x0B
# The code of a short integer is this plus or minus its number of bytes.
_ZERO = 0x14
_LONG_POSITIVE = 0x1D
_FLOAT = 0x20
_DOUBLE = 0x21
_FALSE = 0x26
_TRUE = 0x27
_UUID = 0x30

_END = b"\x00"
_ESCAPE = b"\xff"
_ESCAPED_ZERO = _END + _ESCAPE
_UUID_BYTES = 16
_FLOAT_FORMAT = struct.Struct(">f")
_DOUBLE_FORMAT = struct.Struct(">d")
_SIGN_BIT = 0x80
_INVERT = bytes(reversed(range(256)))
_MOST_SHORT_BYTES = 8
_MOST_INTEGER_BYTES = 255
_MOST_DEPTH = 100


def pack(elements: tuple[object, ...]) -> bytes:
    """Encodes a tuple of `str`, `bytes`, `int`, `float`, `bool`, `UUID`, `None` and tuples of those."""
    if not isinstance(elements, tuple):
        raise TypeError(f"pack takes a tuple, not {type(elements).__name__}: for one element, write (element,)")
    packed = bytearray()
    for element in elements:
        _write(packed, element, depth=0)
    return bytes(packed)


def pack_partial(elements: tuple[object, ...]) -> bytes:
    """A prefix whose last text or bytes may go on: that of `("users", "Al")` selects `("users", "Alice")`."""
    packed = pack(elements)
    if not elements or not isinstance(elements[-1], str | bytes | bytearray | memoryview):
        raise ValueError("the last element of a partial tuple must be str or bytes")
    return packed.removesuffix(_END)


def unpack(packed: bytes | bytearray | memoryview) -> tuple[Any, ...]:
    """Decodes a tuple. Raises `ValueError` if the bytes are not one."""
    if not isinstance(packed, bytes | bytearray | memoryview):
        raise TypeError(f"unpack takes bytes, not {type(packed).__name__}")
    return _Reader(bytes(packed)).read_all()


def end_of_prefix(packed: bytes) -> bytes:
    """The first key after a tuple and all that extend it."""
    return packed + _ESCAPE


def _write(packed: bytearray, element: object, depth: int) -> None:
    if isinstance(element, str):
        _write_string(packed, _TEXT, element.encode())
    elif isinstance(element, bool):
        packed.append(_TRUE if element else _FALSE)
    elif isinstance(element, int):
        _write_integer(packed, element)
    elif isinstance(element, bytes | bytearray | memoryview):
        _write_string(packed, _BYTES, bytes(element))
    elif isinstance(element, float):
        _write_double(packed, element)
    elif isinstance(element, UUID):
        packed.append(_UUID)
        packed += element.bytes
    elif element is None:
        packed += _ESCAPED_ZERO if depth else _END
    elif isinstance(element, tuple):
        _write_nested(packed, element, depth + 1)
    else:
        kinds = "str, bytes, int, float, bool, UUID, None or a tuple"
        raise TypeError(f"a tuple key cannot contain {type(element).__name__}: convert it to {kinds}")


def _write_string(packed: bytearray, code: int, string: bytes) -> None:
    packed.append(code)
    packed += string.replace(_END, _ESCAPED_ZERO)
    packed += _END


def _write_integer(packed: bytearray, number: int) -> None:
    magnitude = abs(number)
    size = (magnitude.bit_length() + 7) // 8
    if size > _MOST_INTEGER_BYTES:
        raise ValueError(f"an integer in a tuple has {size} bytes, of at most {_MOST_INTEGER_BYTES}: use a smaller one")
    body = magnitude.to_bytes(size, "big")
    if size <= _MOST_SHORT_BYTES:
        packed.append(_ZERO - size if number < 0 else _ZERO + size)
    else:
        packed.append(_LONG_NEGATIVE if number < 0 else _LONG_POSITIVE)
        body = bytes([size]) + body
    packed += body.translate(_INVERT) if number < 0 else body


def _write_double(packed: bytearray, number: float) -> None:
    body = _DOUBLE_FORMAT.pack(number)
    packed.append(_DOUBLE)
    packed += body.translate(_INVERT) if body[0] & _SIGN_BIT else _flip_sign(body)


def _write_nested(packed: bytearray, elements: tuple[object, ...], depth: int) -> None:
    if depth > _MOST_DEPTH:
        raise ValueError(f"tuples are nested more than {_MOST_DEPTH} deep: use a flatter key")
    packed.append(_NESTED)
    for element in elements:
        _write(packed, element, depth)
    packed += _END


def _flip_sign(body: bytes) -> bytes:
    return bytes([body[0] ^ _SIGN_BIT]) + body[1:]


class _Reader:
    def __init__(self, packed: bytes) -> None:
        self._packed = packed
        self._position = 0

    def read_all(self) -> tuple[object, ...]:
        elements = []
        while self._position < len(self._packed):
            elements.append(self._element(depth=0))
        return tuple(elements)

    def _element(self, depth: int) -> object:
        code = self._take(1)[0]
        if code == _TEXT:
            return self._text()
        if _LONG_NEGATIVE <= code <= _LONG_POSITIVE:
            return self._integer(code)
        if code == _BYTES:
            return self._string()
        if code == _DOUBLE:
            return self._float(_DOUBLE_FORMAT)
        if code == _FLOAT:
            return self._float(_FLOAT_FORMAT)
        if code in (_FALSE, _TRUE):
            return code == _TRUE
        if code == _UUID:
            return UUID(bytes=self._take(_UUID_BYTES))
        if code == _NULL:
            return None
        if code == _NESTED:
            return self._nested(depth + 1)
        raise _malformed(f"byte {self._position - 1} has the unknown type code {code:#04x}")

    def _string(self) -> bytes:
        end = self._packed.find(_END, self._position)
        while end >= 0 and self._packed.startswith(_ESCAPED_ZERO, end):
            end = self._packed.find(_END, end + len(_ESCAPED_ZERO))
        if end < 0:
            raise _malformed("a string has no end")
        escaped = self._packed[self._position : end]
        self._position = end + len(_END)
        return escaped.replace(_ESCAPED_ZERO, _END)

    def _text(self) -> str:
        try:
            return self._string().decode()
        except UnicodeDecodeError:
            raise _malformed("a text is not UTF-8") from None

    def _integer(self, code: int) -> int:
        is_negative = code < _ZERO
        size = abs(code - _ZERO)
        if code in (_LONG_NEGATIVE, _LONG_POSITIVE):
            size = self._magnitude(1, is_negative)
        magnitude = self._magnitude(size, is_negative)
        return -magnitude if is_negative else magnitude

    def _magnitude(self, size: int, is_inverted: bool) -> int:
        body = self._take(size)
        return int.from_bytes(body.translate(_INVERT) if is_inverted else body, "big")

    def _float(self, layout: struct.Struct) -> object:
        body = self._take(layout.size)
        return layout.unpack(_flip_sign(body) if body[0] & _SIGN_BIT else body.translate(_INVERT))[0]

    def _nested(self, depth: int) -> tuple[object, ...]:
        if depth > _MOST_DEPTH:
            raise _malformed(f"it is nested more than {_MOST_DEPTH} deep")
        elements: list[object] = []
        while True:
            if self._skip(_ESCAPED_ZERO):
                elements.append(None)
            elif self._skip(_END):
                return tuple(elements)
            else:
                elements.append(self._element(depth))

    def _skip(self, expected: bytes) -> bool:
        is_next = self._packed.startswith(expected, self._position)
        if is_next:
            self._position += len(expected)
        return is_next

    def _take(self, size: int) -> bytes:
        start = self._position
        self._position += size
        if self._position > len(self._packed):
            raise _malformed("it ends within an element")
        return self._packed[start : self._position]


def _malformed(cause: str) -> ValueError:
    return ValueError(f"the key is not a tuple: {cause}; read it as bytes")
