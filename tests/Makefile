# The specialized targets. The top-level Makefile includes this file, so run them from there.

.PHONY: help-all servers chromium constraints test-latest test-oldest stalls demo-cluster \
	demo-services log-speed log-scale cluster-scale exhaustive simulate ballots crash torture partitions \
	sleeping-sagas waiting-orders order-latency enqueue-latency consumer-rate consumer-lag queue-speed torture-sagas torture-workers \
	relay-cost torture-schedules torture-consumers torture-lras soak tck powercuts leaks docs-serve job-cost send-cost whole-path programs \
	overload interface-cost

help-all:
	@$(LIST_TARGETS) $(MAKEFILE_LIST)

# The parts of `make test-long`. The last six run tests again on other server versions.
LONG_PARTS := models crash crash-asyncpg crash-psycopg2 crash-mariadb soak soak-kafka torture \
	released conformance cancellation overlaps postgres orm programs kafka-requests consuming kafka \
	isolation operations other postgres-15 mysql crash-mysql etcd-current kafka-3.9 kafka-3.6

ON_15 := $(addprefix tests/integration/postgres/,barriers diagnostics/test_postgres_preflight.py \
	orm/test_session_failures.py transaction/test_coordinator.py transaction/test_limiter_on_servers.py \
	twophase/test_postgres_faults.py twophase/test_postgres_votes.py) tests/integration/differential

# `make test-remainder` runs ON_KAFKA_3 on Kafka 3.9. The long parts add their long tests, and more modules.
ON_KAFKA_3 := $(patsubst %,tests/integration/kafka/test_%.py,consumer modes recover relay) \
	tests/integration/kafka/consuming/test_position_rows.py
LONG_ON_KAFKA_3 := tests/faults/crash/test_kafka_crash.py tests/integration/kafka/consuming \
	$(patsubst %,tests/integration/kafka/test_%.py, \
	add_partitions consumer* kafka_blocking kafka_faults kafka_participant late_requests modes \
	outbox_command recover relay relay_crash relay_order relay_outages sending)

# Each worker starts a broker of its own.
remainder-kafka-3.9: PARALLEL = logical
remainder-kafka-3.9:
	@SYNCPOINT_TEST_KAFKA=3.9 $(PYTEST) $(ON_KAFKA_3)

long-%:
	@echo "Part $*"
	@$(PYTEST) --suite=$*

# Each torture starts a cluster and many clients, which leave no core idle.
long-torture long-soak-kafka long-isolation: PARALLEL = logical

long-postgres-15:
	@echo "Part postgres-15"
	@SYNCPOINT_TEST_POSTGRESQL=15 $(PYTEST) $(ON_15)

long-mysql:
	@echo "Part mysql"
	@SYNCPOINT_TEST_MYSQL=mysql $(PYTEST) -m 'not docker' tests/integration/mysql \
	    tests/integration/conformance/test_mysql_participant.py

long-crash-mysql:
	@echo "Part crash-mysql"
	@SYNCPOINT_TEST_MYSQL=mysql $(PYTEST) -m 'not docker' tests/faults/crash/test_mysql_*.py

# Exporting the variable, even empty, overrides the default in tests/conftest.py.
long-etcd-current:
	@echo "Part etcd-current"
	@SYNCPOINT_ETCD="$$SYNCPOINT_ETCD" $(PYTEST) -k etcd

long-kafka-3.9 long-kafka-3.6: PARALLEL = logical
long-kafka-3.9 long-kafka-3.6: long-kafka-%:
	@echo "Part kafka-$*"
	@SYNCPOINT_TEST_KAFKA=$* $(PYTEST) -m 'not docker' $(LONG_ON_KAFKA_3)

servers: setup  ## download or build all test servers now; otherwise a test run fetches those it needs
	@$(BIN)/python -m tests.support.programs

chromium: setup  ## check that the dashboard's tests find Chromium; as root, install it
	@$(BIN)/python -c 'from tests.support.chromium import install_chromium; install_chromium()'

# Does not depend on setup, which fails while a pin conflicts with pyproject.toml.
constraints:  ## pin the newest allowed dependency versions in constraints.txt
	@test -x $(BIN)/python || $(MAKE) --no-print-directory setup
	@$(BIN)/python -m tests.dependencies refresh

test-latest: setup  ## run the driver-facing tests, or TESTS, on the newest allowed dependencies
	@$(BIN)/python -m tests.dependencies latest $(TESTS)

test-oldest: setup  ## run the driver-facing tests, or TESTS, on the lowest allowed dependencies
	@$(BIN)/python -m tests.dependencies oldest $(TESTS)

stalls: setup  ## TESTS=tests/unit: run tests under simulated machine stalls
	@$(BIN)/python -m tests.stalls $(TESTS)

demo-cluster: setup  ## watch coordinators, etcd's leader and a service being killed under load
	@$(BIN)/syncpoint demo --cluster

demo-services: setup  ## KILLS=12 KAFKA=1|outbox ETCD=1: run a shop of three services under random kills
	@$(BIN)/python -m tests.faults.shop --kills $(or $(KILLS),12) $(if $(SEED),--seed $(SEED)) \
	    $(if $(KAFKA),--kafka) $(if $(filter outbox,$(KAFKA)),--outbox) $(if $(ETCD),--etcd)

log-speed: setup  ## LOGS=postgresql,etcd: benchmark all or the given decision logs
	@$(BIN)/python -m benchmarks.log_speed $(if $(LOGS),--logs $(LOGS))

log-scale: setup  ## LOGS=consul,etcd: measure the periodic jobs at 10,000 and 100,000 sagas and keys
	@$(BIN)/python -m benchmarks.log_scale $(if $(LOGS),--logs $(LOGS))

cluster-scale: setup  ## PROCESSES=200: measure the load of many processes on a PostgreSQL log, and recovery; SCENARIO=calls: with wake-ups
	@$(BIN)/python -m benchmarks.cluster_scale $(if $(PROCESSES),--processes $(PROCESSES)) $(if $(SCENARIO),--scenario $(SCENARIO))

sleeping-sagas: setup  ## SAGAS=200000 LOG=postgresql: measure a worker's memory and a takeover beside sleeping sagas
	@$(BIN)/python -m benchmarks.sleeping_sagas --sagas $(or $(SAGAS),200000) $(if $(LOG),--log $(LOG))

waiting-orders: setup  ## ORDERS=10000 LOG=etcd ARRIVALS=2: compare the log's load with 10 and with many sagas that wait for a dead service
	@$(BIN)/python -m benchmarks.waiting_orders --orders $(or $(ORDERS),10000) $(if $(LOG),--log $(LOG)) \
	    $(if $(ARRIVALS),--arrivals $(ARRIVALS))

order-latency: setup  ## RELEASE=0.9.0: compare the time of an order that calls two services with that release's; BY_HAND=1: with plain HTTP calls
	@$(BIN)/python -m benchmarks.order_latency $(if $(RELEASE),--release $(RELEASE)) $(if $(BY_HAND),--by-hand)

enqueue-latency: setup  ## compare the time to a saga's first step through the saga outbox with that of a plain enqueue
	@$(BIN)/python -m benchmarks.enqueue_latency

consumer-lag: setup  ## RELEASE=0.9.0: compare the lag from a commit to its consumer's handler with that release's
	@$(BIN)/python -m benchmarks.consumer_lag $(if $(RELEASE),--release $(RELEASE))

relay-cost: setup  ## RELEASE=0.9.0: compare a relay's CPU and its time to a reader with that release's; BY_HAND=1: with a hand-written relay's
	@$(BIN)/python -m benchmarks.relay_cost $(if $(RELEASE),--release $(RELEASE)) $(if $(BY_HAND),--by-hand)

consumer-rate: setup  ## compare a consumer's CPU in mode outbox with mode prepared and FastStream; MEMORY=1 measures a large backlog
	@$(BIN)/python -m benchmarks.consumer_rate $(if $(MEMORY),--memory)

send-cost: setup  ## compare the CPU of send(connection=...) and using(...).enqueue() with a hand-written row; STACKS="django psycopg-sync"
	@$(BIN)/python -m benchmarks.send_cost $(if $(STACKS),--stacks $(STACKS))

job-cost: setup  ## compare the CPU of keyed calls and of a large row with 0.9.0; BY_HAND=1: with plain commits; LARGE=1 STACKS=django: 100 KB and 1 MB in every use
	@$(BIN)/python -m benchmarks.job_cost $(if $(LARGE),--large) $(if $(STACKS),--stacks $(STACKS)) \
	    $(if $(BY_HAND),--by-hand)

interface-cost: setup  ## INTERFACES='lock mysql': compare called services, locks, snapshots, enqueues, Django handlers, MySQL and commands with plain code
	@$(BIN)/python -m benchmarks.interfaces $(if $(INTERFACES),--interfaces $(INTERFACES))

whole-path: setup  ## CODE='polling direct' LOADS=steady BATCH=100: compare the path from a request to a consumer's row with hand-written outboxes and 0.9.0
	@$(BIN)/python -m benchmarks.whole_path $(if $(CODE),--code $(CODE)) $(if $(LOADS),--loads $(LOADS)) \
		$(if $(BATCH),--batch-size $(BATCH))

queue-speed: setup  ## SAGAS=1000: compare enqueued sagas with DBOS's queues; LOCKED=50,5000 or LIMITED=1000,10000: backlogs behind one lock or limit key; AHEAD=10000: priority behind a backlog
	@$(BIN)/python -m benchmarks.queue_speed --sagas $(or $(SAGAS),1000) $(if $(LOCKED),--locked $(LOCKED)) \
		$(if $(LIMITED),--limited $(LIMITED)) $(if $(AHEAD),--ahead $(AHEAD))

overload: setup  ## CASES='async threads-retries' RELEASE=0.9.0: measure commits and rejections while requests arrive at a set rate, beyond the capacity or through a stall
	@$(BIN)/python -m benchmarks.overload $(if $(CASES),--cases $(CASES)) $(if $(RELEASE),--release $(RELEASE))

exhaustive: setup  ## model-check the protocol core with larger bounds
	@$(BIN)/python -m tests.models.exhaustive

programs: setup  ## PROGRAMS=100000 SEED=7 WORKERS=2 RELEASE=0.7.0: run generated user programs, and compare their results with a model
	@$(BIN)/python -m tests.integration.programs --programs $(or $(PROGRAMS),5000) --seed $(or $(SEED),0) \
	    $(if $(WORKERS),--workers $(WORKERS)) $(if $(RELEASE),--release $(RELEASE))

simulate: setup  ## SEED=7 replays one simulated history, SEEDS=1000 runs that many; READERS=1 adds snapshots; SAGAS=1 simulates sagas, CHILDREN=1 child sagas and deploys
	@$(BIN)/python -m tests.models.$(if $(CHILDREN),saga_simulation.children,$(if $(SAGAS),saga_)simulation) \
	    $(if $(SEED),--seed $(SEED),--seeds $(or $(SEEDS),1000)) $(if $(READERS),--readers)

ballots: setup  ## HISTORIES=100000: simulate the Paxos log under faults; SUITES=1 adds real databases
	@$(BIN)/python -m tests.models.ballots --histories $(or $(HISTORIES),100000) $(if $(SUITES),--suites) \
	    $(if $(RULES),--rules)

crash: setup  ## KAFKA=1 MYSQL=mariadb STORE=paxos DRIVER=asyncpg: inject every fault at every effect boundary on real servers
	@$(BIN)/python -m tests.faults.crash --all $(if $(KAFKA),--kafka) $(if $(STORE),--store $(STORE)) \
	    $(if $(DRIVER),--driver $(DRIVER)) $(if $(MYSQL),--mysql $(MYSQL))

torture: setup  ## MINUTES=3 SEED=7 KAFKA=1|outbox DIRECT=1 LEADERLESS=1 PLANTED=no-fence STORE=etcd MYSQL=mariadb RELEASE=0.9.0: kills, pauses, cuts, aborts aimed at commits; SETUP=separate|participant|paxos|direct-rounds|keyed-rounds|two-phase-rounds: failovers
	@$(BIN)/python -m tests.faults.torture$(if $(SETUP),.failover --setup $(SETUP)) \
	    --minutes $(or $(MINUTES),3) $(if $(SEED),--seed $(SEED)) \
	    $(if $(KAFKA),--kafka) $(if $(filter outbox,$(KAFKA)),--outbox) \
	    $(if $(DIRECT),--direct) $(if $(LEADERLESS),--leaderless) \
	    $(if $(PLANTED),--planted $(PLANTED)) \
	    $(if $(STORE),--store $(STORE)) $(if $(MYSQL),--mysql $(MYSQL)) \
	    $(if $(RELEASE),--release $(RELEASE))

soak: setup  ## LAYOUT=services LOG=etcd SCENARIO=paused,backlog MINUTES=120 SEED=7 RELEASE=0.9.0 SCREENSHOTS=dir: check progress and resources during lasting faults; LAYOUT=kafka KAFKA=3.9 DIRECT=1 PLANTED=order: from a request to the consumer's row
	@$(BIN)/python -m tests.faults.torture.soak $(if $(LAYOUT),--layout $(LAYOUT)) $(if $(LOG),--log $(LOG)) \
	    $(if $(SCENARIO),--scenario $(SCENARIO)) $(if $(MINUTES),--minutes $(MINUTES)) \
	    $(if $(SEED),--seed $(SEED)) $(if $(RELEASE),--release $(RELEASE)) \
	    $(if $(SCREENSHOTS),--screenshots $(SCREENSHOTS)) \
	    $(if $(KAFKA),--kafka $(KAFKA)) $(if $(DIRECT),--direct) $(if $(PLANTED),--planted $(PLANTED))

partitions: setup  ## LOG=paxos MINUTES=2 PLANTED=1: drop packets between network namespaces (root only)
	@$(BIN)/python -m tests.faults.partitions --minutes $(or $(MINUTES),2) $(if $(LOG),--log $(LOG)) \
	    $(if $(SEED),--seed $(SEED)) $(if $(PLANTED),--planted)

torture-sagas: setup  ## SAGAS=10000 KILLS=200 LOG=postgresql RELEASE=0.9.0: check that sagas and their children finish under random kills and aborts aimed at commits, and count their effects
	@$(BIN)/python -m tests.faults.torture.sagas --sagas $(or $(SAGAS),10000) --kills $(or $(KILLS),200) \
	    $(if $(LOG),--log $(LOG)) $(if $(RELEASE),--release $(RELEASE))

torture-workers: setup  ## SAGAS=10000 KILLS=30 AIMED=30 LOG=etcd PLANTED=1 REPEATS=1: check enqueued sagas, the saga outbox and a concurrency limit while workers are killed
	@$(BIN)/python -m tests.faults.torture.workers --sagas $(or $(SAGAS),10000) --kills $(or $(KILLS),30) \
	    $(if $(AIMED),--aimed $(AIMED)) $(if $(LOG),--log $(LOG)) $(if $(SEED),--seed $(SEED)) \
	    $(if $(PLANTED),--planted) $(if $(REPEATS),--repeats-events)

torture-schedules: setup  ## MINUTES=10 LOG=etcd PLANTED=1: check that each occurrence of a schedule starts once while workers are killed
	@$(BIN)/python -m tests.faults.torture.schedules --minutes $(or $(MINUTES),10) \
	    $(if $(LOG),--log $(LOG)) $(if $(SEED),--seed $(SEED)) $(if $(PLANTED),--planted)

torture-consumers: setup  ## MINUTES=5 SEED=7 PLANTED=no-fence: check exactly once and order in mode outbox under kills, pauses, rebalances and lost COMMIT replies
	@$(BIN)/python -m tests.faults.torture.consumers --minutes $(or $(MINUTES),5) \
	    $(if $(SEED),--seed $(SEED)) $(if $(PLANTED),--planted $(PLANTED))

torture-lras: setup  ## ACTIONS=1000 KILLS=30: check that LRAs close or cancel consistently under random kills
	@$(BIN)/python -m tests.faults.torture.lras --actions $(or $(ACTIONS),1000) --kills $(or $(KILLS),30)

tck: setup  ## TESTS=TckTests KILL_EVERY=4: the test suite of MicroProfile LRA; needs Java 25 and Maven 3.10
	@$(BIN)/python -m tests.faults.tck $(if $(TESTS),--tests $(TESTS)) \
	    $(if $(KILL_EVERY),--kill-every $(KILL_EVERY))

powercuts: setup  ## CUTS=30: simulate power loss on the log's disk; needs root and loop devices
	@$(BIN)/python -m tests.faults.torture.power --cuts $(or $(CUTS),30)

leaks: setup  ## TRANSACTIONS=20000: check for resource leaks in transactions with Kafka
	@$(BIN)/python -m tests.faults.torture.leaks --transactions $(or $(TRANSACTIONS),20000)

docs-serve: docs  ## preview the manual at http://127.0.0.1:8000
	@$(BIN)/zensical serve
