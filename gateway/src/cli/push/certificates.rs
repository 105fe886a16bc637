//! Compares a host's certificates with those that would replace them.

use std::path::Path;

use sluice_core::net::FileOrInline;
use sluice_core::runtime::clock;
use x509_parser::parse_x509_certificate;

use super::files::Files;
use crate::live::certificates::{has_copy, names_in, parse};
use crate::live::token::Lifetime;

/// `None` unless the file holds certificates or a token with a lifetime. One valid certificate is
/// enough in a file of CAs or of probes, but the CAs that follow a certificate do not count.
pub(super) fn has_expired(files: &Files, name: &str) -> Option<bool> {
    let bytes = files.bytes(name)?;
    let all = parse(bytes);
    let parsed = all
        .iter()
        .filter_map(|der| parse_x509_certificate(der).ok());
    let ends = parsed.map(|(_, parsed)| (!parsed.is_ca(), parsed.validity().not_after.timestamp()));
    let end = match ends.max() {
        Some((_, end)) => end,
        None => Lifetime::of(&FileOrInline::inline(name.into(), bytes.into()))?.expires,
    };
    Some(u64::try_from(end).unwrap_or(0) < clock::wall().as_secs())
}

/// The files that undo a push: those from `before`, except that renewed ones stay with their keys.
pub(super) fn without_expired(before: &Files, after: &Files) -> Files {
    let mut restored = before.clone();
    for name in before.differences(after) {
        if has_expired(before, name) == Some(true) && has_expired(after, name) == Some(false) {
            let key = Path::new(name).with_extension("key").display().to_string();
            for kept in [name.to_owned(), key] {
                restored
                    .0
                    .extend(after.0.get(&kept).map(|file| (kept, file.clone())));
            }
        }
    }
    restored
}

/// Whether none of the CAs in `old` stays, which no stage of a rotation does.
pub(super) fn replaces_all_cas(old: &[u8], new: &[u8]) -> bool {
    let old = parse(old);
    let new = parse(new);
    !old.is_empty() && !old.iter().any(|ca| has_copy(&new, ca))
}

/// A name that a certificate for another key lacks, as that of another site would.
pub(super) fn lost_name(old: &[u8], new: &[u8]) -> Option<String> {
    let old = parse(old);
    let new = parse(new);
    let (_, old) = parse_x509_certificate(old.first()?).ok()?;
    let (_, new) = parse_x509_certificate(new.first()?).ok()?;
    let kept = names_in(&new);
    let lost = names_in(&old).into_iter().find(|name| !kept.contains(name));
    lost.filter(|_| old.public_key() != new.public_key())
}
