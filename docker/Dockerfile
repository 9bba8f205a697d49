# The coordinator daemon: `docker build -f docker/Dockerfile -t syncpoint .`, at the top of the
# repository. It reads /etc/syncpoint/syncpoint.toml; compose.yaml shows how to run it.

FROM python:3.13-slim AS build
RUN python -m venv /opt/syncpoint
WORKDIR /source
COPY . .
RUN /opt/syncpoint/bin/pip install --no-cache-dir '.[serve,oidc,postgres,kafka,etcd]'

FROM python:3.13-slim
COPY --from=build /opt/syncpoint /opt/syncpoint
ENV PATH=/opt/syncpoint/bin:$PATH \
    PYTHONUNBUFFERED=1 \
    SYNCPOINT_CONFIG=/etc/syncpoint/syncpoint.toml
RUN useradd --uid 7979 --create-home --home-dir /var/lib/syncpoint syncpoint
USER syncpoint
WORKDIR /var/lib/syncpoint
EXPOSE 7979
HEALTHCHECK --interval=5s --timeout=3s --start-period=30s \
    CMD ["python", "-c", "import urllib.request as web; web.urlopen('http://127.0.0.1:7979/readyz', timeout=3)"]
ENTRYPOINT ["syncpoint"]
CMD ["serve"]
