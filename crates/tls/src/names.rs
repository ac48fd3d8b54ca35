//! The names in a certificate, in the forms in which PostgreSQL compares and shows them.

use x509_cert::attr::AttributeTypeAndValue;
use x509_cert::der::{Encode, Tag, Tagged};
use x509_cert::name::Name;

use crate::certificate::Certificate;

/// OpenSSL's names of the usual attributes. Any other one is written as its OID.
const ATTRIBUTES: [(&str, &str); 19] = [
    ("2.5.4.3", "CN"),
    ("2.5.4.4", "SN"),
    ("2.5.4.5", "serialNumber"),
    ("2.5.4.6", "C"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.9", "street"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("2.5.4.12", "title"),
    ("2.5.4.13", "description"),
    ("2.5.4.15", "businessCategory"),
    ("2.5.4.17", "postalCode"),
    ("2.5.4.42", "GN"),
    ("2.5.4.43", "initials"),
    ("2.5.4.97", "organizationIdentifier"),
    ("1.2.840.113549.1.9.1", "emailAddress"),
    ("0.9.2342.19200300.100.1.1", "UID"),
    ("0.9.2342.19200300.100.1.25", "DC"),
];

/// The names in a client's certificate.
#[derive(Clone, Debug)]
pub struct CertificateNames {
    /// The first common name of the subject.
    pub common_name: Option<String>,
    /// The subject as `openssl x509 -nameopt RFC2253` prints it.
    pub subject: String,
    /// The subject in the form `/O=Example/CN=ann`.
    pub shown_subject: String,
    /// The issuer in that form.
    pub shown_issuer: String,
    /// The serial number in decimal digits.
    pub serial: String,
}

impl CertificateNames {
    pub(crate) fn of(certificate: &Certificate<'_>) -> CertificateNames {
        let fields = certificate.fields();
        let common_name = fields.subject().iter().find(|attribute| short_name(attribute) == Some("CN"));
        CertificateNames {
            common_name: common_name.and_then(text).filter(|name| !name.contains('\0')),
            subject: rfc_2253(fields.subject()),
            shown_subject: with_slashes(fields.subject()),
            shown_issuer: with_slashes(fields.issuer()),
            serial: decimal(fields.serial_number().as_bytes()),
        }
    }
}

fn short_name(attribute: &AttributeTypeAndValue) -> Option<&'static str> {
    let oid = attribute.oid.to_string();
    ATTRIBUTES.into_iter().find(|(own, _)| *own == oid).map(|(_, name)| name)
}

fn text(attribute: &AttributeTypeAndValue) -> Option<String> {
    let bytes = attribute.value.value();
    match attribute.value.tag() {
        Tag::Utf8String | Tag::PrintableString | Tag::Ia5String => String::from_utf8(bytes.to_vec()).ok(),
        Tag::TeletexString => Some(bytes.iter().copied().map(char::from).collect()),
        Tag::BmpString => {
            let units: Vec<u16> = bytes.as_chunks::<2>().0.iter().copied().map(u16::from_be_bytes).collect();
            String::from_utf16(&units).ok()
        }
        _ => None,
    }
}

/// Formats an attribute as `name=value`. `encode` formats a value that is text.
fn format_attribute(attribute: &AttributeTypeAndValue, encode: fn(&str) -> String) -> String {
    if let Some((name, value)) = short_name(attribute).zip(text(attribute)) {
        return format!("{name}={}", encode(&value));
    }
    let digits: Vec<String> =
        attribute.value.to_der().unwrap_or_default().iter().map(|byte| format!("{byte:02X}")).collect();
    format!("{}=#{}", attribute.oid, digits.concat())
}

fn rfc_2253(name: &Name) -> String {
    let mut parts = Vec::new();
    for part in name.iter_rdn() {
        let mut attributes: Vec<String> = part.iter().map(|attribute| format_attribute(attribute, escape)).collect();
        attributes.reverse();
        parts.push(attributes.join("+"));
    }
    parts.reverse();
    parts.join(",")
}

fn escape(value: &str) -> String {
    let mut escaped = String::new();
    for (index, byte) in value.bytes().enumerate() {
        let is_special = b",+\"\\<>;".contains(&byte)
            || (index == 0 && matches!(byte, b'#' | b' '))
            || (index + 1 == value.len() && byte == b' ');
        if is_special {
            escaped.extend(['\\', char::from(byte)]);
        } else if byte.is_ascii_graphic() || byte == b' ' {
            escaped.push(char::from(byte));
        } else {
            escaped.push_str(&format!("\\{byte:02X}"));
        }
    }
    escaped
}

fn with_slashes(name: &Name) -> String {
    let mut shown = String::new();
    for attribute in name.iter() {
        shown.push('/');
        shown.push_str(&format_attribute(attribute, |value| value.replace('\0', "\\00")));
    }
    shown
}

/// Formats an unsigned big-endian number.
fn decimal(bytes: &[u8]) -> String {
    // The least significant digit comes first.
    let mut digits = vec![0_u32];
    for byte in bytes {
        let mut carry = u32::from(*byte);
        for digit in &mut digits {
            carry += *digit * 256;
            *digit = carry % 10;
            carry /= 10;
        }
        while carry > 0 {
            digits.push(carry % 10);
            carry /= 10;
        }
    }
    digits.iter().rev().map(u32::to_string).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_cannot_add_attributes() {
        assert_eq!(escape("#a,CN=é+ b "), r"\#a\,CN=\C3\A9\+ b\ ");
    }

    #[test]
    fn serial_numbers_are_decimal() {
        assert_eq!(decimal(&[0]), "0");
        assert_eq!(decimal(&u128::MAX.to_be_bytes()), u128::MAX.to_string());
    }
}
