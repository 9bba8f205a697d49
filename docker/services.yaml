# The smallest real case: two services, their two databases, and the decision log in one of these.
#   docker compose -f docker/services.yaml up -d --wait
#   curl -X POST http://127.0.0.1:8001/transfers -H 'Idempotency-Key: 1' -H 'Content-Type: application/json' \
#       -d '{"source": "alice", "target": "bob", "amount": 30}'
# Kill either service in the middle of its work: the other one recovers its transactions.
name: syncpoint-services

x-postgresql: &postgresql
  image: postgres:18
  command: ["postgres", "-c", "max_prepared_transactions=64"]
  restart: unless-stopped
  healthcheck: &healthcheck
    test: ["CMD-SHELL", "pg_isready --host 127.0.0.1 --username app"]
    interval: 1s
    timeout: 3s
    retries: 60

x-service: &service
  # Services that build the same tag at once conflict, so each has its own. They share all layers.
  pull_policy: build
  build:
    context: ..
    dockerfile_inline: |
      FROM python:3.15-slim
      WORKDIR /source
      COPY . .
      RUN pip install --no-cache-dir '.[sqlalchemy]' fastapi uvicorn
      WORKDIR /source/examples
      USER nobody
  command: ["uvicorn", "--host", "0.0.0.0", "fastapi_app:app"]
  restart: unless-stopped
  environment:
    ACCOUNTS_URL: postgresql://app:${DATABASE_PASSWORD:-app}@accounts/accounts
    LEDGER_URL: postgresql://app:${DATABASE_PASSWORD:-app}@ledger/ledger
    # In the first database, in a schema of its own that the first service creates.
    SYNCPOINT_LOG: postgresql://app:${DATABASE_PASSWORD:-app}@accounts/accounts
  healthcheck:
    <<: *healthcheck
    test: ["CMD", "python", "-c", "import urllib.request as web; web.urlopen('http://127.0.0.1:8000/docs', timeout=3)"]
  depends_on:
    accounts: &healthy
      condition: service_healthy
    ledger: *healthy

services:
  first:
    <<: *service
    image: syncpoint-example
    ports: ["127.0.0.1:8001:8000"]
  second:
    <<: *service
    ports: ["127.0.0.1:8002:8000"]

  accounts:
    <<: *postgresql
    environment: &database
      POSTGRES_USER: app
      POSTGRES_PASSWORD: ${DATABASE_PASSWORD:-app}
      POSTGRES_DB: accounts
    configs: [{source: accounts, target: /docker-entrypoint-initdb.d/tables.sql}]
    volumes: ["accounts:/var/lib/postgresql"]
  ledger:
    <<: *postgresql
    environment:
      <<: *database
      POSTGRES_DB: ledger
    configs: [{source: ledger, target: /docker-entrypoint-initdb.d/tables.sql}]
    volumes: ["ledger:/var/lib/postgresql"]

configs:
  accounts:
    content: |
      CREATE TABLE account (id text PRIMARY KEY, balance int NOT NULL CHECK (balance >= 0));
      INSERT INTO account VALUES ('alice', 100), ('bob', 100);
  ledger:
    content: |
      CREATE TABLE entry (request text, account text, amount int);

volumes:
  accounts:
  ledger:
