//! Extracts the object name that a field selector requires, which is a request attribute.

/// The required `metadata.name`, if the selector is valid and the name is a valid path segment.
///
/// If several terms match, the first in byte order wins, because kube-apiserver sorts them.
pub(super) fn required_name(selector: &str) -> Option<String> {
    let mut first: Option<(&str, String)> = None;
    for term in terms(selector) {
        if term.is_empty() {
            continue;
        }
        let (field, is_equal, value) = split_term(term)?;
        let value = unescape(value)?;
        if field == "metadata.name"
            && is_equal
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
fn terms(selector: &str) -> impl Iterator<Item = &str> {
    let mut escaped = false;
    selector.split(move |c| {
        let splits = !escaped && c == ',';
        escaped = !escaped && c == '\\';
        splits
    })
}

/// Splits a term into its field, whether it tests equality, and its still escaped value.
fn split_term(term: &str) -> Option<(&str, bool, &str)> {
    let equals = term.find('=')?;
    let (field, rest) = term.split_at_checked(equals)?;
    if let Some(field) = field.strip_suffix('!') {
        return Some((field, false, rest.strip_prefix('=')?));
    }
    let value = rest.strip_prefix("==").or_else(|| rest.strip_prefix('='))?;
    Some((field, true, value))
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
