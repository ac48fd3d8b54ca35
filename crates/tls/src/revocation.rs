//! Revocation lists of version 1 or 2. rustls cannot read the former, which `openssl ca` writes by default.
//!
//! Invariant: as in PostgreSQL, a certificate passes only if its issuer has signed a list that has not expired.

use std::collections::HashSet;
use std::sync::OnceLock;

use tokio_rustls::rustls::CertificateError;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateRevocationListDer, UnixTime};
use x509_cert::crl::TbsCertList;
use x509_cert::der::asn1::Any;
use x509_cert::der::{Decode, Encode, Tag};

use crate::certificate::{Certificate, has_contents};
use crate::der::split_element;
use crate::provider::provider;

/// The encoding of the field `version` for version 1, which a list omits.
const VERSION_1: [u8; 3] = [0x02, 1, 0];

/// The list of one authority.
struct List {
    /// The fields other than the revoked certificates.
    fields: TbsCertList,
    serials: HashSet<Vec<u8>>,
    signed_part: Vec<u8>,
    signature: Vec<u8>,
    /// The certificate with which the signature has been verified. That takes long for a long list.
    signer: OnceLock<Vec<u8>>,
}

impl List {
    fn parse(der: &[u8]) -> Option<List> {
        let (parts, _) = split_element(der)?;
        let (contents, after_fields) = split_element(parts)?;
        let (_, after_algorithm) = split_element(after_fields)?;
        let (bits, _) = split_element(after_algorithm)?;
        let version: &[u8] = if contents.first() == Some(&VERSION_1[0]) { &[] } else { &VERSION_1 };
        let encoded = Any::new(Tag::Sequence, [version, contents].concat()).ok()?.to_der().ok()?;
        let mut fields: TbsCertList = TbsCertList::from_der(&encoded).ok()?;
        let revoked = fields.revoked_certificates.take().unwrap_or_default();
        Some(List {
            fields,
            serials: revoked.iter().map(|entry| entry.serial_number.as_bytes().to_vec()).collect(),
            signed_part: parts[..parts.len() - after_fields.len()].to_vec(),
            // The first byte counts the unused bits.
            signature: bits.get(1..)?.to_vec(),
            signer: OnceLock::new(),
        })
    }

    fn is_signed_by(&self, issuer: &Certificate<'_>) -> bool {
        if self.signer.get().is_some_and(|signer| signer[..] == *issuer.der) {
            return true;
        }
        if self.fields.issuer != *issuer.fields().subject() || !issuer.may_sign_lists() {
            return false;
        }
        let mut declared = provider().signature_verification_algorithms.all.to_vec();
        declared.retain(|algorithm| has_contents(&self.fields.signature, algorithm.signature_alg_id().as_ref()));
        let is_signed = issuer.has_signed(&self.signed_part, &self.signature, &declared);
        if is_signed {
            self.signer.get_or_init(|| issuer.der.to_vec());
        }
        is_signed
    }

    fn has_expired(&self, now: UnixTime) -> bool {
        self.fields.next_update.is_some_and(|time| time.to_unix_duration().as_secs() < now.as_secs())
    }
}

/// The lists of all authorities.
pub(crate) struct Revocations(Vec<List>);

impl Revocations {
    pub(crate) fn from_pem(pem: &[u8]) -> Result<Revocations, String> {
        let mut lists = Vec::new();
        for der in CertificateRevocationListDer::pem_slice_iter(pem) {
            let der = der.map_err(|error| error.to_string())?;
            let list = List::parse(&der).ok_or("a list is malformed")?;
            // Such an extension marks a delta list, or one that covers only some certificates.
            if let Some(extension) = list.fields.crl_extensions.iter().flatten().find(|own| own.critical) {
                return Err(format!("the critical extension {} is not supported", extension.extn_id));
            }
            lists.push(list);
        }
        if lists.is_empty() { Err("the file contains no list".to_owned()) } else { Ok(Revocations(lists)) }
    }

    /// Checks that `issuer` has not revoked `certificate`.
    pub(crate) fn check(
        &self,
        certificate: &Certificate<'_>,
        issuer: &Certificate<'_>,
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        let lists: Vec<&List> = self.0.iter().filter(|list| list.is_signed_by(issuer)).collect();
        let serial = certificate.fields().serial_number().as_bytes();
        if lists.iter().any(|list| list.serials.contains(serial)) {
            Err(CertificateError::Revoked)
        } else if lists.is_empty() {
            Err(CertificateError::UnknownRevocationStatus)
        } else if lists.iter().all(|list| list.has_expired(now)) {
            Err(CertificateError::ExpiredRevocationList)
        } else {
            Ok(())
        }
    }
}
