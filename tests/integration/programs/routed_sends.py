"""Add a plain transaction whose record could miss its row's transaction, or the relay's table.

As in `connection_sends`, the choices have their own random stream.
"""

from __future__ import annotations

import random
from dataclasses import replace

from . import syntax
from .syntax import Route

SHARE = 0.2


def add_routed_send(program, seed):
    chooser = random.Random(f"{seed} routes")
    if not (program.configuration.has_send_checks and chooser.random() < SHARE):
        return program
    return replace(program, body=(make_routed_send(program, chooser), *program.body))


def make_routed_send(program, chooser, is_saga=False):
    number = max(node.number for node in syntax.walk(program)) + 1
    route = chooser.choice(list_routes(program.configuration))
    fails = route == Route.SPLIT and chooser.random() < 0.5
    send = syntax.RoutedSend(number, route.value, "late-bad" if fails else "", is_saga=is_saga)
    return syntax.Catch(number + 1, (send,))


def list_routes(configuration):
    has_second = "b" in configuration.databases
    routes = [Route.DIRECT]
    if configuration.has_tenant_outbox:
        routes.append(Route.TENANT)
    if has_second and not configuration.is_mysql("b"):
        routes.append(Route.OTHER_DATABASE)
    if has_second and configuration.is_django:
        routes.append(Route.USING)
    if configuration.has_engine:
        routes += [Route.SPLIT, Route.TWO_BINDS]
    return routes
