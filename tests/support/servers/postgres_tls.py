"""A PostgreSQL server that requires TLS, as in production."""

from __future__ import annotations

import trustme

from syncpoint.participants.postgres.embedded import EmbeddedServer, chown_to_server_user


class SecuredServer(EmbeddedServer):
    """A TLS-only server whose URLs make clients verify its certificate."""

    def _init_data_directory(self) -> None:
        self.settings["ssl"] = "on"
        super()._init_data_directory()
        authority = trustme.CA()
        certificate = authority.issue_cert("127.0.0.1")
        authority.cert_pem.write_to_path(str(self._directory / "authority"))
        key, chain = self._data / "server.key", self._data / "server.crt"
        certificate.private_key_pem.write_to_path(str(key))
        certificate.cert_chain_pems[0].write_to_path(str(chain))
        key.chmod(0o600)
        chown_to_server_user(key, chain)
        access = self._data / "pg_hba.conf"
        access.write_text(access.read_text().replace("\nhost ", "\nhostssl "))

    def url(self, database: str = "postgres") -> str:
        certificates = f"sslmode=verify-full&sslrootcert={self._directory / 'authority'}"
        return f"{super().url(database)}?{certificates}"
