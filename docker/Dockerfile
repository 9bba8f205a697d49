# The coordinator daemon: `docker build -f docker/Dockerfile -t syncpoint .`, at the top of the
# repository. It reads /etc/syncpoint/syncpoint.toml; README.md shows how to run it.

FROM python:3.15-slim AS build
RUN python -m venv /opt/syncpoint
WORKDIR /source
COPY . .
RUN /opt/syncpoint/bin/pip install --no-cache-dir '.[serve,oidc,postgres,mysql,kafka,etcd]'
RUN install -m 644 docker/entrypoint.py docker/healthcheck.py /opt/syncpoint

FROM python:3.15-slim
# `syncpoint backup dump` needs a pg_dump at least as new as the servers. Debian's is older, so this
# one comes from PostgreSQL's own repository.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates openssl postgresql-common \
    && /usr/share/postgresql-common/pgdg/apt.postgresql.org.sh -y \
    && apt-get install --yes --no-install-recommends postgresql-client-18 \
    && rm -rf /var/lib/apt/lists/*
COPY --from=build /opt/syncpoint /opt/syncpoint
ENV PATH=/opt/syncpoint/bin:$PATH \
    PYTHONUNBUFFERED=1 \
    SYNCPOINT_CONFIG=/etc/syncpoint/syncpoint.toml
RUN useradd --uid 7979 --create-home --home-dir /var/lib/syncpoint syncpoint
USER syncpoint
WORKDIR /var/lib/syncpoint
EXPOSE 7979
HEALTHCHECK --interval=5s --timeout=3s --start-period=30s \
    CMD ["python", "/opt/syncpoint/healthcheck.py"]
ENTRYPOINT ["python", "/opt/syncpoint/entrypoint.py"]
