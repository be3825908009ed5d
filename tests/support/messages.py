"""Check the values in a message without depending on its wording."""

import re

NUMBER = re.compile(r"(?<![\w.-])\d+(?:\.\d+)?(?!\w)")


def numbers_in(message: str) -> list[float]:
    """Return the unsigned numbers in `message`, in order. Digits inside a name, as in `op-1`, do not count."""
    return [float(number) for number in NUMBER.findall(message)]


def words_in(message: str) -> set[str]:
    """Return the words of `message`, to look for a short name that could also occur inside another word."""
    return set(re.findall(r"[\w-]+", message))
