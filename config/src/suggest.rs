//! "Did you mean" suggestions for misspelled names.

/// The candidate that is closest to `word`, if any is close enough to be a typo.
pub(crate) fn nearest<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    // More edits than a third of the word make it a different word.
    let bound = (word.chars().count() / 3).max(1);
    known
        .into_iter()
        .map(|candidate| (distance(word, candidate), candidate))
        .filter(|(distance, _)| *distance <= bound)
        .min()
        .map(|(_, candidate)| candidate)
}

/// The edit distance, ignoring ASCII case. Swapping two adjacent letters counts as one edit.
fn distance(left: &str, right: &str) -> usize {
    strsim::osa_distance(&left.to_ascii_lowercase(), &right.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_typos_get_a_suggestion() {
        let known = ["perSecond", "burst", "key", "clientCAFile", "endpoints"];
        for (word, expected) in [
            ("perSecnd", Some("perSecond")),
            ("per_second", Some("perSecond")),
            ("brust", Some("burst")),
            ("clientCaFile", Some("clientCAFile")),
            ("keys", Some("key")),
            ("elephants", None),
            ("namespace", None),
        ] {
            assert_eq!(nearest(word, known), expected, "{word}");
        }
    }
}
