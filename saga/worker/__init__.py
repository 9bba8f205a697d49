"""The saga worker: the part of a process that starts, runs and takes over sagas.

No server runs sagas. Every process with the saga's code is a *worker*, unless it has passed
`run=False`. A saga runs only in the workers of its *service*, the application that defines it.
Workers share the *decision log*, the coordinator's durable store, where each saga has a *journal*
of numbered entries. Each number can be written only once. The worker that last named itself there
is the saga's *owner*.

This is the path of one saga. `core`, `journal` and `replay` are packages beside this one, and the
other modules are inside it.

1. **Enqueue.** `enqueue()` calls `starter`, which writes the saga's start record and a due time to
   the log. The index of due times is the queue; see `discovery.queue`. The saga has no owner yet.
   (`start()` skips the queue: the calling worker becomes the owner, and continues at 3.)
   After `using(connection)`, the start is first a row in the application's database, which
   `outbox_mover` writes to the log once it has committed.

2. **Claim.** Workers poll the queue. In one that has room, `discovery.claims` removes the due time,
   which only one worker can do. `engine` gives the saga a `driver`, which records its process as
   the owner.

3. **Run.** The driver performs I/O, and the state machine in `core.protocol` makes every decision.
   `replay.runner` runs the saga function until it awaits a step. The driver records the step's
   start, `concurrency.admission` waits until the step's `limit` and the worker's capacity allow
   it, and `steps.executor` calls it. The driver records the result, and the saga function continues
   with it.

4. **Retry.** The owner retries a step that fails, while the saga function keeps waiting.
   `steps.failure_rules` says whether the error counts against the step's `attempts`, the driver
   records the failure, and the state machine decides by `core.next_action` whether to call again.
   If so, the driver does that after a backoff. By default, network errors are retried until the
   step succeeds, an error in the step's `errors` is raised in the saga function, and any other one
   *parks* the step: the saga waits there for an operator.

5. **Crash.** The owner is killed during a step. It writes nothing, and the others take it for dead
   when its coordinator's heartbeats stop. Every other worker of the service can continue the saga,
   and so can a restarted process, which is a new worker. Until one runs, the saga waits in the log.

6. **Take over.** A few workers are chosen by `election` to run `discovery.scanner` regularly, and
   the others do so occasionally. A scan finds the saga with a dead owner, and hands it to
   `discovery.takeovers`. That continues it in the same process, or returns it to the queue to share
   the load. If two workers try, the journal accepts the entry of one, and the other stops.
   `ownership` explains how a hung owner loses a saga, and how a saga that causes crashes is parked.

7. **Replay.** The new owner's driver runs the saga function from its beginning. Steps with a
   recorded result return it without being called. The interrupted step is called again with the
   same idempotency key. For a transactional step, the driver first makes sure that the old attempt
   cannot commit any more, and uses its result if it has; see `steps.transactional`.

8. **End.** The saga function returns. If it raises a declared error or is cancelled, the driver
   first runs the compensations of its steps, latest first. The last entry holds the outcome. A
   `handle` gets that from `outcomes` in the owner's process, and elsewhere polls the journal.
   `purging` deletes the journal after `saga_retention`.

A saga that waits for long leaves memory and its owner; see `unloading`. It returns through the
queue when its timer is due, or is loaded after an event; see `event_sending`.

`runtime` creates an `engine` whenever the coordinator opens. The engine builds the other parts, and
passes each the ones that it uses. `importlinter.toml` lists their layers.
"""
