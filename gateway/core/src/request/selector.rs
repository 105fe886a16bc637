//! Splits field selectors, and extracts the required object name, which is a request attribute.

/// The required `metadata.name`, if the selector is valid and the name is a valid path segment.
///
/// If several terms match, the first in byte order wins, because kube-apiserver sorts them.
pub(super) fn required_name(selector: &str) -> Option<String> {
    let mut first: Option<(&str, String)> = None;
    for term in terms(selector) {
        if term.is_empty() {
            continue;
        }
        let (field, value, is_negated) = split_term(term)?;
        if field == "metadata.name"
            && !is_negated
            && first.as_ref().is_none_or(|(lowest, _)| term < *lowest)
        {
            first = Some((term, value));
        }
    }
    let (_, name) = first?;
    let fits = !matches!(name.as_str(), "" | "." | "..") && !name.contains(['/', '%']);
    fits.then_some(name)
}

/// Splits at unescaped commas.
pub fn terms(selector: &str) -> impl Iterator<Item = &str> {
    let mut escaped = false;
    selector.split(move |c| {
        let splits = !escaped && c == ',';
        escaped = !escaped && c == '\\';
        splits
    })
}

/// Splits a term into its field, its unescaped value, and whether it is negated.
pub fn split_term(term: &str) -> Option<(&str, String, bool)> {
    let equals = term.find('=')?;
    let (field, rest) = term.split_at_checked(equals)?;
    if let Some(field) = field.strip_suffix('!') {
        return Some((field, unescape(rest.strip_prefix('=')?)?, true));
    }
    let value = rest.strip_prefix("==").or_else(|| rest.strip_prefix('='))?;
    Some((field, unescape(value)?, false))
}

fn unescape(value: &str) -> Option<String> {
    let mut out = String::with_capacity(value.len());
    let mut chars = value.chars();
    while let Some(c) = chars.next() {
        match c {
            '\\' => match chars.next()? {
                escaped @ ('\\' | ',' | '=') => out.push(escaped),
                _ => return None,
            },
            ',' | '=' => return None,
            other => out.push(other),
        }
    }
    Some(out)
}
