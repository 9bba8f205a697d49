"""Print a program as the Python function `request`.

The plain form is for reading. The traced form is the one that runs: each statement also reports to
the model, which supplies its tag, and waits for its turn. There each body is a function, so that no
program reaches Python's limit of 20 nested blocks. `stacks`, `hosts` and `world` define the names.
"""

from __future__ import annotations

import re

from . import syntax
from .syntax import CONNECTION, ORM, PROVIDED, SESSION, STOCK, Route

TASK_RUNNERS = {"group": "run_in_task_group", "gather": "gather", "start": "start_tasks"}


def print_program(program, *, traced=False):
    """Return the source. It is printed as asynchronous code, from which the other is derived."""
    printer = Printer(program, traced)
    head = "async def request(frame):" if traced else "async def request():"
    source = "\n".join(indent(head, printer.block(program.body)))
    if program.configuration.is_sync:
        return re.sub(r"\b(await|async) ", "", source)
    return source.replace(".blocking", "")


def indent(head, lines):
    return [head, *(f"    {line}" for line in lines)]


def django_alias(db):
    return "default" if db == "a" else db


class Printer:
    """Each method returns lines of source."""

    def __init__(self, program, traced):
        self.configuration = program.configuration
        self.traced = traced
        has_tasks = any(isinstance(node, syntax.Task) for node in syntax.walk(program))
        self.takes_turns = traced and has_tasks
        self.is_in_listener = False
        self.coordinator = "coordinator"

    def block(self, nodes):
        return [line for node in nodes for line in self.statement(node)] or ["pass"]

    def statement(self, node):
        lines = self.translate(node)
        if not self.traced:
            return lines
        lines = indent(f"with frame.at({node.number}) as at{node.number}:", lines)
        return lines if hasattr(node, "body") else self.turn(node) + lines

    def turn(self, node):
        return [f"await take_turn({node.number})"] if self.takes_turns else []

    def body(self, node):
        number = node.number
        lines = self.block(node.body)
        if not self.traced:
            return lines
        if isinstance(node, syntax.Open | syntax.Savepoint | syntax.Call):
            lines += self.turn(node)  # the end of these blocks is a step too
        define, call = ("def", "") if self.is_in_listener else ("async def", "await ")
        return [
            *indent(f"{define} body{number}(frame):", lines),
            *indent(
                f"with at{number}.inside() as in{number}:", [f"{call}body{number}(in{number})"]
            ),
        ]

    def body_in_one_turn(self, node):
        takes_turns, self.takes_turns = self.takes_turns, False
        lines = self.body(node)
        self.takes_turns = takes_turns
        return lines

    def tag(self, node):
        """Return the expression for the text that identifies one execution of a statement."""
        if self.traced:
            return f"at{node.number}.tag"
        tag = repr(f"t{node.number}")
        if not getattr(node, "failure", ""):
            return tag
        return (
            f"{node.failure!r} if is_first_time() else {tag}" if node.once else repr(node.failure)
        )

    def target(self, node):
        if node.via == SESSION and self.is_in_listener:
            return f"session{node.number}"
        if node.via in PROVIDED:
            return f"(await {node.db}.blocking.{node.via}())"
        return node.via

    def translate(self, node):
        number = node.number
        match node:
            case syntax.Write():
                return self.write(node)
            case syntax.Read():
                return self.execute(node, "'SELECT count(*) FROM item'")
            case syntax.SetTenant():
                return self.execute(node, repr(f"SET LOCAL app.tenant = 'é{number}'"))
            case syntax.Flush() | syntax.Commit() | syntax.Rollback():
                return [f"await {self.target(node)}.{type(node).__name__.lower()}()"]
            case syntax.Enlist():
                return [f"await {node.db}.blocking.enlist({node.via}, flush_on_commit=True)"]
            case syntax.Savepoint(via=via) if via == ORM:
                return indent(f"with atomic({django_alias(node.db)!r}):", self.body(node))
            case syntax.Savepoint():
                method = "transaction" if node.via == CONNECTION else "begin_nested"
                return indent(f"async with {self.target(node)}.{method}():", self.body(node))
            case syntax.Send():
                headers = [("note", syntax.HEADERS[node.header])]
                value = f"{self.tag(node)}.encode()"
                return [f"await events.blocking.send('orders', {value}, headers={headers})"]
            case syntax.SendThrough():
                return self.send_through(node)
            case syntax.RoutedSend():
                return self.routed_send(node)
            case syntax.Enqueue():
                return [f"await idle_saga.with_id({self.tag(node)}).at(TOMORROW).enqueue()"]
            case syntax.Notify():
                return [f"await sagas.blocking.send(INBOX, 'note', {self.tag(node)})"]
            case syntax.EnqueueThrough():
                return [self.enqueue_through(self.tag(node), self.connection(node), node.by_name)]
            case syntax.NotifyThrough():
                event = f"INBOX, 'note', {self.tag(node)}"
                return [f"await sagas.blocking.send({event}, connection={self.connection(node)})"]
            case syntax.Raise():
                return self.raise_error(node)
            case syntax.Catch():
                return indent("with suppress(Exception):", self.body(node))
            case syntax.Open():
                return self.open_session(node)
            case syntax.Call():
                return self.call(node)
            case syntax.CallService():
                return self.call_service(node)
            case syntax.Lock():
                lock = f"coordinator.blocking.lock({self.tag(node)}, ttl=TTL)"
                return indent(f"async with {lock}:", self.body(node))
            case syntax.Concurrently():
                return self.run_tasks(node)
            case syntax.Task():
                return indent(f"async def task{number}():", self.body(node))
            case syntax.BeforeCommit():
                callback = indent(f"async def callback{number}():", self.body(node))
                return [*callback, f"current().before_commit(callback{number})"]
            case syntax.Listener():
                return self.listen(node)
            case syntax.AfterCommit():
                return self.after_commit(node)
        raise TypeError(f"cannot print {node!r}")

    def execute(self, node, sql):
        if node.via == ORM:
            return [f"connections[{django_alias(node.db)!r}].cursor().execute({sql})"]
        target = self.target(node)
        if node.via == CONNECTION and self.configuration.is_mysql(node.db):
            return indent(
                f"async with {target}.cursor() as cursor:", [f"await cursor.execute({sql})"]
            )
        if node.via == CONNECTION:
            return [f"await {target}.execute({sql})"]
        may_have_two = re.match(r"s\d", node.via) and self.configuration.layout != "one"
        bind = f", bind_arguments=ON_{node.db.upper()}" if may_have_two else ""
        return [f"await {target}.execute(text({sql}){bind})"]

    def write(self, node):
        tag = self.tag(node)
        item = f"Item{node.db.upper()}"
        account = f"Account{node.db.upper()}"
        if node.how == "sql":
            return self.execute(node, f"INSERT.format({tag})")
        if node.via == ORM:
            made = f"{item}(tag={tag})" if node.how == "add" else f"{account}(next_id(), {tag})"
            return [f"{made}.save(using={django_alias(node.db)!r})"]
        if node.how == "add":
            return [f"{self.target(node)}.add({item}(tag={tag}))"]
        if node.how == "update":
            return [f"(await {self.target(node)}.get({account}, next_id())).note = {tag}"]
        return [f"row{node.number}.note = {tag}"]

    def connection(self, node):
        return f"connections[{django_alias(node.db)!r}]" if node.via == ORM else self.target(node)

    def enqueue_through(self, tag, target, by_name=False):
        if by_name:
            options = f"id={tag}, at=TOMORROW, connection={target}"
            return f"await sagas.blocking.enqueue(idle_saga.name, {options})"
        return f"await idle_saga.with_id({tag}).using({target}).at(TOMORROW).enqueue()"

    def send_through(self, node):
        target = self.connection(node)
        headers = [("note", syntax.HEADERS[node.header])]
        record = f"value={self.tag(node)}.encode(), headers={headers}"
        if not node.is_batch:
            return [f"await events.blocking.send('orders', {record}, connection={target})"]
        return [
            "batch = events.create_batch()",
            f"batch.append(key=None, timestamp=None, {record})",
            f"await events.blocking.send_batch(batch, 'orders', partition=0, connection={target})",
        ]

    def routed_send(self, node):
        tag = self.tag(node)
        send = f"await events.blocking.send('orders', 'record ' + {tag}, connection=target)"
        if node.is_saga:
            send = self.enqueue_through(f"'saga-' + {tag}", "target")
        db = "b" if node.route == Route.OTHER_DATABASE else "a"
        tenant = "'SET LOCAL search_path = tenant, public'"
        if self.configuration.is_django:
            alias = django_alias(db)
            lines = [f"target = connections[{alias!r}]"]
            if node.route == Route.USING:
                lines += indent("def announce(**_):", [send])
                head = "with atomic(), atomic('b'), receiving_saves(announce):"
                return lines + indent(head, [f"ItemB(tag={tag}).save(using='b')"])
            head = f"with atomic({alias!r}):"
            select_tenant = f"target.cursor().execute({tenant})"
            write = [f"ItemA(tag={tag}).save(using={alias!r})"]
        elif self.configuration.has_engine:
            arguments = {
                Route.SPLIT: "info={'writer': engine_a, 'reader': second_engine_a}",
                Route.TWO_BINDS: "engine_a, binds={ItemA: second_engine_a}",
            }.get(node.route, f"engine_{db}")
            kind = "SplitSession" if node.route == Route.SPLIT else "Session"
            lines = []
            head = f"async with {kind}({arguments}) as target, target.begin():"
            select_tenant = f"await target.execute(text({tenant}))"
            write = ["await target.execute(text('SELECT 1'))", f"target.add(ItemA(tag={tag}))"]
        else:
            lines = []
            head = f"async with await connect(URL_{db.upper()}) as target:"
            select_tenant = f"await target.execute({tenant})"
            write = [f"await target.execute(INSERT.format({tag}))"]
        start = [select_tenant] if node.route == Route.TENANT else []
        return lines + indent(head, [*start, *write, send])

    def raise_error(self, node):
        error = "TransactionAborted('planned', retryable=True)" if node.retryable else "Planned()"
        if not node.once:
            return [f"raise {error}"]
        condition = f"at{node.number}.is_first_time" if self.traced else "is_first_time()"
        return indent(f"if {condition}:", [f"raise {error}"])

    def open_session(self, node):
        variable = node.variable
        bind = "binds=BINDS" if len(node.dbs) > 1 else f"engine_{node.dbs}"
        managers = []
        if node.is_core or node.is_bound:
            managers.append(f"{bind}.connect() as {node.connection_variable}")
            bind = node.connection_variable
        if not node.is_core:
            options = [bind]
            if node.keeps_objects:
                options.append("expire_on_commit=False")
            if node.has_savepoint:
                options.append("join_transaction_mode='create_savepoint'")
            managers.append(f"Session({', '.join(options)}) as {variable}")
        if node.begins:
            managers.append(f"{variable}.begin()")
        lines = [
            f"row{each.number} = await {variable}.get(Account{each.db.upper()}, next_id())"
            for each in syntax.walk(node)
            if isinstance(each, syntax.Write) and each.how == "loaded" and each.via == variable
        ]
        if node.listens:
            lines.append(f"listen({variable}, 'after_commit', lambda: report({self.tag(node)}))")
        return indent(f"async with {', '.join(managers)}:", lines + self.body(node))

    def call(self, node):
        name = f"function{node.number}"
        function = indent(f"async def {name}() -> None:", self.body(node))
        if node.host != "function":
            return [*function, f"await run_as_{node.host}({name})"]
        options = []
        if node.propagation != "required":
            options.append(f"propagation={node.propagation!r}")
        if node.retry == "attempts":
            options.append("attempts=3")
        if node.has_key:
            options.append(f"idempotency_key=lambda: {self.tag(node)}, record_result=True")
        if node.has_lock:
            options.append(f"lock=lambda: {self.tag(node)}")
        lines = [f"await call_with_retries({name})" if node.retry == "loop" else f"await {name}()"]
        if node.has_key and node.is_repeated:
            lines = [*indent("with suppress(Exception):", lines), *lines]
        return [f"@{self.coordinator}.transactional({', '.join(options)})", *function, *lines]

    def call_service(self, node):
        name = f"endpoint{node.number}"
        caller = self.coordinator
        if node.service == STOCK:
            self.coordinator = "stock_coordinator"
        endpoint = indent(f"async def {name}():", self.body_in_one_turn(node))
        self.coordinator = caller
        check = "" if node.ignores_status else ".raise_for_status()"
        status = ", status=409" if node.refuses else ""
        return [*endpoint, f"(await call_{node.service}({name}{status})){check}"]

    def run_tasks(self, node):
        names = ", ".join(f"task{task.number}" for task in node.body)
        tasks = [line for task in node.body for line in self.statement(task)]
        return [*tasks, f"await {TASK_RUNNERS[node.how]}({names})"]

    def listen(self, node):
        lines = [
            f"session{each.number} = {self.target(each)}"
            for each in node.body
            if each.via == SESSION
        ]
        self.is_in_listener = True
        lines += indent(f"def listener{node.number}():", self.body_in_one_turn(node))
        self.is_in_listener = False
        session = f"await {node.db}.blocking.session()"
        return [*lines, f"listen({session}, 'before_commit', listener{node.number})"]

    def after_commit(self, node):
        name = f"callback{node.number}"
        lines = [f"report({self.tag(node)})", *self.body(node)]
        if node.db:
            return [
                *indent(f"def {name}():", lines),
                f"on_commit({name}, {django_alias(node.db)!r})",
            ]
        lines = indent("if outcome is Outcome.COMMITTED:", lines)
        return [*indent(f"async def {name}(outcome):", lines), f"current().after_end({name})"]
