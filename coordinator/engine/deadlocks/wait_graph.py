"""Join reports of lock waits into a wait-for graph, and choose the victims of its cycles.

A database sees only its own lock waits, so it cannot detect a deadlock that spans several servers.
`detector` collects the reports and aborts the victims.

This module is pure. A node is a transaction with all of its called services, named by its label,
or a session that no report claims. Equal reports give equal victims in every process.

The victim of a cycle is its youngest member that can be aborted. Nodes are added from the oldest
on, and one that closes a cycle is left out as a victim. So no victim is unnecessary, and the oldest
transaction always proceeds. A queue without a cycle costs time linear in its edges.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence

import msgspec


class Wait(msgspec.Struct, frozen=True):
    """A session that waits for other `sessions`, or for the labels of `prepared` transactions.

    `token` differs between two waits of the session.
    """

    session: str = ""
    sessions: tuple[str, ...] = ()
    prepared: tuple[str, ...] = ()
    participant: str = ""
    statement: str = ""
    token: str = ""


class Waiter(msgspec.Struct, frozen=True):
    """One process's part of a waiting transaction.

    Attributes:
        label: Names the transaction; see `description.label_transaction`.
        function: The name of its function.
        started: The Unix time of its first attempt.
        sessions: The sessions of its open branches.
        outers: The labels of the transactions that it suspends, innermost first.
        can_abort: False if its commit can no longer be stopped.
        is_callee: True in a called service, which knows neither the function nor its first attempt.
    """

    label: str
    function: str = ""
    started: float = 0.0
    sessions: tuple[str, ...] = ()
    outers: tuple[str, ...] = ()
    can_abort: bool = True
    is_callee: bool = False


class WaitReport(msgspec.Struct, frozen=True):
    """A process's waiting transactions, their waits, and those of the sessions that block them."""

    waiters: tuple[Waiter, ...] = ()
    waits: tuple[Wait, ...] = ()


class Edge(msgspec.Struct, frozen=True):
    """A node's wait for the next one, through the session `blocker`, if any.

    `waiter` is None for an unclaimed session. `wait` is empty for a suspended transaction.
    """

    node: str
    waiter: Waiter | None
    wait: Wait = Wait()
    blocker: str = ""


class Deadlock(msgspec.Struct, frozen=True):
    """A cycle that starts with its victim's wait.

    `is_self_blocking` is true if it is within one call, so that a retry would repeat it.
    """

    edges: tuple[Edge, ...]
    is_self_blocking: bool = False

    @property
    def is_within_one_server(self) -> bool:
        """True if each blocking session waits itself, so that a server sees the whole cycle."""
        following = (*self.edges[1:], self.edges[0])
        return all(
            edge.blocker and edge.blocker == after.wait.session
            for edge, after in zip(self.edges, following, strict=True)
        )


_Graph = Mapping[str, Mapping[str, Edge]]


def find_deadlocks(local: WaitReport, remote: Sequence[WaitReport] = ()) -> list[Deadlock]:
    """Return one cycle for each victim. Without the victims, no cycle that can be ended remains."""
    waiters = [waiter for report in (local, *remote) for waiter in report.waiters]
    # The part that began a transaction speaks for it.
    callees_first = sorted(waiters, key=lambda waiter: not waiter.is_callee)
    heads = {waiter.label: waiter for waiter in callees_first}
    graph = _build_graph(waiters, heads, _merge_waits(local, remote))
    for report in (local, *remote):
        parts = {waiter.label: waiter for waiter in report.waiters}
        for inner in report.waiters:
            if inner.outers and (outer := parts.get(inner.outers[0])):
                graph.setdefault(outer.label, {})[inner.label] = Edge(outer.label, outer)
    deadlocks = _find_self_blocking(graph, heads)
    for deadlock in deadlocks:
        del graph[deadlock.edges[0].node]

    def rank(node: str) -> tuple[bool, float, int, str]:
        head = heads.get(node)
        if head is None:
            return False, 0.0, 0, node
        can_abort = all(edge.waiter and edge.waiter.can_abort for edge in graph[node].values())
        # Aborting an inner transaction would leave the locks of its outer one in the cycle.
        outermost = heads.get(head.outers[-1], head) if head.outers else head
        return can_abort, outermost.started, -len(head.outers), node

    kept: dict[str, Mapping[str, Edge]] = {}
    awaited: set[str] = set()
    for can_abort, _, _, node in sorted(map(rank, _trim(_trim(graph)))):
        kept[node] = graph[node]
        if can_abort and node in awaited and (cycle := _find_cycle(kept, node)):
            deadlocks.append(Deadlock(cycle))
            del kept[node]
        else:
            awaited.update(graph[node])
    return deadlocks


def _merge_waits(local: WaitReport, remote: Sequence[WaitReport]) -> Iterable[Wait]:
    """Return the most reliable wait of each session.

    The local report is the newest. If it names a blocker without a wait, that session has stopped
    waiting, whatever an older report says. Otherwise a queue for one row could look like a cycle.
    """
    waits = {wait.session: wait for report in remote for wait in report.waits}
    for report in remote:  # the owner knows the statement, which a server may hide from others
        own = {session for waiter in report.waiters for session in waiter.sessions}
        waits.update((wait.session, wait) for wait in report.waits if wait.session in own)
    seen = {session for waiter in local.waiters for session in waiter.sessions}
    merged = {}
    for wait in local.waits:
        known = wait if wait.session in seen else waits.get(wait.session, wait)
        merged[wait.session] = msgspec.structs.replace(
            wait, participant=known.participant, statement=known.statement
        )
    seen.update(session for wait in local.waits for session in wait.sessions)
    unseen = {session: wait for session, wait in waits.items() if session not in seen}
    return (unseen | merged).values()


def _build_graph(
    waiters: Sequence[Waiter], heads: Mapping[str, Waiter], waits: Iterable[Wait]
) -> dict[str, dict[str, Edge]]:
    """Return each node's edges by their targets."""
    # A pool passes sessions on, so the local report, which is the first, overrides the others.
    owners = {session: waiter for waiter in reversed(waiters) for session in waiter.sessions}
    graph: defaultdict[str, dict[str, Edge]] = defaultdict(dict)
    for wait in waits:
        waiter = owners.get(wait.session)
        node = wait.session
        if waiter is not None:
            node = waiter.label
            if waiter.is_callee:
                waiter = msgspec.structs.replace(waiter, function=heads[node].function)
        for session in wait.sessions:
            target = owners[session].label if session in owners else session
            graph[node][target] = Edge(node, waiter, wait, session)
        graph[node].update(dict.fromkeys(wait.prepared, Edge(node, waiter, wait)))
    return dict(graph)


def _find_self_blocking(graph: _Graph, heads: Mapping[str, Waiter]) -> list[Deadlock]:
    """Return the waits of transactions for their own locks, or for those of one they suspend."""
    deadlocks = []
    for node, head in heads.items():
        path: list[Edge] = []
        inner = node
        for holder in (node, *head.outers):
            if holder != node:
                if (suspension := graph.get(holder, {}).get(inner)) is None:
                    break
                path = [suspension, *path]
                inner = holder
            edge = graph.get(node, {}).get(holder)
            if edge and edge.waiter and edge.waiter.can_abort:
                deadlocks.append(Deadlock((edge, *path), is_self_blocking=True))
                break
    return deadlocks


def _trim(graph: Mapping[str, Iterable[str]]) -> dict[str, list[str]]:
    """Return the reversed graph of the nodes that reach a cycle. Twice removes all queues."""
    sources: defaultdict[str, list[str]] = defaultdict(list)
    remaining = dict.fromkeys(graph, 0)
    for node, edges in graph.items():
        for target in edges:
            if target in graph:
                sources[target].append(node)
                remaining[node] += 1
    free = [node for node, count in remaining.items() if not count]
    while free:
        for source in sources[free.pop()]:
            remaining[source] -= 1
            if not remaining[source]:
                free.append(source)
    return {node: sources[node] for node, count in remaining.items() if count}


def _find_cycle(graph: _Graph, start: str) -> tuple[Edge, ...]:
    """Return a shortest cycle through `start`, or nothing."""
    arrivals: dict[str, Edge] = {}
    pending = deque([start])
    while pending and start not in arrivals:
        edges = graph[pending.popleft()]
        for target in sorted(edges):
            if target in graph and target not in arrivals:
                arrivals[target] = edges[target]
                pending.append(target)
    cycle = [arrivals[start]] if start in arrivals else []
    while cycle and cycle[-1].node != start:
        cycle.append(arrivals[cycle[-1].node])
    return tuple(reversed(cycle))
