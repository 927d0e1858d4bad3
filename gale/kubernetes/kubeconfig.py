"""Reads a kubeconfig as kubectl does, and obtains its credentials. No message quotes a credential."""

import asyncio
import json
import os
import re
import ssl
from base64 import b64decode, b64encode
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Any, TypeVar

import msgspec
import yaml
from msgspec import Struct, field

from gale.config.limits import LimitError, limited_json, load_yaml_as_text
from gale.config.text import decode
from gale.errors import ConfigError
from gale.kubernetes.config import is_url
from gale.net.subprocesses import close_process
from gale.runtime.files import read_bounded

VALUES_MAX = 200_000
PLUGIN_OUTPUT_MIB = 1
PLUGIN_TIMEOUT_S = 30.0
PLUGIN_VERSIONS = tuple(f"client.authentication.k8s.io/{version}" for version in ("v1", "v1beta1", "v1alpha1"))
T = TypeVar("T")


class _Cluster(Struct, frozen=True, rename="kebab"):
    """This is a kubeconfig's entry for a cluster."""

    server: str = ""
    tls_server_name: str = ""
    certificate_authority: str = ""
    certificate_authority_data: str = ""
    insecure_skip_tls_verify: bool = False
    proxy_url: str = ""


class _Variable(Struct, frozen=True):
    """This is an environment variable for a credential plugin."""

    name: str
    value: str = ""


class _Plugin(Struct, frozen=True, rename="camel"):
    """This is a user's `exec` entry, which describes a credential plugin."""

    api_version: str
    command: str
    args: tuple[str, ...] = ()
    env: tuple[_Variable, ...] = ()
    provide_cluster_info: bool = False
    interactive_mode: str = ""


class _User(Struct, frozen=True, rename="kebab"):
    """This is a kubeconfig's entry for a user."""

    token: str = ""
    token_file: str = field(default="", name="tokenFile")
    client_certificate: str = ""
    client_certificate_data: str = ""
    client_key: str = ""
    client_key_data: str = ""
    username: str = ""
    password: str = ""
    plugin: _Plugin | None = field(default=None, name="exec")
    auth_provider: dict[str, Any] | None = None
    as_user: str = field(default="", name="as")
    as_uid: str = ""
    as_groups: tuple[str, ...] = ()


class _Issued(Struct, frozen=True, rename="camel"):
    """This is the status of the ExecCredential that a plugin prints."""

    token: str = ""
    client_certificate_data: str = ""
    client_key_data: str = ""
    expiration_timestamp: datetime | None = None


class _NamedContext(ssl.SSLContext):
    """This TLS context requests and verifies `server_name`, whatever host the URL has."""

    server_name = ""

    def wrap_bio(
        self,
        incoming: ssl.MemoryBIO,
        outgoing: ssl.MemoryBIO,
        server_side: bool = False,
        server_hostname: str | bytes | None = None,
        session: ssl.SSLSession | None = None,
    ) -> ssl.SSLObject:
        return super().wrap_bio(incoming, outgoing, server_side, self.server_name or server_hostname, session)


@dataclass(frozen=True, repr=False)
class KubeCredentials:
    """KubeCredentials has the TLS settings and the headers that each request needs."""

    tls: ssl.SSLContext
    headers: list[tuple[str, str]]
    secret: str  # This is the token or the encoded password, which messages must hide.
    expires: datetime | None


class Kubeconfig:
    """A Kubeconfig holds the cluster and the user of the file's current context. All methods raise ConfigError."""

    def __init__(self, path: str, server: str = "") -> None:
        """Read and check the file. If `server` is given, it replaces the server that the file names."""
        self._path = Path(path)
        try:
            text = decode(read_bounded(self._path))
        except (OSError, ValueError) as error:
            raise self._error(f"cannot be read: {getattr(error, 'strerror', error)}") from None
        try:
            load_yaml_as_text(text, VALUES_MAX)  # This enforces the limits.
            whole = yaml.load(text, getattr(yaml, "CSafeLoader", yaml.SafeLoader))
            context = _named(whole, "context", whole["current-context"])
            cluster = _named(whole, "cluster", context["cluster"])
            user = _named(whole, "user", context["user"]) if context.get("user") else {}
        except LimitError as error:
            raise self._error(f"not a kubeconfig: {error}") from None
        except (yaml.YAMLError, LookupError, TypeError, AttributeError, ValueError, OverflowError):
            rule = "it must be YAML with a current-context that names one of its clusters and one of its users"
            raise self._error(f"not a kubeconfig: {rule}") from None
        self._cluster, self._user = self._read("cluster", cluster, _Cluster), self._read("user", user, _User)
        server, self.proxy = server or self._cluster.server, self._cluster.proxy_url
        self.server = server if "://" in server else f"https://{server}"
        if not is_url(self.server, "https", "http") or "@" in self.server:
            raise self._error('server: write a URL without a password, e.g. "https://192.168.1.21:6443"')
        if self.proxy and not is_url(self.proxy, "https", "http"):
            raise self._error('proxy-url: write the URL of an HTTP proxy, e.g. "http://192.168.1.3:3128"')
        self._token(self._user.token, "token")
        self._tls(_Issued())

    async def credentials(self) -> KubeCredentials:
        """Return fresh credentials. This reads the token file or runs the plugin, if the user has one."""
        user = self._user
        issued = _Issued()
        token = self._token(user.token, "token")
        if user.token_file:
            token = self._token(self._file("tokenFile", user.token_file).decode(errors="replace"), "tokenFile")
        elif user.plugin and not token:
            issued = await self._run(user.plugin)
            token = self._token(issued.token, "exec: the plugin's token")
        elif user.auth_provider and not token:
            raise self._error("auth-provider is not supported: use a token, a client certificate or exec")
        login = b64encode(f"{user.username}:{user.password}".encode()).decode() if user.username else ""
        headers = [("Authorization", f"Bearer {token}" if token else login and f"Basic {login}")]
        headers += [("Impersonate-User", user.as_user), ("Impersonate-Uid", user.as_uid)]
        headers += [("Impersonate-Group", group) for group in user.as_groups]
        present = [(name, value) for name, value in headers if value]
        return KubeCredentials(self._tls(issued), present, token or login, issued.expiration_timestamp)

    def _error(self, text: str) -> ConfigError:
        return ConfigError(f"{self._path}: {text}")

    def _read(self, what: str, written: object, kind: type[T]) -> T:
        try:
            return msgspec.convert(_without_nulls(written), kind)
        except msgspec.ValidationError as error:  # Its text names types and keys, but no values.
            raise self._error(f"{what}: {error}") from None

    def _token(self, text: str, where: str) -> str:
        token = text.strip().removeprefix("\ufeff")
        if not re.fullmatch(r"[!-~]*", token):
            raise self._error(f"{where} has a space, a line break or a character outside ASCII: copy the token again")
        return token

    def _file(self, key: str, name: str) -> bytes:
        """Read a file that the kubeconfig names, relative to the kubeconfig's folder.

        Errors do not show the name, because it may be a secret that was pasted into the wrong key.
        """
        try:
            return read_bounded(self._path.parent / name)
        except (OSError, ValueError) as error:
            why = getattr(error, "strerror", "it is not a file of a usual size")
            raise self._error(f"the file in {key} cannot be read: {why}") from None

    def _pem(self, key: str, data: str, name: str) -> bytes:
        """Return PEM data that is given either inline in base64 or as a file name. It is empty if neither is given."""
        try:
            if data:
                return b64decode(data)
            return self._file(key, name) if name else b""
        except ValueError:
            raise self._error(f"{key}-data is not base64: copy it again") from None

    def _tls(self, issued: _Issued) -> ssl.SSLContext:
        """Build the TLS context. A client certificate from a plugin takes precedence over the user's own."""
        cluster, user = self._cluster, self._user
        context = _NamedContext(ssl.PROTOCOL_TLS_CLIENT)
        context.server_name = cluster.tls_server_name
        if ca := self._pem("certificate-authority", cluster.certificate_authority_data, cluster.certificate_authority):
            try:
                context.load_verify_locations(cadata=ca.decode("ascii", "ignore"))
            except (ssl.SSLError, ValueError):
                raise self._error("certificate-authority is not a certificate in PEM format") from None
            context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # kubectl trusts an intermediate CA too.
        elif cluster.insecure_skip_tls_verify:
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        else:
            context.load_default_certs()
        certificate = issued.client_certificate_data.encode() or self._pem(
            "client-certificate", user.client_certificate_data, user.client_certificate
        )
        if certificate:
            key = issued.client_key_data.encode() or self._pem("client-key", user.client_key_data, user.client_key)
            with NamedTemporaryFile(buffering=0) as both:  # OpenSSL reads these only from files.
                both.write(certificate + b"\n" + key)
                try:
                    context.load_cert_chain(both.name, password="")
                except ssl.SSLError:
                    rule = "must be a matching pair in PEM format, without a passphrase"
                    raise self._error(f"client-certificate and client-key {rule}") from None
        return context

    async def _run(self, plugin: _Plugin) -> _Issued:
        """Run a credential plugin. Its output is never shown, because it may hold the credential."""
        if plugin.api_version not in PLUGIN_VERSIONS:
            raise self._error(f"exec.apiVersion: write {PLUGIN_VERSIONS[0]}")
        if plugin.interactive_mode == "Always":
            raise self._error("exec.interactiveMode: gale-kubernetes has no terminal: use a plugin that needs none")
        spec: dict[str, Any] = {"interactive": False}
        if plugin.provide_cluster_info:
            cluster = self._cluster
            ca = self._pem("certificate-authority", cluster.certificate_authority_data, cluster.certificate_authority)
            known = {"server": self.server, "certificate-authority-data": b64encode(ca).decode()}
            spec["cluster"] = msgspec.to_builtins(cluster) | known
        info = json.dumps({"apiVersion": plugin.api_version, "kind": "ExecCredential", "spec": spec})
        env = {**os.environ, **{variable.name: variable.value for variable in plugin.env}, "KUBERNETES_EXEC_INFO": info}
        command = str(self._path.absolute().parent / plugin.command) if "/" in plugin.command else plugin.command
        nothing = asyncio.subprocess.DEVNULL
        called = f"exec: {plugin.command!r}"
        try:
            process = await asyncio.create_subprocess_exec(
                command, *plugin.args, env=env, stdin=nothing, stdout=asyncio.subprocess.PIPE, stderr=nothing
            )
        except (OSError, ValueError) as error:
            raise self._error(f"{called} cannot be started: {getattr(error, 'strerror', error)}") from None
        try:
            output = b""
            async with asyncio.timeout(PLUGIN_TIMEOUT_S):
                while process.stdout and (more := await process.stdout.read(1 << 16)):
                    if len(output := output + more) > PLUGIN_OUTPUT_MIB << 20:
                        raise self._error(f"{called} printed more than {PLUGIN_OUTPUT_MIB} MiB")
                await process.wait()
        except TimeoutError:
            raise self._error(f"{called} has not ended within {PLUGIN_TIMEOUT_S:g} s") from None
        finally:
            await close_process(process)
        if process.returncode:
            raise self._error(f"{called} ended with code {process.returncode}: run it as the user gale to see why")
        try:
            issued = msgspec.convert(_without_nulls(json.loads(limited_json(decode(output)))["status"]), _Issued)
        except (ValueError, LookupError, TypeError, msgspec.ValidationError):
            issued = _Issued()
        if not issued.token and not issued.client_certificate_data:
            raise self._error(f"{called} printed no ExecCredential with a token or a client certificate")
        return issued


def _named(whole: Any, kind: str, name: str) -> Any:
    """Return one entry of a kubeconfig's list. The other entries may be incomplete."""
    return {entry.get("name"): entry.get(kind) or {} for entry in whole[f"{kind}s"]}[name]


def _without_nulls(written: object) -> object:
    """Remove the keys whose value is null, which kubectl writes for keys that are not set."""
    if not isinstance(written, dict):
        return written
    return {key: _without_nulls(value) for key, value in written.items() if value is not None}
