"""A reader's position in a listing: where it continues, and where it ends.

A listing ends with the last cookie that its directory had given out when the listing began. Otherwise a program that adds an
entry for each one that it gets would never reach the end. Both cookies are encoded in one number, which is the offset that
telldir(3) returns, and the page token of the Meta service. So nobody has to remember a listing: it can continue on another
handle, mount or node.

The number is below 2^63, because offsets are signed. Its layout depends on `width`, the number of bits in `last`:

    width       from the highest bit to the lowest
    up to 31    `last` and `after`, with `width` bits each
    32 to 55    the bits 10, `width` - 32 in 5 bits, the upper 56 - `width` bits of `last`, and `after` in `width` bits
    more        the bits 11, and `after` in 61 bits

The bits of `last` that do not fit count as ones. The listing may then include some newer entries, which POSIX allows.
"""

from __future__ import annotations

from typing import Final, NamedTuple

_LARGE_WIDTH: Final = 32
_LARGE_BITS: Final = 56  # for `last` and `after` together
_LARGE: Final = 0b10 << 61
_ENDLESS: Final = 0b11 << 61
_COOKIE_MAX: Final = (1 << 61) - 1


class ListingPosition(NamedTuple):
    """The rest of a listing: the entries with `after` < cookie <= `last`."""

    after: int
    last: int

    @classmethod
    def start(cls, next_cookie: int) -> ListingPosition:
        """Return the start of a listing. `next_cookie` is the directory's, or 0 for a listing without an end."""
        return cls(0, min(next_cookie - 1, _COOKIE_MAX) if next_cookie else _COOKIE_MAX)

    @classmethod
    def decode(cls, number: int) -> ListingPosition:
        """Decode a position. This accepts any number that is not negative, because programs can seek to any offset."""
        if number >= _ENDLESS:
            return cls(number & _COOKIE_MAX, _COOKIE_MAX)
        if number < _LARGE:
            last, after = divmod(number, 1 << ((number.bit_length() + 1) // 2))
            return cls(after, last)
        extra_width, cookies = divmod(number - _LARGE, 1 << _LARGE_BITS)
        width = _LARGE_WIDTH + extra_width
        upper, after = divmod(cookies, 1 << width)
        return cls(after, ((upper + 1) << (2 * width - _LARGE_BITS)) - 1)

    def encode(self) -> int:
        """Encode the position. The result is `after` plus a number that depends only on `last`."""
        width = self.last.bit_length()
        if width < _LARGE_WIDTH:
            return (self.last << width) + self.after
        if width >= _LARGE_BITS:
            return _ENDLESS + self.after
        upper = self.last >> (2 * width - _LARGE_BITS)
        return _LARGE + ((width - _LARGE_WIDTH) << _LARGE_BITS) + (upper << width) + self.after
