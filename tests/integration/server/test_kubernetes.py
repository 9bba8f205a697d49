"""The Kubernetes manifest: its schemas, and its two replicas as processes behind nginx."""

from __future__ import annotations

import html
import json
import os
import re
import secrets
import ssl
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import httpx
import kubernetes_validate
import pytest
import trustme
import yaml

from syncpoint._operations.cli import main
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import LockLost
from tests.support.marks import long
from tests.support.servers import postgres
from tests.support.servers.daemon import DAEMON_TIMEOUT, Daemon
from tests.support.servers.reverse_proxies import Nginx
from tests.support.waiting import until_blocking

MANIFEST = Path(__file__).parents[3] / "docker/kubernetes/syncpoint.yaml"
RESOURCES = {resource["kind"]: resource for resource in yaml.safe_load_all(MANIFEST.read_text())}
POD = RESOURCES["Deployment"]["spec"]["template"]["spec"]
(CONTAINER,) = POD["containers"]
(RULE,) = RESOURCES["Ingress"]["spec"]["rules"]
INGRESS = """
upstream replicas {{ server {0}; server {1}; }}
server {{
    listen 127.0.0.1:PORT ssl;
    ssl_certificate {pem};
    ssl_certificate_key {pem};
    location / {{
        proxy_pass http://replicas;
        proxy_set_header Host $host;
        proxy_set_header X-Forwarded-For $remote_addr;
        proxy_set_header X-Forwarded-Proto $scheme;
        add_header X-Replica $upstream_addr always;
    }}
}}
"""


class Pod:
    """The manifest's container as a process, with its volumes below a directory."""

    def __init__(self, root: Path, secret: dict[str, str]) -> None:
        self.root = root
        for mount in CONTAINER["volumeMounts"]:
            directory = Path(f"{root}{mount['mountPath']}")
            directory.mkdir(parents=True)
            if mount["name"] == "config":
                for name, text in RESOURCES["ConfigMap"]["data"].items():
                    (directory / name).write_text(text.replace("10.0.0.0/8", "127.0.0.1"))
        self.variables = {
            entry["name"]: f"{root}{entry['value']}"
            if "value" in entry
            else secret[entry["valueFrom"]["secretKeyRef"]["key"]]
            for entry in CONTAINER["env"]
        }

    @contextmanager
    def run(self) -> Iterator[Daemon]:
        on_loopback = {"0.0.0.0": "127.0.0.1", str(CONTAINER["ports"][0]["containerPort"]): "0"}
        arguments = [on_loopback.get(argument, argument) for argument in CONTAINER["args"]]
        output = self.root / "output.jsonl"
        with output.open("wb") as file:
            process = subprocess.Popen(
                [sys.executable, "-m", "syncpoint", *arguments],
                env=os.environ | self.variables,
                cwd=self.root,
                stderr=file,
            )
        try:
            yield Daemon(process, output)
        finally:
            process.kill()
            process.wait()

    def execute(self, *arguments: str) -> int:
        with pytest.MonkeyPatch.context() as patch:
            for name, value in self.variables.items():
                patch.setenv(name, value)
            return main(list(arguments))


class Cluster:
    """Two replicas, and a third pod without a daemon, in which commands run."""

    def __init__(self, replicas: list[Daemon], shell: Pod, ingress: Nginx, ca: trustme.CA) -> None:
        self.replicas, self.shell, self._ingress, self._ca = replicas, shell, ingress, ca

    def token(self, name: str, role: str, capsys: pytest.CaptureFixture[str]) -> str:
        assert self.shell.execute("token", "create", name, "--role", role, "--json") == 0
        return json.loads(capsys.readouterr().out)["token"]

    def client(self, **headers: str) -> httpx.Client:
        context = ssl.create_default_context()
        self._ca.configure_trust(context)
        return httpx.Client(
            transport=httpx.HTTPTransport(verify=context, local_address="127.0.0.2"),
            base_url=f"https://{self._ingress[0].address}",
            headers={"Host": RULE["host"], "Origin": f"https://{RULE['host']}", **headers},
            timeout=DAEMON_TIMEOUT,
        )


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, postgres_servers) -> Iterator[Cluster]:
    root, server, ca = tmp_path_factory.mktemp("pods"), postgres_servers[0].start(), trustme.CA()
    secret = {
        "log-url": postgres.new_log(server),
        "accounts-url": postgres.new_database(server),
        "shared-secret": secrets.token_hex(32),
    }
    ca.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(root / "tls.pem")
    with ExitStack() as stack:
        replicas = [
            stack.enter_context(Pod(root / f"pod-{number}", secret).run())
            for number in range(RESOURCES["Deployment"]["spec"]["replicas"])
        ]
        for replica in replicas:
            replica.wait_for(lambda replica=replica: replica.get("/readyz").status_code == 200)
        addresses = [replica.url.removeprefix("http://") for replica in replicas]
        ingress = stack.enter_context(Nginx(INGRESS.format(*addresses, pem=root / "tls.pem")))
        yield Cluster(replicas, Pod(root / "shell", secret), ingress, ca)


@contextmanager
def hold_lock(cluster: Cluster, name: str) -> Iterator[None]:
    coordinator = Coordinator(cluster.shell.variables["LOG_URL"], cluster="shop")
    with coordinator.blocking, suppress(LockLost), coordinator.blocking.lock(name, ttl=600):
        yield


def get_from_both(client: httpx.Client, path: str) -> list[httpx.Response]:
    responses = [client.get(path), client.get(path)]
    assert len({response.headers["x-replica"] for response in responses}) == 2
    return responses


def wait_until_refused(client: httpx.Client, path: str) -> None:
    until_blocking(lambda: {each.status_code for each in get_from_both(client, path)} == {401})


@pytest.mark.parametrize("version", ["1.30", long("1.37")])
def test_manifest_matches_kubernetes_schemas(version: str) -> None:
    assert RESOURCES.keys() == {"ConfigMap", "Deployment", "Service", "Ingress"}
    for resource in RESOURCES.values():
        kubernetes_validate.validate(resource, version, strict=True)
    with pytest.raises(kubernetes_validate.ValidationError):
        kubernetes_validate.validate(RESOURCES["Service"] | {"spec": {"port": 1}}, version, True)


def test_manifest_resources_refer_to_each_other() -> None:
    service, deployment = RESOURCES["Service"], RESOURCES["Deployment"]["spec"]
    labels = deployment["template"]["metadata"]["labels"]
    assert service["spec"]["selector"] == deployment["selector"]["matchLabels"] == labels
    (port,) = service["spec"]["ports"]
    assert port["targetPort"] == CONTAINER["ports"][0]["name"]
    backend = {"name": service["metadata"]["name"], "port": {"name": port["name"]}}
    assert RULE["http"]["paths"][0]["backend"]["service"] == backend
    dockerfile = (MANIFEST.parent.parent / "Dockerfile").read_text()
    assert f"--uid {POD['securityContext']['runAsUser']} " in dockerfile


@pytest.mark.long
def test_probes_and_scrapes_may_address_the_pod(cluster: Cluster, capsys) -> None:
    token = cluster.token("prometheus", "reader", capsys)
    for replica in cluster.replicas:
        headers = {"Host": "10.1.2.3:7979"}
        with httpx.Client(base_url=replica.url, headers=headers, trust_env=False) as client:
            for probe in ("startupProbe", "readinessProbe", "livenessProbe"):
                assert client.get(CONTAINER[probe]["httpGet"]["path"]).status_code == 200
            assert client.get("/metrics").status_code == 401
            client.headers["Authorization"] = f"Bearer {token}"
            assert client.get("/metrics").status_code == 200
        assert not replica.said("set-up") and not replica.said("tokens-not-shared")


@pytest.mark.long
def test_session_works_across_replicas(cluster: Cluster, capsys) -> None:
    token = cluster.token("ann", "resolver", capsys)
    with hold_lock(cluster, "stock"), cluster.client() as browser:
        authorization = {"Authorization": f"Bearer {token}"}
        action = "/locks/stock/free"
        version = browser.get("/api/v1/locks/stock", headers=authorization).json()["lock"][
            "version"
        ]
        redirect = browser.get("/sagas", headers={"Accept": "text/html"})
        assert str(redirect.next_request.url).startswith("https://")
        cookie = browser.post("/login", data={"token": token}).headers["set-cookie"]
        assert cookie.startswith("__Host-") and "; Secure" in cookie
        browser.headers["Cookie"] = cookie.partition(";")[0]
        pages = get_from_both(browser, "/")
        (csrf,) = {re.search(r'name="csrf" value="(\w+)"', page.text)[1] for page in pages}
        form = {"csrf": csrf, "reason": "a deploy", "version": version}
        foreign = browser.post(action, data=form, headers={"Origin": "https://other.example"})
        assert foreign.status_code == 403
        preview = browser.post(action, data=form)
        assert preview.status_code == 200, preview.text
        fields = re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', preview.text)
        done = browser.post(action, data={name: html.unescape(value) for name, value in fields})
        assert done.status_code == 200 and done.headers["x-replica"] != preview.headers["x-replica"]
        assert cluster.shell.execute("locks", "free", "stock", "--reason", "it hangs") == 5
        for page in get_from_both(browser, "/audit"):
            for text in ("a deploy", "dashboard from 127.0.0.2", "it hangs", "CLI of "):
                assert text in page.text
        with browser.stream("GET", "/events") as events:
            assert next(events.iter_lines()).startswith("id:")
        assert browser.post("/logout", data={"csrf": csrf}).status_code == 303
        wait_until_refused(browser, "/")


def test_revocation_without_the_secret_reaches_all_replicas(
    cluster: Cluster, capsys, tmp_path
) -> None:
    token = cluster.token("bob", "resolver", capsys)
    config = tmp_path / "syncpoint.toml"
    config.write_text(f'cluster = "shop"\nlog = "{cluster.shell.variables["LOG_URL"]}"\n')
    free = ["locks", "free", "stock", "--reason", "why", "--token", token, "--config", str(config)]
    with cluster.client(Authorization=f"Bearer {token}") as api:
        assert main(free) == 5
        for response in get_from_both(api, "/api/v1/audit"):
            assert response.json()["entries"][0]["by"] == "bob"
        assert main(["token", "revoke", "bob", "--config", str(config)]) == 0
        assert main(free) == 2
        wait_until_refused(api, "/api/v1/overview")


def test_sigterm_ends_event_streams_and_leaves_the_other_replica(cluster: Cluster, capsys) -> None:
    token = cluster.token("eve", "reader", capsys)
    with cluster.client(Authorization=f"Bearer {token}") as api:
        with api.stream("GET", "/api/v1/events") as events:
            (serving,) = (
                r for r in cluster.replicas if r.url.endswith(events.headers["x-replica"])
            )
            assert serving.stop() == 0
            events.read()
        assert [api.get("/api/v1/overview").status_code for _ in range(2)] == [200, 200]
