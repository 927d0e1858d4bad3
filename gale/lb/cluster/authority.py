"""Issues certificates on a load balancer that has the authority's key (`tls.ca_key`), and renews its own."""

from datetime import datetime
from pathlib import Path

from cryptography import x509

from gale.config.lb import LbTls
from gale.errors import HostError
from gale.net.certificate_files import CERTIFICATE_ERRORS, read_certificates, read_pem
from gale.net.certificates import BEGIN, CA_DAYS, DAYS, Pair, certify, extend_ca, recertify, require_authority
from gale.net.identities import Identity
from gale.net.renewal import extends, is_due, replace_certificate, require_replaceable


class Authority:
    """An Authority signs with the files that [tls] names. It reads them for each use, so they can be replaced.

    All methods raise HostError if the files cannot be used.
    """

    def __init__(self, tls: LbTls, key_file: Path) -> None:
        self._tls = tls
        self._key_file = key_file

    def pair(self) -> Pair:
        """Return the authority's certificate and key. If `tls.ca` has several certificates, the first one signs."""
        pair = Pair(read_pem(self._tls.ca), read_pem(self._key_file))
        try:
            require_authority(pair)
        except (TypeError, *CERTIFICATE_ERRORS) as error:
            raise HostError(f"{self._key_file}: is not the key of the first certificate in {self._tls.ca}") from error
        return pair

    def certify(self, who: Identity, public_key: bytes, now: datetime) -> bytes:
        """Return a certificate for a new machine. Raises ValueError if its key is unsuitable."""
        return certify(self.pair(), who, public_key, now)

    def recertify(self, certificate: x509.Certificate, now: datetime, begin: datetime = BEGIN) -> bytes:
        """Return a new certificate with the same names and key."""
        try:
            return recertify(self.pair(), certificate, now, begin)
        except CERTIFICATE_ERRORS as error:
            raise HostError(f"{self._tls.ca}: cannot issue a certificate: {error}") from error

    def renew_if_due(self, now: datetime) -> None:
        """Renew the authority's certificate and this load balancer's own, each if it is time. It may have expired."""
        pair = self.pair()
        require_replaceable(self._tls.cert)
        authority, *others = read_certificates(self._tls.ca)
        # With several authorities in the file, an operator is replacing one of them by hand. One that another
        # authority has signed cannot be extended here.
        if not others and authority.issuer == authority.subject and is_due(authority, now, CA_DAYS):
            replace_certificate(self._tls.ca, extend_ca(pair, now))
        own = read_certificates(self._tls.cert)[0]
        if is_due(own, now, DAYS):
            renewed = self.recertify(own, now)
            if not extends(renewed, own, now):
                raise HostError(
                    f"{self._tls.ca}: expires too soon to issue a longer certificate: replace the authority"
                )
            replace_certificate(self._tls.cert, renewed)
