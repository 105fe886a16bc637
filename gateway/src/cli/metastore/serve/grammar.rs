//! Reads the command line and the environment the way etcd does, and rewrites both as
//! `--name=value` arguments for clap.
//!
//! etcd uses Go's `flag` package: one dash works like two, a boolean has twelve spellings, an empty
//! value means "not set", and the last of a repeated flag wins. Variables become flags here, before
//! anything is validated, so a variable cannot bypass a check on its flag.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;

use clap::{Arg, ArgAction, Command};

use super::foreign;

const PREFIX: &str = "ETCD_";
/// An empty value of these is an error: the default would hide a broken template.
const NEVER_EMPTY: [&str; 2] = ["name", "listen-client-urls"];

/// A command line in the form that clap parses.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Normalized {
    pub(super) args: Vec<OsString>,
    /// Input that was ignored. Values are left out, because they may be secrets.
    pub(super) warnings: Vec<String>,
}

/// The environment variable of a flag.
pub(super) fn variable(flag: &str) -> String {
    format!("{PREFIX}{}", flag.to_ascii_uppercase().replace('-', "_"))
}

/// Merges `args` and `env` into arguments for `command`. A flag wins over its variable.
pub(super) fn normalize(
    command: &Command,
    args: impl IntoIterator<Item = OsString>,
    env: impl IntoIterator<Item = (OsString, OsString)>,
) -> Normalized {
    let mut out = Normalized::default();
    let mut values: BTreeMap<&str, OsString> = BTreeMap::new();
    let mut args = args.into_iter().peekable();
    while let Some(word) = args.next() {
        let found = split(&word).and_then(|(name, value)| {
            let arg = command.get_arguments().find(|arg| has_name(arg, name))?;
            Some((arg, arg.get_long()?, value))
        });
        let Some((arg, name, value)) = found else {
            // clap reports it, or prints the help.
            out.args.push(if word == "-help" {
                "--help".into()
            } else {
                word
            });
            continue;
        };
        let value = value.or_else(|| args.next_if(|next| is_value_of(arg, next)));
        let Some(value) = value.or_else(|| is_switch(arg).then(|| "true".into())) else {
            out.args.push(format!("--{name}").into());
            continue;
        };
        let is_list = matches!(arg.get_action(), ArgAction::Append);
        if is_list && !is_etcd_flag(arg) {
            out.args.push(joined(name, &value));
        } else if values.insert(name, value).is_some() {
            let warning = format!("--{name} is given more than once: the last value is used");
            out.warnings.push(warning);
        }
    }
    let etcd_flags = || command.get_arguments().filter(|arg| is_etcd_flag(arg));
    for name in etcd_flags().filter_map(Arg::get_long) {
        if !NEVER_EMPTY.contains(&name) && values.get(name).is_some_and(|value| value.is_empty()) {
            values.remove(name);
        }
    }
    // Sorted, so that the result does not depend on the order of the environment.
    let env: BTreeMap<OsString, OsString> = env.into_iter().collect();
    let mut from_env = BTreeMap::new();
    for (key, value) in env.into_iter().rev() {
        let key = key.to_string_lossy();
        if !key.starts_with(PREFIX) || value.is_empty() {
            continue;
        }
        let arg = etcd_flags().find(|arg| names(arg).any(|name| variable(name) == key));
        match arg.and_then(Arg::get_long) {
            None => out.warnings.push(format!(
                "{key} is ignored: no etcd flag of this store has that name"
            )),
            Some(name) if values.contains_key(name) || from_env.contains_key(name) => out
                .warnings
                .push(format!("{key} is ignored: --{name} is already set")),
            Some(name) => drop(from_env.insert(name, value)),
        }
    }
    values.append(&mut from_env);
    for arg in command.get_arguments() {
        if let Some((name, value)) = arg.get_long().and_then(|name| values.get_key_value(name)) {
            out.args.extend(spelled(arg, name, value));
        }
    }
    out
}

/// The name and the attached value of `-name`, `--name`, `-name=value` or `--name=value`.
fn split(word: &OsStr) -> Option<(&str, Option<OsString>)> {
    let rest = word.as_bytes().strip_prefix(b"-")?;
    let rest = rest.strip_prefix(b"-").unwrap_or(rest);
    let mut parts = rest.splitn(2, |byte| *byte == b'=');
    let name = std::str::from_utf8(parts.next()?).ok()?;
    let value = parts.next().map(|it| OsStr::from_bytes(it).to_owned());
    Some((name, value))
}

fn names(arg: &Arg) -> impl Iterator<Item = &str> {
    let aliases = arg.get_all_aliases().unwrap_or_default();
    arg.get_long().into_iter().chain(aliases)
}

fn has_name(arg: &Arg, wanted: &str) -> bool {
    names(arg).any(|name| name == wanted)
}

/// Only etcd's flags have a variable; Sluice's own do not.
fn is_etcd_flag(arg: &Arg) -> bool {
    arg.get_env().is_some() || arg.get_long().is_some_and(foreign::is_known)
}

fn is_switch(arg: &Arg) -> bool {
    matches!(arg.get_action(), ArgAction::SetTrue)
        || arg.is_require_equals_set()
        || arg.get_long().is_some_and(foreign::is_switch)
}

/// Whether the word after a flag is its value.
fn is_value_of(arg: &Arg, next: &OsStr) -> bool {
    if is_switch(arg) {
        // Go would not take `--pre-vote true`, but it has always been accepted here.
        let is_foreign = arg.get_long().is_some_and(foreign::is_known);
        return is_foreign && !next.as_bytes().starts_with(b"-");
    }
    !next.as_bytes().starts_with(b"--")
}

/// The argument for a value; none for a valueless switch that is off.
fn spelled(arg: &Arg, name: &str, value: &OsStr) -> Option<OsString> {
    let is_on = boolean(value).filter(|_| is_switch(arg));
    match (is_on, arg.get_action()) {
        (Some(is_on), ArgAction::SetTrue) => is_on.then(|| format!("--{name}").into()),
        (Some(is_on), _) => Some(format!("--{name}={is_on}").into()),
        (None, _) => Some(joined(name, value)),
    }
}

fn joined(name: &str, value: &OsStr) -> OsString {
    let mut word = OsString::from(format!("--{name}="));
    word.push(value);
    word
}

/// Go's `strconv.ParseBool`.
fn boolean(value: &OsStr) -> Option<bool> {
    match value.to_str()? {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Some(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Some(false),
        _ => None,
    }
}
