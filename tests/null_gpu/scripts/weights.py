"""How the test scripts advance their weights, so that the final value depends on every step."""


def advance(value, step):
    return (value * 31 + step) % 1009


def expected(steps):
    value = 0
    for step in range(1, steps + 1):
        value = advance(value, step)
    return value
