//! Rewrites psql's `host=... dbname=...` form as a URL. tokio-postgres reads that form too, but
//! rejects the parameters that it does not know, and does not expose them.

use std::iter::Peekable;
use std::str::Chars;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

/// `None` if the text is not of that form.
pub(super) fn to_url(text: &str) -> Option<String> {
    let mut chars = text.chars().peekable();
    let mut parameters = Vec::<(String, String)>::new();
    loop {
        skip_spaces(&mut chars);
        if chars.peek().is_none() {
            break;
        }
        let is_name = |it: &char| it.is_ascii_alphanumeric() || *it == '_';
        let name: String = std::iter::from_fn(|| chars.next_if(is_name)).collect();
        skip_spaces(&mut chars);
        chars.next_if_eq(&'=').filter(|_| !name.is_empty())?;
        skip_spaces(&mut chars);
        // The last value of a name counts.
        parameters.retain(|(earlier, _)| *earlier != name);
        parameters.push((name, value(&mut chars)?));
    }
    let mut query = Vec::new();
    for (name, value) in parameters.iter().filter(|(_, value)| !value.is_empty()) {
        let value = utf8_percent_encode(value, NON_ALPHANUMERIC);
        query.push(format!("{name}={value}"));
    }
    Some(format!("postgres:///?{}", query.join("&")))
}

fn skip_spaces(chars: &mut Peekable<Chars<'_>>) {
    while chars.next_if(char::is_ascii_whitespace).is_some() {}
}

fn value(chars: &mut Peekable<Chars<'_>>) -> Option<String> {
    let is_quoted = chars.next_if_eq(&'\'').is_some();
    let mut value = String::new();
    loop {
        match chars.next() {
            None => return (!is_quoted).then_some(value),
            Some('\'') if is_quoted => return Some(value),
            Some(it) if it.is_ascii_whitespace() && !is_quoted => return Some(value),
            Some('\\') => value.extend(chars.next()),
            Some(it) => value.push(it),
        }
    }
}
