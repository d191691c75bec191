"""Weak proxies whose objects are gone, such as an earlier training of the process leaves behind."""

import weakref


def dead_proxy():
    return weakref.proxy(set())


def add_dead_proxies(*owners):
    """Give each object one as an attribute, one in a list and one in a dict."""
    for owner in owners:
        vars(owner).update(strategy=dead_proxy(), listeners=[dead_proxy()], peers={"first": dead_proxy()})
