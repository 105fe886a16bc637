//! Names of buckets that all replicas agree on.
//!
//! A rule's number is local to one process, so these names are digests: of the names of cluster and
//! rule, and of the key's fields. They use SHA-256, because a caller chooses some fields and must not
//! find values that spend another caller's bucket. Their length does not depend on the request.

use sha2::{Digest as _, Sha256};
use sluice_ratelimit::{GlobalKey, Key, RuleId};

/// The number of a rule in every replica.
pub(super) fn rule(cluster: &str, id: &str) -> RuleId {
    let mut names = Key::new(RuleId::new(0));
    names.field(cluster.as_bytes());
    names.field(id.as_bytes());
    RuleId::new(u64::from_be_bytes(digest(&names)))
}

/// The name of a key under such a number. Essential requests use its complement.
pub(super) fn name(key: &Key, is_essential: bool) -> GlobalKey {
    let rule = key.rule().get();
    GlobalKey {
        rule: if is_essential { !rule } else { rule },
        fields: u128::from_be_bytes(digest(key)),
    }
}

fn digest<const N: usize>(key: &Key) -> [u8; N] {
    let whole = Sha256::digest(key.as_bytes());
    *whole.first_chunk().expect("no more than its 32 bytes")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Replicas of two versions run side by side.
    #[test]
    fn names_are_the_same_in_every_build() {
        let mut key = Key::new(rule("prod", "limits/users"));
        key.field(b"alice");
        let expected = GlobalKey {
            rule: 0xefb1_fec3_9119_0c6e,
            fields: 0x8f2d_244f_1f4b_8756_f1f3_2227_8bae_4dea,
        };
        assert_eq!(name(&key, false), expected);
        let rule = 0x104e_013c_6ee6_f391;
        assert_eq!(name(&key, true), GlobalKey { rule, ..expected });
    }
}
