//! Validates RFC 1123 names, which Kubernetes requires for most objects.

/// The longest DNS name.
const SUBDOMAIN_MAX: usize = 253;
/// The longest DNS label, label value, or name part of a label key.
pub const LABEL_MAX: usize = 63;

/// RFC 1123 subdomain.
pub fn is_subdomain(name: &str) -> bool {
    name.len() <= SUBDOMAIN_MAX && name.split('.').all(|part| is_label_of(part, usize::MAX))
}

/// RFC 1123 label.
pub fn is_label(name: &str) -> bool {
    is_label_of(name, LABEL_MAX)
}

fn is_label_of(name: &str, max: usize) -> bool {
    let alnum = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit();
    name.len() <= max
        && name.bytes().all(|b| alnum(b) || b == b'-')
        && name.bytes().next().is_some_and(alnum)
        && name.bytes().last().is_some_and(alnum)
}
