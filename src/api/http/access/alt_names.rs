//! Reads the subject alternative names of a certificate. webpki lists neither addresses nor email addresses.
//!
//! *Invariants:* nothing after a malformed element is read.
//!
//! *Not here:* whether the certificate is valid (`client_auth`).
//!
//! Source: RFC 5280, sections 4.1 and 4.2.1.6.

use std::net::{IpAddr, Ipv6Addr};

const OCTET_STRING: u8 = 0x04;
const OBJECT_ID: u8 = 0x06;
const SEQUENCE: u8 = 0x30;
const EXTENSIONS: u8 = 0xa3;
const EMAIL: u8 = 0x81;
const DNS_NAME: u8 = 0x82;
const URI: u8 = 0x86;
const IP_ADDRESS: u8 = 0x87;
/// 2.5.29.17.
const SUBJECT_ALT_NAME: &[u8] = &[0x55, 0x1d, 0x11];

/// The DNS names, email addresses, URIs and IP addresses in a DER certificate.
pub(super) fn alt_names(certificate: &[u8]) -> Vec<String> {
    let text = |(tag, name): (u8, &[u8])| match (tag, name.len()) {
        (EMAIL | DNS_NAME | URI, _) => String::from_utf8(name.to_vec()).ok(),
        (IP_ADDRESS, 4) => Some(IpAddr::from(*name.first_chunk::<4>()?).to_string()),
        (IP_ADDRESS, 16) => Some(Ipv6Addr::from(*name.first_chunk::<16>()?).to_canonical().to_string()),
        _ => None,
    };
    elements(encoded_names(certificate).unwrap_or_default()).filter_map(text).collect()
}

/// The fuzz target.
#[cfg(any(test, feature = "testkit"))]
pub fn read_arbitrary_certificate(data: &[u8]) {
    assert!(alt_names(data).len() <= data.len() / 2, "BUG: names overlap");
}

fn encoded_names(certificate: &[u8]) -> Option<&[u8]> {
    let extensions = [SEQUENCE, SEQUENCE, EXTENSIONS, SEQUENCE].into_iter().try_fold(certificate, find)?;
    let (_, extension) = elements(extensions).find(|(_, fields)| find(fields, OBJECT_ID) == Some(SUBJECT_ALT_NAME))?;
    find(find(extension, OCTET_STRING)?, SEQUENCE)
}

fn find(der: &[u8], tag: u8) -> Option<&[u8]> {
    elements(der).find(|(found, _)| *found == tag).map(|(_, content)| content)
}

/// The tag and content of consecutive elements.
fn elements(mut der: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        let (tag, length, rest) = match der {
            [tag, length @ 0..=0x7f, rest @ ..] | [tag, 0x81, length, rest @ ..] => (*tag, u16::from(*length), rest),
            [tag, 0x82, high, low, rest @ ..] => (*tag, u16::from_be_bytes([*high, *low]), rest),
            _ => return None,
        };
        let (content, after) = rest.split_at_checked(length.into())?;
        der = after;
        Some((tag, content))
    })
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, SanType};

    use super::*;

    #[test]
    fn all_four_kinds_of_names_are_read() {
        let names = ["*.a.example", "10.0.0.1", "fd00::1", "ada@a.example", "spiffe://a.example/grafana"];
        let mut params = CertificateParams::new(&names.map(str::to_owned)[..3]).unwrap();
        params.subject_alt_names.push(SanType::Rfc822Name(names[3].try_into().unwrap()));
        params.subject_alt_names.push(SanType::URI(names[4].try_into().unwrap()));
        let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        assert_eq!(alt_names(certificate.der()), names);
        assert!((0..certificate.der().len()).all(|end| alt_names(&certificate.der()[..end]).is_empty()));
    }
}
