"""Starts real servers, fills them with sessions, and reads their logs and counters.

Everything here runs in the network namespace of the calling thread.
"""

import re
import shutil
import signal
import subprocess
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from tests.support.connections import self_signed
from tests.support.databases import POSTGRESQL
from tests.support.timeouts import WAIT_S, is_readable
from tests.support.waiting import STARTS_WITHIN_S, until

CONDA = Path(__file__).parents[2] / "build/servers"
ADDRESS = "10.79.0.1"  # MySQL never blocks a loopback address, so the checks must come from another one.
CAPACITY = 10  # A server is full with about this many sessions.


def as_postgres(*command: object) -> list[object]:
    """Return the command for the user postgres, who may then also read a checkout in a private home folder."""
    may_read = ("--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search")
    return ["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups", *may_read, *command]


class Session:
    """A Session is a real client program that stays connected, and answers each question with one line."""

    def __init__(self, command: Sequence[object], question: str, answer: str) -> None:
        self._question, self._answer = question, answer
        pipe = subprocess.PIPE
        self._process = subprocess.Popen(
            list(map(str, command)), stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, bufsize=0
        )

    def works(self) -> bool:
        try:
            self._process.stdin.write(f"{self._question}\n".encode())
        except BrokenPipeError:
            return False
        while is_readable(self._process.stdout, WAIT_S):
            line = self._process.stdout.readline().decode()
            if not line.startswith("220 "):  # This is the greeting of SMTP.
                return line.startswith(self._answer)
        return False

    def close(self) -> None:
        with self._process:
            self._process.stdin.close()
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(WAIT_S)
            self._process.kill()


class Server:
    """A Server is one real program. Subclasses configure it, and say how to talk to it."""

    protocol = ""
    port = 0
    ready = ""  # The log says this once the server takes clients.
    stop_signal = signal.SIGTERM
    routine = r"^$"  # The server writes these lines by itself, whatever the checks do.

    def __init__(self, program: Path, folder: Path, stack: ExitStack) -> None:
        self.program, self.folder, self._stack = program, folder, stack
        self.log = folder / "log"
        self.sessions: list[Session] = []
        self.log.touch()
        self_signed(folder)
        self.prepare()

    def prepare(self) -> None:
        """Create the server's data."""

    def command(self, tls: bool) -> list[object]:
        """Return the command that runs the server. With `tls`, it requires TLS of all clients."""
        raise NotImplementedError

    def session(self) -> Session:
        raise NotImplementedError

    def counters(self) -> Counter[str]:
        """Return the server's own counts of errors."""
        return Counter()

    def run(self, *command: object) -> str:
        result = subprocess.run(
            list(map(str, command)), cwd=self.folder, capture_output=True, text=True, timeout=5 * WAIT_S, check=False
        )
        assert result.returncode == 0, result
        return result.stdout

    def start(self, *options: str, tls: bool = False) -> None:
        self._starts = self.log.read_text().count(self.ready)
        with self.log.open("a") as log:
            command = [*map(str, self.command(tls)), *options]
            self.process = subprocess.Popen(command, cwd=self.folder, stdout=log, stderr=log, start_new_session=True)
        self._stack.enter_context(self.process)
        self._stack.callback(self.close_sessions)
        self._stack.callback(self.process.kill)

    def is_ready(self) -> bool:
        assert self.process.poll() is None, self.log.read_text()
        return self.log.read_text().count(self.ready) > self._starts

    def wait_for(self, words: str) -> None:
        until(lambda: None if words in (log := self.log.read_text()) else log[-2000:], STARTS_WITHIN_S)

    def open_session(self) -> bool:
        """Connect one more client, and return whether the server has let it in."""
        session = self.session()
        if not session.works():
            session.close()
            return False
        self.sessions.append(session)
        return True

    def fill(self) -> None:
        while self.open_session():
            assert len(self.sessions) < 2 * CAPACITY

    def close_sessions(self) -> None:
        while self.sessions:
            self.sessions.pop().close()

    def stop(self) -> None:
        """Begin a graceful shutdown."""
        self.process.send_signal(self.stop_signal)


class MySQL(Server):
    """This is Oracle's MySQL. The user `watch` has no password, `locked` has one, and `unusual` another plugin."""

    protocol, port, ready = "mysql", 3306, "ready for connections"
    routine = r"\[System\]"
    unusual_plugin = "sha256_password BY 'word'"
    own_options = ("--mysqlx=0", "--skip-log-bin", "--innodb-redo-log-capacity=8M", "--innodb-flush-method=nosync")

    def _options(self) -> list[str]:
        return ["--no-defaults", "--user=root", f"--datadir={self.folder}/data", *self.own_options]

    def prepare(self) -> None:
        self.run(self.program, *self._options(), "--initialize-insecure")

    def command(self, tls: bool) -> list[object]:
        users = "watch", "locked IDENTIFIED BY 'word'", f"unusual IDENTIFIED WITH {self.unusual_plugin}", "admin"
        statements = [f"CREATE USER IF NOT EXISTS {user};\n" for user in users]
        (self.folder / "users.sql").write_text("".join(statements) + "GRANT ALL ON *.* TO admin;\n")
        # MySQL counts errors only for addresses that it could look up, so it gets a file of hosts of its own.
        (self.folder / "hosts").write_text(f"127.0.0.1 localhost\n{ADDRESS} lb.test\n")
        return [
            *("unshare", "--mount", "sh", "-c", 'mount --bind hosts /etc/hosts && exec "$@"', "sh", self.program),
            *self._options(),
            *(f"--socket={self.folder}/socket", f"--init-file={self.folder}/users.sql"),
            *(f"--ssl-cert={self.folder}/crt", f"--ssl-key={self.folder}/key", "--require-secure-transport=1") * tls,
            *(f"--max-connections={CAPACITY}", "--performance-schema=1"),
        ]

    def session(self) -> Session:
        client = ["mariadb", "--no-defaults", "-Nn", "--skip-reconnect", "--ssl", "-h", ADDRESS, "-u", "admin"]
        return Session(client, "select 'here';", "here")

    def ask(self, query: str) -> str:
        return self.run("mariadb", "--no-defaults", "-NS", "socket", "-u", "root", "-e", query)

    def counters(self) -> Counter[str]:
        """Count broken handshakes, which lead to a block, and sessions that ended without a goodbye."""
        query = (
            "select 'handshakes', coalesce(sum(count_handshake_errors), 0)"
            " from performance_schema.host_cache; show global status like 'Aborted_clients'"
        )
        lines = self.ask(query).splitlines()
        return Counter({name: int(count) for name, count in map(str.split, lines)})


class MariaDB(MySQL):
    """This is MariaDB, with the same users. Unlike MySQL, it offers no TLS unless it is given a certificate."""

    routine = r"\[Note\]|^Version"
    unusual_plugin = "unix_socket"
    own_options = ("--innodb-log-file-size=4M",)

    def prepare(self) -> None:
        self.run("mariadb-install-db", *self._options(), "--skip-test-db", "--force")


class PostgreSQL(Server):
    """This is PostgreSQL. It trusts the user `trusted`, rejects `nobody`, and asks all others for a password."""

    protocol, port, ready = "postgresql", 5432, "ready to accept connections"
    routine = r"checkpoint"

    def prepare(self) -> None:
        shutil.chown(self.folder, "postgres")
        shutil.chown(self.folder / "key", "postgres")
        self.run(*as_postgres(self.program.with_name("initdb"), "--no-sync", "--locale=C", "-U", "trusted", "data"))
        single = f"echo 'create database trusted' | {self.program} --single -F -D data postgres"
        self.run(*as_postgres("sh", "-c", single))

    def command(self, tls: bool) -> list[object]:
        methods = {"nobody": "reject", "trusted": "trust", "all": "scram-sha-256"}
        rules = (f"host{'ssl' * tls} all {user} all {method}\n" for user, method in methods.items())
        (self.folder / "data/pg_hba.conf").write_text("".join(rules))
        settings = f"ssl=on ssl_cert_file={self.folder}/crt ssl_key_file={self.folder}/key autovacuum=off"
        options = (f"--{setting}" for setting in (*settings.split(), "dynamic_shared_memory_type=mmap"))
        return as_postgres(self.program, "-D", "data", "-F", "-h", ADDRESS, "-k", "", "-N", CAPACITY, *options)

    def session(self) -> Session:
        client = [f"{POSTGRESQL}/psql", "-XAt", "-h", ADDRESS, "-p", self.port, "-U", "trusted"]
        return Session(client, "select 'here';", "here")


class PgBouncer(Server):
    """This is PgBouncer in front of a PostgreSQL. It logs every connection, unless that is turned off as here."""

    protocol, port, ready = "postgresql", 6432, "process up"
    stop_signal = signal.SIGINT
    routine = r"LOG stats:|registered new auto-database"
    session = PostgreSQL.session

    def prepare(self) -> None:
        (self.folder / "behind").mkdir()
        database = PostgreSQL(POSTGRESQL / "postgres", self.folder / "behind", self._stack)
        database.start("-N", "100")
        database.wait_for(database.ready)
        (self.folder / "users").write_text('"trusted" ""\n"watch" "word"\n')
        (self.folder / "hba").write_text("host all trusted 0.0.0.0/0 trust\nhost all all 0.0.0.0/0 scram-sha-256\n")

    def command(self, tls: bool) -> list[object]:
        settings = (
            f"listen_addr={ADDRESS} unix_socket_dir= auth_type=hba auth_hba_file=hba auth_file=users log_connections=0"
            f" log_disconnections=0 max_client_conn={CAPACITY} client_tls_key_file=key client_tls_cert_file=crt"
            f" client_tls_sslmode={'require' if tls else 'allow'}"
        )
        lines = ["[databases]", f"* = host={ADDRESS}", "[pgbouncer]", *settings.split(), ""]
        (self.folder / "ini").write_text("\n".join(lines))
        return as_postgres(self.program, "ini")


class Redis(Server):
    """This is Redis or Valkey with the password "word". The user `watch` may only run what a check needs."""

    protocol, port, ready = "redis", 6379, "Ready to accept connections"

    def command(self, tls: bool) -> list[object]:
        self._tls = tls
        ports = "--port 0 --tls-port 6379 --tls-auth-clients no --tls-cert-file crt --tls-key-file key" * tls
        access = "--requirepass word --user watch on >Sesame +ping +info --enable-debug-command yes"
        return [self.program, "--save", "", "--maxclients", CAPACITY, *ports.split(), *access.split()]

    def _client(self) -> list[object]:
        return ["redis-cli", "-h", ADDRESS, "--no-auth-warning", "-a", "word", *["--tls", "--insecure"] * self._tls]

    def ask(self, *command: object) -> str:
        return self.run(*self._client(), *command)

    def session(self) -> Session:
        return Session(self._client(), "PING", "PONG")

    def counters(self) -> Counter[str]:
        errors = re.findall(r"errorstat_(\w+):count=(\d+)", self.ask("info", "errorstats"))
        return Counter({name: int(count) for name, count in errors})


class Postfix(Server):
    """This is Postfix. With TLS, it requires STARTTLS and a login at port 25, and begins with TLS at port 465."""

    protocol, port, ready = "smtp", 25, "daemon started"
    routine = r": connect from |: disconnect from \S+ helo=1 quit=1 commands=2$"

    def prepare(self) -> None:
        (self.folder / "queue").mkdir()
        (self.folder / "etc").mkdir()  # Postfix inspects every file below its configuration before it starts.
        (self.folder / "etc/master.cf").write_text(
            f"25 inet n - n - {CAPACITY} smtpd\n465 inet n - n - - smtpd -o smtpd_tls_wrappermode=yes\n"
            "proxymap unix - - n - - proxymap\npostlog unix-dgram n - n - 1 postlogd\n"
            "anvil unix - - n - 1 anvil\ntlsmgr unix - - n 1000? 1 tlsmgr\n"
        )

    def command(self, tls: bool) -> list[object]:
        settings = (
            f"compatibility_level=3.6 queue_directory={self.folder}/queue data_directory={self.folder}/data"
            " myhostname=mail.test alias_maps= maillog_file=/dev/stdout smtpd_peername_lookup=no inet_protocols=ipv4"
            f" smtpd_tls_cert_file={self.folder}/crt smtpd_tls_key_file={self.folder}/key mynetworks=127.0.0.1"
            f" smtpd_tls_security_level={'encrypt' if tls else 'may'}"
        )
        (self.folder / "etc/main.cf").write_text("\n".join(settings.split()) + "\n")
        return [self.program, "-c", self.folder / "etc", "start-fg"]

    def session(self) -> Session:
        client = f"exec 3<>/dev/tcp/{ADDRESS}/25; cat <&3 & cat >&3; echo QUIT >&3; wait"
        return Session(["bash", "-c", client], "HELO client.test", "250 ")

    def fill(self) -> None:
        """A full Postfix does not refuse a client. It leaves it waiting for the greeting."""
        while len(self.sessions) < CAPACITY:
            assert self.open_session()

    def stop(self) -> None:
        self.run(self.program, "-c", self.folder / "etc", "stop")
