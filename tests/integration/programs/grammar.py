"""Generate a program from a seed.

Each program uses only a few features, so that their combinations are frequent and no other feature
hides their result (Groce et al., "Swarm Testing", 2012).
"""

from __future__ import annotations

import itertools
import random
from dataclasses import dataclass, replace
from functools import partial

from . import syntax
from .configuration import STOCK_DB
from .connection_sagas import add_connection_sagas
from .connection_sends import add_connection_sends
from .plain_starts import add_plain_starts
from .routed_sends import add_routed_send
from .syntax import CONNECTION, ORM, PROVIDED, SESSION, SHOP, STOCK

STATEMENTS = {
    "session": 5,
    "guarded_savepoint": 5,
    "tasks": 5,
    "spanning_savepoint": 6,
    "commit": 4,
    "savepoint": 2,
    "send": 2,
    "call": 2,
    "requires_new": 3,
    "before_commit": 2,
    "listener": 1,
    "after_commit": 1,
    "failure": 2,
    "catch": 1.5,
    "rollback": 1,
    "recovery": 1,
    "flush": 1,
    "read": 1,
    "set_tenant": 1,
    "service": 1,
    "unenlisted": 1.5,
    "enqueue": 0.7,
    "notify": 0.3,
}
"""The weight of each feature that is a statement. `Generator.make_<feature>` generates it."""

TRAITS = {
    "tenant": 0.4,  # the request selects a tenant before the call
    "early_change": 0.15,  # the request changes an object before the call
    "retry": 0.35,
    "begin": 0.25,  # sessions have `begin()` blocks
    "second_session": 0.1,  # the request has two sessions
    "second_call": 0.1,
    "key": 0.07,
    "lock": 0.1,
    "host": 0.07,
}
"""The probability of each feature that shapes the request or its calls."""

SPANNED_WORK = {
    "other_database": 5,
    "stock_call": 4,
    "service": 1,
    "enqueue": 2.5,
    "notify": 2,
    "send": 1,
    "tasks": 1.5,
}
"""The weight of each kind of work for which a savepoint spans more than one connection or task."""

MAX_DEPTH = 4
MAX_STATEMENTS = 30
PROPAGATIONS = (*["required"] * 4, "supports", "not_supported", "mandatory", "never")
JOINING = ("required", "supports", "mandatory")


@dataclass(frozen=True)
class Scope:
    """The place for which a statement is generated.

    Attributes:
        is_active: True in a global transaction.
        sessions: The `Open` statements whose variables it may use.
        reserved: Those that only a `requires_new` function may use.
        unenlisted: Those that the function uses without `enlist()`.
        held: The variables that are in a block, and so must neither commit nor roll back.
        place: `body`, or within a `task`, a `callback` or a `service`.
        is_in_stock: True in the stock service, which has only its database.
    """

    is_active: bool = False
    sessions: tuple = ()
    reserved: tuple = ()
    unenlisted: tuple = ()
    held: tuple = ()
    place: str = "body"
    depth: int = 0
    is_in_stock: bool = False

    @property
    def can_publish(self):
        """True if it has an outbox and sagas."""
        return self.is_active and not self.is_in_stock


class Generator:
    """The random choices for one program. A `make_` method returns no statement if none fits."""

    def __init__(self, seed, configuration):
        self.random = random.Random(seed)
        self.configuration = configuration
        self.numbers = itertools.count(1)
        count = self.random.randint(2, 4)
        self.features = self.random.choices(list(STATEMENTS), list(STATEMENTS.values()), k=count)
        self.traits = {trait for trait, share in TRAITS.items() if self.chance(share)}
        self.is_large = self.chance(0.5)
        self.request_sessions = set()

    def chance(self, probability):
        return self.random.random() < probability

    def new(self, kind, *values, body=None, **options):
        if body is not None:
            options["body"] = tuple(body)
        return kind(next(self.numbers), *values, **options)

    def choose_database(self, scope):
        if scope.is_in_stock:
            return STOCK_DB
        return self.random.choice("a" + self.configuration.databases)

    def choose_access(self, scope, accepts=lambda via, db: True, db=None):
        """Return a way to a database and that database, or None."""
        configuration = self.configuration
        db = db or self.choose_database(scope)
        choices = [(each.variable, self.random.choice(each.dbs)) for each in scope.sessions] * 4
        if configuration.is_django:
            choices += [(ORM, db)] * 3
        elif scope.is_active and scope.place != "task":  # a session is not for concurrent use
            choices += [(SESSION, db)] * 2
        if scope.is_active and configuration.has_connection(db):
            choices.append((CONNECTION, db))
        choices = [choice for choice in choices if accepts(*choice)]
        return self.random.choice(choices) if choices else None

    def choose_own(self, scope):
        """Return an own session or connection that may commit and roll back, or None."""
        return self.choose_access(scope, lambda via, _: via not in (*PROVIDED, *scope.held))

    # The request.

    def make_program(self):
        configuration = self.configuration
        needs_session = self.traits & {"tenant", "early_change", "second_session"}
        if configuration.has_broker and self.chance(0.15):
            body = self.make_caught_call(Scope(), self.random.choice(["handler", "batch"]))
        elif "host" in self.traits:
            body = self.make_caught_call(Scope(), "step")
        elif configuration.has_engine and (needs_session or self.chance(0.3)):
            body = self.open_session(Scope(), self.fill_request)
        elif configuration.is_django and (needs_session or self.chance(0.2)):
            view = self.surround_calls(Scope(), ORM, "a")
            body = [self.new(syntax.Savepoint, ORM, "a", body=view)]  # as with ATOMIC_REQUESTS
        else:
            body = self.make_caught_call(Scope())
        overlap = self.random.choice(
            [0.0, 0.0, 0.5] if configuration.is_sync else [0.0, 0.5, 1.0, 1.0]
        )
        return syntax.Program(configuration, tuple(body), self.random.randrange(1000), overlap)

    def fill_request(self, scope):
        session = scope.sessions[-1]
        self.request_sessions.add(session.variable)
        return self.surround_calls(scope, session.variable, session.dbs)

    def surround_calls(self, scope, via, dbs):
        """Return the work of a request's dependency, its calls, and the work that follows."""
        nodes = []
        for db in dbs:
            if self.chance(0.3):
                nodes.append(self.new(syntax.Read, via, db))
            if "tenant" in self.traits and not self.configuration.is_mysql(db):
                nodes.append(self.new(syntax.SetTenant, via, db))
        if "early_change" in self.traits and via != ORM:
            how = self.random.choice(["add"] * 6 + ["loaded", "update", "sql"])
            nodes.append(self.new(syntax.Write, via, dbs[0], how))
        may_open = self.configuration.auto_enlist and len(scope.sessions) == 1
        if "second_session" in self.traits and may_open:
            nodes += self.open_session(scope, self.fill_request)
        else:
            nodes += self.make_caught_call(scope)
        if "second_call" in self.traits:
            nodes += self.make_caught_call(scope)
        if self.chance(0.15):
            nodes.append(self.write(scope, via, dbs[0]))
        return nodes

    def make_caught_call(self, scope, host="function"):
        if "requires_new" in self.features and self.chance(0.4):
            scope = replace(scope, sessions=(), reserved=scope.sessions)
        elif "unenlisted" in self.features and not self.configuration.auto_enlist:
            scope = replace(scope, sessions=(), unenlisted=scope.sessions)
        call = self.call(scope, "required", host)
        if "lock" in self.traits and host == "function":
            # With `lock=`, an inner transaction would wait for the outer one's fencing token.
            is_block = self.chance(0.5) or any(map(has_own_transaction, syntax.walk(call)))
            call = self.new(syntax.Lock, body=[call]) if is_block else replace(call, has_lock=True)
        return [self.new(syntax.Catch, body=[call])]

    # Parts of several statements.

    def block(self, scope, most=3):
        scope = replace(scope, depth=scope.depth + 1)
        nodes = []
        for _ in range(self.random.randint(1, most if self.is_large else max(most - 1, 1))):
            feature = (
                "write"
                if self.chance(0.3 if self.is_large else 0.15)
                else self.random.choice(self.features)
            )
            made = getattr(self, f"make_{feature}")(scope) if scope.depth <= MAX_DEPTH else []
            nodes += made or self.make_write(scope)
        return nodes

    def write(self, scope, via, db, how=None, **options):
        ways = ["sql", "sql", "add", "add", "update"]
        if via in self.request_sessions and scope.is_active:
            ways.append("loaded")
        is_sql_only = via == CONNECTION or via.startswith("c")
        how = "sql" if is_sql_only else how or self.random.choice(ways)
        return self.new(syntax.Write, via, db, how, **options)

    def failure(self, scope, access, *, retryable=False):
        """Return a statement that raises, at once or at a later flush or commit."""
        retryable = retryable or self.chance(0.15)
        once = retryable or self.chance(0.2)
        if access is None or self.chance(0.5):
            return self.new(syntax.Raise, retryable, once)
        is_late = self.chance(0.25) and not self.configuration.is_mysql(access[1])
        failure = "late-" * is_late + ("conflict" if retryable else "bad")
        return self.write(scope, *access, failure=failure, once=once)

    def insert_anywhere(self, nodes, node):
        nodes.insert(self.random.randint(0, len(nodes)), node)

    def open_session(self, scope, fill, db=None):
        auto_enlist = self.configuration.auto_enlist
        is_request = scope.depth == 0
        is_core = not is_request and self.chance(0.15)
        is_bound = is_request and "requires_new" in self.features and self.chance(0.5)
        may_have_all = auto_enlist and not (is_core or is_bound or scope.is_in_stock)
        has_all = may_have_all and self.chance(0.3)
        is_plain_session = scope.is_active and scope.place == "body" and not is_core
        session = self.new(
            syntax.Open,
            self.configuration.databases if has_all else db or self.choose_database(scope),
            is_core=is_core,
            is_bound=is_bound,
            begins="begin" in self.traits and self.chance(0.7),
            keeps_objects=not is_core and self.chance(0.5),
            has_savepoint=auto_enlist == "strict" and not is_core and self.chance(0.25),
            listens=is_plain_session and self.chance(0.15),
        )
        via, db = session.variable, session.dbs[0]
        held = (*scope.held, via) if session.begins else scope.held
        body = fill(replace(scope, sessions=(*scope.sessions, session), held=held))
        if scope.is_active and not auto_enlist:
            body.insert(0, self.new(syntax.Enlist, via, db))
        elif scope.is_active and "tenant" in self.traits and self.chance(0.6):  # or else it raises
            postgres = (each for each in session.dbs if not self.configuration.is_mysql(each))
            body[:0] = [self.new(syntax.SetTenant, via, each) for each in postgres]
        if not session.begins and self.chance(0.9):
            body.append(self.new(syntax.Commit, via, db))
        return [replace(session, body=tuple(body))]

    def call(self, scope, propagation, host="function"):
        if scope.is_active and propagation in JOINING:
            return self.new(syntax.Call, host, propagation, body=self.block(scope))
        if propagation not in ("required", "requires_new"):
            outside = Scope(place=scope.place, depth=scope.depth, is_in_stock=scope.is_in_stock)
            body = self.block(outside)
            return self.new(syntax.Call, host, propagation, body=body)
        scope = replace(scope, is_active=True)
        body = self.block(scope, 2 if scope.depth else 3)
        if "tenant" in self.traits and scope.sessions and self.chance(0.6):  # shows a lost tenant
            session = self.random.choice(scope.sessions)
            body.append(self.write(scope, session.variable, self.random.choice(session.dbs)))
        retry = ""
        if "retry" in self.traits and self.chance(0.5 if scope.depth else 1):
            retry = self.random.choice(["attempts", "attempts", "loop"])
            failure = self.failure(scope, self.choose_access(scope), retryable=True)
            self.insert_anywhere(body, failure)
        elif self.chance(0.12):
            self.insert_anywhere(body, self.failure(scope, self.choose_access(scope)))
        for session in scope.sessions:
            if session.is_bound and session.is_core:  # it must join before it commits
                body.insert(0, self.new(syntax.Read, session.variable, session.dbs))
            if not self.configuration.auto_enlist:
                body.insert(0, self.new(syntax.Enlist, session.variable, session.dbs))
            if session.variable not in scope.held and self.chance(0.9):
                body.append(self.new(syntax.Commit, session.variable, session.dbs[0]))
        if host != "function":
            return self.new(syntax.Call, host, body=body)
        has_key = "key" in self.traits
        is_repeated = has_key and self.chance(0.7)
        return self.new(syntax.Call, host, propagation, retry, has_key, is_repeated, body=body)

    def catch_sometimes(self, node):
        return [self.new(syntax.Catch, body=[node]) if self.chance(0.3) else node]

    # The features.

    def make_write(self, scope):
        if access := self.choose_access(scope):
            return [self.write(scope, *access)]
        if self.configuration.has_engine:
            return self.open_session(scope, self.make_write)
        return []

    def make_session(self, scope):
        return self.open_session(scope, self.block) if self.configuration.has_engine else []

    def make_access(self, kind, access):
        return [self.new(kind, *access)] if access else []

    def make_read(self, scope):
        return self.make_access(syntax.Read, self.choose_access(scope))

    def make_set_tenant(self, scope):
        if not scope.is_active or scope.place == "task":
            return []
        access = self.choose_access(scope, lambda _, db: not self.configuration.is_mysql(db))
        return self.make_access(syntax.SetTenant, access)

    def make_flush(self, scope):
        access = self.choose_access(scope, lambda via, _: via.startswith("s"))
        return self.make_access(syntax.Flush, access)

    def make_commit(self, scope):
        return self.make_access(syntax.Commit, self.choose_own(scope))

    def make_rollback(self, scope):
        return self.make_access(syntax.Rollback, self.choose_own(scope))

    def make_recovery(self, scope):
        """Return the usual `except IntegrityError: session.rollback()`."""
        if not (access := self.choose_own(scope)):
            return []
        attempt = [self.write(scope, *access, failure="bad"), self.new(syntax.Commit, *access)]
        return [self.new(syntax.Catch, body=attempt), self.new(syntax.Rollback, *access)]

    def make_failure(self, scope):
        return [self.failure(scope, self.choose_access(scope))] if scope.is_active else []

    def make_catch(self, scope):
        if not scope.is_active:
            return []
        failure = self.make_failure(scope) if self.chance(0.6) else []
        return [self.new(syntax.Catch, body=self.block(scope, 2) + failure)]

    def choose_savepoint(self, scope, db=None):
        """Return a way to a database that has savepoints and the scope of the block, or None."""

        def accepts(via, chosen):
            has_savepoints = via != CONNECTION or not self.configuration.is_mysql(chosen)
            return has_savepoints and db in (None, chosen)

        if not scope.is_active or not (access := self.choose_access(scope, accepts, db)):
            return None
        held = [access[0]]
        if access[0] == SESSION and not self.configuration.auto_enlist:  # it is the enlisted one
            held += [each.variable for each in scope.sessions]
        return access, replace(scope, held=(*scope.held, *held))

    def make_savepoint(self, scope, fails=False, most=2):
        if not (chosen := self.choose_savepoint(scope)):
            return []
        access, inner = chosen
        body = [self.write(inner, *access)] if self.chance(0.4) else []
        # Unlike a write, another session's read does not abort, but it restores its tenant.
        if most and self.chance(0.7 if "tenant" in self.traits else 0.3):
            other = self.choose_access(inner, lambda via, _: via != access[0], access[1])
            read = self.make_access(syntax.Read, other or access)
            body += [self.write(inner, *access, how="sql"), *read]
        elif most and (not fails or self.chance(0.7)):
            body += self.block(inner, most)
        if fails and not body:
            body.append(self.write(inner, *access, failure="bad"))
        elif fails:
            body.append(self.failure(inner, access))
        return [self.new(syntax.Savepoint, *access, body=body)]

    def make_guarded_savepoint(self, scope, most=2):
        savepoint = self.make_savepoint(scope, fails=True, most=most)
        return savepoint and [self.new(syntax.Catch, body=savepoint)]

    def make_spanning_savepoint(self, scope):
        """Return a savepoint, which usually fails, around work that is not on its database."""
        if not (chosen := self.choose_savepoint(scope)):
            return []
        access, inner = chosen
        inner = replace(inner, depth=inner.depth + 1)
        (work,) = self.random.choices(list(SPANNED_WORK), list(SPANNED_WORK.values()))
        if work == "other_database":
            body = self.make_other_database(inner, access) or self.make_stock_call(inner)
        else:
            body = getattr(self, f"make_{work}")(inner)
        if not body or self.chance(0.6):
            self.insert_anywhere(body, self.write(inner, *access))
        if self.chance(0.8):
            body.append(self.failure(inner, access))
        return [self.new(syntax.Catch, body=[self.new(syntax.Savepoint, *access, body=body)])]

    def make_other_database(self, scope, enclosing):
        """Return a read, a write or a savepoint, not on the `enclosing` savepoint's database."""
        other = self.configuration.databases.replace(enclosing[1], "")
        if len(other) != 1 or scope.is_in_stock:
            return []
        if not (access := self.choose_access(scope, lambda _, chosen: chosen == other, other)):
            return []
        kind = self.random.choice(["read", "write", "write", "savepoint", "savepoint"])
        if kind == "read":
            return self.make_access(syntax.Read, access)
        if kind == "write" or not (chosen := self.choose_savepoint(scope, other)):
            return [self.write(scope, *access)]
        access, inner = chosen
        body = [self.write(inner, *access)]
        if self.chance(0.5):  # only the enclosing savepoint can undo this
            self.insert_anywhere(body, self.write(inner, *enclosing))
        if self.chance(0.7):
            body.append(self.failure(inner, access))
        return self.catch_sometimes(self.new(syntax.Savepoint, *access, body=body))

    def make_unenlisted(self, scope):
        """Return the use of a session without `enlist()`, which may read but must not write."""
        configuration = self.configuration
        if configuration.auto_enlist or not (configuration.has_engine and scope.is_active):
            return []
        if scope.unenlisted and scope.place == "body":
            return self.use_unenlisted(scope, scope.unenlisted[-1])
        is_core = self.chance(0.2)
        db = self.choose_database(scope)
        session = self.new(syntax.Open, db, is_core=is_core, begins=self.chance(0.2))
        body = self.use_unenlisted(scope, session)
        return self.catch_sometimes(replace(session, body=tuple(body)))

    def use_unenlisted(self, scope, session):
        access = (session.variable, session.dbs[0])
        nodes = [self.write(scope, *access) if self.chance(0.7) else self.new(syntax.Read, *access)]
        if not session.begins and self.chance(0.8):
            nodes.append(self.new(syntax.Commit, *access))
        return nodes

    def make_send(self, scope):
        header = self.random.randrange(len(syntax.HEADERS)) if self.chance(0.3) else 0
        return [self.new(syntax.Send, header)] if scope.can_publish else []

    def make_enqueue(self, scope):
        return [self.new(syntax.Enqueue)] if scope.can_publish else []

    def make_notify(self, scope):
        return [self.new(syntax.Notify)] if scope.can_publish else []

    def make_call(self, scope):
        if not scope.is_active:
            scope = replace(scope, sessions=())
        return self.catch_sometimes(self.call(scope, self.random.choice(PROPAGATIONS)))

    def make_requires_new(self, scope):
        """Return a call with new sessions, with the caller's, or with a session's `Connection`."""
        sessions = scope.reserved
        bound = [each for each in scope.sessions if each.is_bound and not each.is_core]
        if bound and self.chance(0.7):
            sessions = (replace(bound[0], is_core=True),)
        elif self.chance(0.2):
            sessions += tuple(each for each in scope.sessions if not each.listens)
        inner = replace(scope, sessions=sessions, reserved=(), unenlisted=())
        return self.catch_sometimes(self.call(inner, "requires_new"))

    def make_service(self, scope):
        if not scope.is_active or scope.place == "service":
            return []
        is_in_stock = self.chance(0.4) or not self.configuration.can_prepare("a")
        inner = Scope(is_active=True, place="service", depth=scope.depth, is_in_stock=is_in_stock)
        body = self.block(inner, 2) + (self.make_failure(inner) if self.chance(0.2) else [])
        service = STOCK if is_in_stock else SHOP
        draw = self.random.random()
        ignores_status = draw < 0.3
        refuses = draw < 0.15 and self.configuration.has_refusals
        return [self.new(syntax.CallService, service, ignores_status, refuses, body=body)]

    def make_stock_call(self, scope):
        """Return a call of an endpoint that only writes, or only reads."""
        if scope.place == "service":
            return []
        inner = Scope(is_active=True, place="service", depth=scope.depth, is_in_stock=True)
        body = self.make_write(inner) if self.chance(0.5) else self.make_read(inner)
        return [self.new(syntax.CallService, STOCK, body=body)]

    def make_tasks(self, scope):
        configuration = self.configuration
        if not scope.is_active or configuration.is_django or scope.place in ("service", "callback"):
            return []
        if scope.place == "task" and self.chance(0.8):
            return []
        if (configuration.auto_enlist or configuration.has_connection("a")) and self.chance(0.3):
            return self.make_race(scope)
        if configuration.has_engine and self.chance(0.25 if configuration.auto_enlist else 0.5):
            return self.make_abandoned_task(scope)
        how = self.random.choice(["group", "group", "group", "gather", "gather", "start"])
        separate = Scope(is_active=True, place="task", depth=scope.depth)
        scopes = [separate] * self.random.choice([1, 2, 2, 2, 3] if how == "start" else [2, 2, 3])
        if how == "group" and self.chance(0.4):  # other tasks could outlive the sessions
            scopes[0] = replace(scope, place="task")
        bodies = [self.fill_task(each, is_first=index == 0) for index, each in enumerate(scopes)]
        if self.chance(0.6 if how == "gather" else 0.15):
            bodies[-1].append(self.failure(separate, None))
        tasks = [self.new(syntax.Task, body=body) for body in bodies]
        return [self.new(syntax.Concurrently, how, body=tasks)]

    def fill_task(self, scope, is_first):
        may_open = self.configuration.auto_enlist or is_first  # a database enlists only one session
        if self.configuration.has_engine and may_open and not scope.sessions and self.chance(0.8):
            return self.open_session(scope, partial(self.block, most=2))
        if not may_open and not self.configuration.has_connection("a"):
            return self.make_send(scope)
        return self.block(scope, 2)

    def make_race(self, scope):
        """Return two tasks with one step each, since further steps tend to abort."""
        separate = Scope(is_active=True, place="task", depth=scope.depth)
        db = self.choose_database(scope)
        step = self.random.choice([partial(self.make_guarded_savepoint, most=0), self.block])
        fills = (step, self.make_write)
        if self.configuration.auto_enlist and self.chance(0.8):
            bodies = [self.open_session(separate, fill, db) for fill in fills]
        else:
            bodies = [fill(separate) for fill in fills]
        tasks = [self.new(syntax.Task, body=body) for body in bodies]
        return [self.new(syntax.Concurrently, self.random.choice(["group", "gather"]), body=tasks)]

    def make_abandoned_task(self, scope):
        """Return a task that keeps using its session while the function aborts or returns."""
        separate = Scope(is_active=True, place="task", depth=scope.depth)
        work = self.open_session(
            separate, lambda inner: self.make_write(inner) + self.block(inner, 2)
        )
        if self.chance(0.4):
            task = self.new(syntax.Task, body=work)
            return [self.new(syntax.Concurrently, "start", body=[task]), *self.make_read(scope)]
        tasks = [self.new(syntax.Task, body=body) for body in (work, [self.new(syntax.Raise)])]
        return [self.new(syntax.Concurrently, "gather", body=tasks)]

    def callback_scope(self, scope):
        """Return the scope of a callback, which runs after the function's own sessions close."""
        sessions = tuple(each for each in scope.sessions if each.variable in self.request_sessions)
        return replace(scope, sessions=sessions, reserved=(), place="callback", depth=MAX_DEPTH - 2)

    def make_before_commit(self, scope):
        if not scope.is_active or scope.place != "body":
            return []
        return [self.new(syntax.BeforeCommit, body=self.block(self.callback_scope(scope), 2))]

    def make_listener(self, scope):
        if not scope.is_active or scope.place != "body" or self.configuration.is_django:
            return []
        if scope.sessions and not self.configuration.auto_enlist:
            return []  # `session()` is the enlisted one, whose listener would outlive the attempt
        access = self.choose_access(self.callback_scope(scope), lambda via, _: via.startswith("s"))
        body = [self.new(syntax.Write, *access, "add")]
        return [self.new(syntax.Listener, self.choose_database(scope), body=body)]

    def make_after_commit(self, scope):
        if not scope.is_active or scope.place != "body":
            return []
        is_on_commit = self.configuration.is_django and self.chance(0.7)
        inner = Scope(place="callback", depth=MAX_DEPTH - 1)
        body = [self.call(inner, "required")] if self.chance(0.4) else []
        db = self.choose_database(scope) if is_on_commit else ""
        return [self.new(syntax.AfterCommit, db, body=body)]


def has_own_transaction(node):
    return getattr(node, "service", "") == SHOP or isinstance(node, syntax.Call)


def generate(seed, configuration):
    """Return the seed's first program that is small enough."""
    for attempt in itertools.count():
        program = Generator(f"{seed}.{attempt}", configuration).make_program()
        if sum(1 for _ in syntax.walk(program)) <= MAX_STATEMENTS:
            program = add_plain_starts(add_connection_sends(program, seed), seed)
            return add_connection_sagas(add_routed_send(program, seed), seed)
    raise AssertionError("unreachable")
