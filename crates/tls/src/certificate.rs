//! An X.509 certificate of any version, and the checks that concern it alone.

use std::net::IpAddr;

use tokio_rustls::rustls::CertificateError;
use tokio_rustls::rustls::pki_types::{ServerName, SignatureVerificationAlgorithm, UnixTime};
use x509_cert::TbsCertificate;
use x509_cert::der::oid::{AssociatedOid, ObjectIdentifier};
use x509_cert::der::{Decode, Encode};
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{
    BasicConstraints, CertificatePolicies, ExtendedKeyUsage, KeyUsage, NameConstraints, SubjectAltName,
};

use crate::der::split_element;

/// The extensions that may be critical. Policies restrict nothing, because no policy is required.
const KNOWN_EXTENSIONS: [ObjectIdentifier; 5] =
    [BasicConstraints::OID, KeyUsage::OID, ExtendedKeyUsage::OID, SubjectAltName::OID, CertificatePolicies::OID];

pub(crate) type Algorithms<'a> = &'a [&'a dyn SignatureVerificationAlgorithm];

pub(crate) struct Certificate<'a> {
    pub(crate) der: &'a [u8],
    parsed: x509_cert::Certificate,
}

impl<'a> Certificate<'a> {
    pub(crate) fn parse(der: &'a [u8]) -> Result<Self, CertificateError> {
        let parsed = x509_cert::Certificate::from_der(der).map_err(|_| CertificateError::BadEncoding)?;
        Ok(Certificate { der, parsed })
    }

    pub(crate) fn fields(&self) -> &TbsCertificate {
        self.parsed.tbs_certificate()
    }

    fn extension<T: for<'de> Decode<'de> + AssociatedOid>(&self) -> Result<Option<T>, CertificateError> {
        let found = self.fields().get_extension::<T>().map_err(|_| CertificateError::BadEncoding)?;
        Ok(found.map(|(_, extension)| extension))
    }

    /// Returns the public key with its algorithm, in DER format.
    pub(crate) fn public_key(&self) -> Result<Vec<u8>, CertificateError> {
        self.fields().subject_public_key_info().to_der().map_err(|_| CertificateError::BadEncoding)
    }

    /// Returns true if this certificate's key has made a signature with one of the algorithms.
    pub(crate) fn has_signed(&self, message: &[u8], signature: &[u8], algorithms: Algorithms<'_>) -> bool {
        let info = self.fields().subject_public_key_info();
        let Some(key) = info.subject_public_key.as_bytes() else { return false };
        algorithms.iter().any(|algorithm| {
            has_contents(&info.algorithm, algorithm.public_key_alg_id().as_ref())
                && algorithm.verify_signature(key, message, signature).is_ok()
        })
    }

    pub(crate) fn is_self_issued(&self) -> bool {
        self.fields().issuer() == self.fields().subject()
    }

    /// Returns true if another certificate's key has signed this one.
    pub(crate) fn is_issued_by(&self, issuer: &Certificate<'_>, algorithms: Algorithms<'_>) -> bool {
        if self.fields().issuer() != issuer.fields().subject()
            || self.fields().subject_public_key_info() == issuer.fields().subject_public_key_info()
        {
            return false;
        }
        let mut declared = algorithms.to_vec();
        declared.retain(|algorithm| has_contents(self.fields().signature(), algorithm.signature_alg_id().as_ref()));
        let signed = self.signed_part().zip(self.parsed.signature().as_bytes());
        signed.is_some_and(|(message, signature)| issuer.has_signed(message, signature, &declared))
    }

    fn signed_part(&self) -> Option<&[u8]> {
        let (parts, _) = split_element(self.der)?;
        let (_, rest) = split_element(parts)?;
        parts.get(..parts.len() - rest.len())
    }

    pub(crate) fn check_period(&self, time: UnixTime) -> Result<(), CertificateError> {
        let not_before = UnixTime::since_unix_epoch(self.fields().validity().not_before.to_unix_duration());
        let not_after = UnixTime::since_unix_epoch(self.fields().validity().not_after.to_unix_duration());
        if time < not_before {
            Err(CertificateError::NotValidYetContext { time, not_before })
        } else if time > not_after {
            Err(CertificateError::ExpiredContext { time, not_after })
        } else {
            Ok(())
        }
    }

    /// Checks the extensions that concern each certificate in a chain. Name constraints are not supported.
    pub(crate) fn check_extensions(&self, purpose: ObjectIdentifier) -> Result<(), CertificateError> {
        let mut extensions = self.fields().extensions().into_iter().flatten();
        if extensions.any(|extension| {
            extension.extn_id == NameConstraints::OID
                || (extension.critical && !KNOWN_EXTENSIONS.contains(&extension.extn_id))
        }) {
            return Err(CertificateError::UnhandledCriticalExtension);
        }
        require_purpose(self.extension::<ExtendedKeyUsage>()?.is_none_or(|usage| usage.0.contains(&purpose)))
    }

    /// Checks that a client may use the key in a handshake.
    pub(crate) fn check_client_usage(&self) -> Result<(), CertificateError> {
        require_purpose(self.extension::<KeyUsage>()?.is_none_or(|usage| usage.digital_signature()))
    }

    /// Returns true if the key may sign revocation lists.
    pub(crate) fn may_sign_lists(&self) -> bool {
        self.extension::<KeyUsage>().is_ok_and(|usage| usage.is_none_or(|usage| usage.crl_sign()))
    }

    /// Checks that a server may use the key in a handshake.
    pub(crate) fn check_server_usage(&self) -> Result<(), CertificateError> {
        let allows = |usage: KeyUsage| usage.digital_signature() || usage.key_encipherment() || usage.key_agreement();
        require_purpose(self.extension::<KeyUsage>()?.is_none_or(allows))
    }

    /// Checks that this certificate may issue others, with this number of authorities below it.
    pub(crate) fn check_authority(&self, authorities_below: usize) -> Result<(), CertificateError> {
        let is_authority = match self.extension::<BasicConstraints>()? {
            Some(BasicConstraints { ca, path_len_constraint }) => {
                ca && path_len_constraint.is_none_or(|limit| authorities_below <= usize::from(limit))
            }
            // A root of version 1 cannot say what it is.
            None => self.fields().version() == x509_cert::Version::V1 && self.is_self_issued(),
        };
        require_purpose(is_authority && self.extension::<KeyUsage>()?.is_none_or(|usage| usage.key_cert_sign()))
    }

    /// Checks the host as libpq does. The common name counts only if no alternative name is of the host's kind.
    pub(crate) fn check_host(&self, host: &ServerName<'_>) -> Result<(), CertificateError> {
        let text = host.to_str();
        let is_address = matches!(host, ServerName::IpAddress(_));
        let mut presented = Vec::new();
        let mut has_same_kind = false;
        for name in self.extension::<SubjectAltName>()?.into_iter().flat_map(|names| names.0) {
            match name {
                GeneralName::DnsName(name) => {
                    has_same_kind |= !is_address;
                    presented.push(name.to_string());
                }
                GeneralName::IpAddress(octets) => {
                    has_same_kind |= is_address;
                    presented.extend(address_text(octets.as_bytes()));
                }
                _ => {}
            }
        }
        if !has_same_kind {
            let common_name = self.fields().subject().common_name().map_err(|_| CertificateError::BadEncoding)?;
            presented.extend(common_name.map(String::from));
        }
        if presented.iter().any(|name| matches_host(name, &text)) {
            return Ok(());
        }
        Err(CertificateError::NotValidForNameContext { expected: host.to_owned(), presented })
    }
}

fn require_purpose(is_allowed: bool) -> Result<(), CertificateError> {
    if is_allowed { Ok(()) } else { Err(CertificateError::InvalidPurpose) }
}

/// Returns true if the DER encoding of a value has these contents.
pub(crate) fn has_contents(value: &impl Encode, contents: &[u8]) -> bool {
    value.to_der().is_ok_and(|der| split_element(&der).is_some_and(|(own, _)| own == contents))
}

fn address_text(octets: &[u8]) -> Option<String> {
    let v4 = <[u8; 4]>::try_from(octets).map(IpAddr::from);
    let v6 = <[u8; 16]>::try_from(octets).map(IpAddr::from);
    v4.or(v6).ok().map(|address| address.to_string())
}

/// In `name`, a leading `*.` stands for exactly one label.
fn matches_host(name: &str, host: &str) -> bool {
    match (name.strip_prefix("*."), host.split_once('.')) {
        (Some(domain), Some((_, host_domain))) => !domain.is_empty() && domain.eq_ignore_ascii_case(host_domain),
        _ => name.eq_ignore_ascii_case(host),
    }
}
