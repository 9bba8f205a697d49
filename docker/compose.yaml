# Three coordinators, three etcd, two databases and Kafka on one machine, to try Syncpoint on:
#   docker compose -f docker/compose.yaml up -d --wait
# Everything listens on 127.0.0.1 only. README.md in this directory lists the addresses.
name: syncpoint

x-postgresql: &postgresql
  image: postgres:18
  command: ["postgres", "-c", "config_file=/etc/postgresql/postgresql.conf"]
  restart: unless-stopped
  healthcheck: &healthcheck
    test: ["CMD-SHELL", "pg_isready --host 127.0.0.1 --username app"]
    interval: 1s
    timeout: 3s
    retries: 60

x-etcd: &etcd
  image: gcr.io/etcd-development/etcd:v3.7.0
  restart: unless-stopped
  environment: &member
    ETCD_DATA_DIR: /var/lib/etcd
    ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
    ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
    ETCD_INITIAL_CLUSTER: etcd-1=http://etcd-1:2380,etcd-2=http://etcd-2:2380,etcd-3=http://etcd-3:2380
    # Syncpoint purges old records, but etcd frees their space only when it compacts.
    ETCD_AUTO_COMPACTION_MODE: periodic
    ETCD_AUTO_COMPACTION_RETENTION: 5m
  healthcheck:
    <<: *healthcheck
    test: ["CMD", "/usr/local/bin/etcdctl", "endpoint", "health"]

x-coordinator: &coordinator
  # Services that build the same tag at once conflict, so each has its own. They share all layers.
  pull_policy: build
  build:
    context: ..
    dockerfile: docker/Dockerfile
  restart: unless-stopped
  stop_grace_period: 30s
  environment:
    DATABASE_PASSWORD: ${DATABASE_PASSWORD:-app}
  # Remote clients, including the container's host, are served over TLS only. If you have a
  # certificate that browsers trust, set it here instead.
  entrypoint: ["sh", "-ec"]
  command:
    - >-
      openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 365
      -subj /CN=localhost -addext subjectAltName=DNS:localhost,IP:127.0.0.1
      -keyout /tmp/key.pem -out /tmp/certificate.pem 2>/dev/null;
      exec syncpoint serve --host 0.0.0.0 --certificate /tmp/certificate.pem --key /tmp/key.pem
  volumes:
    - ./syncpoint.toml:/etc/syncpoint/syncpoint.toml:ro
    - coordinators:/var/lib/syncpoint  # tokens and the audit log, of all three
  healthcheck:
    <<: *healthcheck
    test: ["CMD", "python", "-c", "import ssl, urllib.request as web; web.urlopen('https://127.0.0.1:7979/readyz', timeout=3, context=ssl._create_unverified_context())"]
  depends_on:
    etcd-1: &started
      condition: service_started
    etcd-2: *started
    etcd-3: *started

services:
  coordinator-1:
    <<: *coordinator
    image: syncpoint
    ports: ["127.0.0.1:7971:7979"]
  coordinator-2:
    <<: *coordinator
    ports: ["127.0.0.1:7972:7979"]
  coordinator-3:
    <<: *coordinator
    ports: ["127.0.0.1:7973:7979"]

  etcd-1:
    <<: *etcd
    environment:
      <<: *member
      ETCD_NAME: etcd-1
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd-1:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd-1:2380
    ports: ["127.0.0.1:23791:2379"]
    volumes: ["etcd-1:/var/lib/etcd"]
  etcd-2:
    <<: *etcd
    environment:
      <<: *member
      ETCD_NAME: etcd-2
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd-2:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd-2:2380
    ports: ["127.0.0.1:23792:2379"]
    volumes: ["etcd-2:/var/lib/etcd"]
  etcd-3:
    <<: *etcd
    environment:
      <<: *member
      ETCD_NAME: etcd-3
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd-3:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd-3:2380
    ports: ["127.0.0.1:23793:2379"]
    volumes: ["etcd-3:/var/lib/etcd"]

  accounts:
    <<: *postgresql
    environment: &database
      POSTGRES_USER: app
      POSTGRES_PASSWORD: ${DATABASE_PASSWORD:-app}
      POSTGRES_DB: accounts
    ports: ["127.0.0.1:54321:5432"]
    volumes:
      - ./postgresql/postgresql.conf:/etc/postgresql/postgresql.conf:ro
      - accounts:/var/lib/postgresql
  ledger:
    <<: *postgresql
    environment:
      <<: *database
      POSTGRES_DB: ledger
    ports: ["127.0.0.1:54322:5432"]
    volumes:
      - ./postgresql/postgresql.conf:/etc/postgresql/postgresql.conf:ro
      - ledger:/var/lib/postgresql

  kafka:
    image: apache/kafka:4.4.0
    restart: unless-stopped
    environment:
      KAFKA_NODE_ID: 1
      KAFKA_PROCESS_ROLES: broker,controller
      KAFKA_LISTENERS: INSIDE://:9092,OUTSIDE://:19092,CONTROLLER://:9093
      KAFKA_ADVERTISED_LISTENERS: INSIDE://kafka:9092,OUTSIDE://127.0.0.1:19092
      KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: INSIDE:PLAINTEXT,OUTSIDE:PLAINTEXT,CONTROLLER:PLAINTEXT
      KAFKA_INTER_BROKER_LISTENER_NAME: INSIDE
      KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
      KAFKA_CONTROLLER_QUORUM_VOTERS: 1@kafka:9093
      KAFKA_LOG_DIRS: /var/lib/kafka/data
      KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR: 1
      KAFKA_TRANSACTION_STATE_LOG_REPLICATION_FACTOR: 1
      KAFKA_TRANSACTION_STATE_LOG_MIN_ISR: 1
      # Prepared transactions wait for their decision, however long
      # (docs/reference/kafka-without-outbox.md).
      KAFKA_TRANSACTION_MAX_TIMEOUT_MS: 2147483647
    ports: ["127.0.0.1:19092:19092"]
    volumes: ["kafka:/var/lib/kafka/data"]
    healthcheck:
      <<: *healthcheck
      test: ["CMD", "bash", "-c", "</dev/tcp/127.0.0.1/9092"]

  # With `--profile monitoring` only.
  prometheus:
    image: prom/prometheus:v3.5.0
    profiles: [monitoring]
    restart: unless-stopped
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./prometheus/compose.yml:/etc/prometheus/prometheus.yml:ro
      - ./prometheus/syncpoint.rules.yaml:/etc/prometheus/syncpoint.rules.yaml:ro
  grafana:
    image: grafana/grafana:12.1.0
    profiles: [monitoring]
    restart: unless-stopped
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"  # as a viewer
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/syncpoint.json
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - ./grafana/datasource.yaml:/etc/grafana/provisioning/datasources/syncpoint.yaml:ro
      - ./grafana/dashboards.yaml:/etc/grafana/provisioning/dashboards/syncpoint.yaml:ro
      - ./grafana/syncpoint.json:/etc/grafana/dashboards/syncpoint.json:ro

volumes:
  coordinators:
  accounts:
  ledger:
  etcd-1:
  etcd-2:
  etcd-3:
  kafka:
