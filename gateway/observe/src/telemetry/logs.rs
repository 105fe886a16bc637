//! Logs to standard error, as JSON lines or text. The configuration file sets a level, or filter
//! directives by module. Colours are used only on a terminal.

use std::io::IsTerminal as _;

use tracing_subscriber::EnvFilter;
use tracing_subscriber::util::SubscriberInitExt as _;

/// How a line looks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogFormat {
    /// One JSON object a line.
    #[default]
    Json,
    /// For a person.
    Text,
}

/// Starts logging for the process; a second call changes nothing. End with [`super::flush_logs`].
///
/// # Errors
/// When `filter` is not one: a level, or directives such as `info,sluice_gateway::upstream=debug`.
pub fn init(filter: &str, format: LogFormat) -> Result<(), String> {
    // The TiKV client logs every attempt to connect, and its errors are reported by their callers.
    // A later directive can turn it on.
    let filter = EnvFilter::builder()
        .parse(format!("tikv_client=off,{}", with_moved_modules(filter)))
        .map_err(|e| format!("invalid log level {filter:?}: {e}"))?;
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        // It would report them with `eprintln!`, which blocks or panics on a bad pipe.
        .log_internal_errors(false)
        .with_writer(super::log_queue::line);
    let started = match format {
        LogFormat::Json => builder.json().flatten_event(true).finish().try_init(),
        LogFormat::Text => builder
            .with_ansi(std::io::stderr().is_terminal())
            .finish()
            .try_init(),
    };
    match started {
        Ok(()) => std::panic::set_hook(Box::new(super::log_queue::on_panic)),
        Err(_) => tracing::debug!("logging is already initialized"),
    }
    Ok(())
}

/// Modules that `sluice_gateway` re-exports, by the prefix of their log target.
const MOVED_MODULES: [(&str, &[&str]); 6] = [
    ("sluice_core::runtime", &["drain", "memory"]),
    ("sluice_core::net", &["material", "socket"]),
    ("sluice_proxy", &["forward", "listener", "upstream"]),
    ("sluice_policy", &["authn", "breakers", "rules"]),
    ("sluice_observe", &["audit", "profile", "telemetry"]),
    ("sluice_migrate", &["etcd"]),
];

/// Modules of `sluice_gateway` whose log target has another name.
const RENAMED_MODULES: [(&str, &str); 4] = [
    ("api", "sluice_apiserver"),
    ("cache", "sluice_cache"),
    ("migrate", "sluice_migrate"),
    ("replicas", "sluice_gateway::global_limits"),
];

/// Makes directives for `sluice_gateway` apply to the modules that it re-exports from other crates.
fn with_moved_modules(filter: &str) -> String {
    let moved = MOVED_MODULES.iter().flat_map(|(prefix, modules)| {
        modules
            .iter()
            .map(move |module| (*module, format!("{prefix}::{module}")))
    });
    let renamed = RENAMED_MODULES.map(|(module, target)| (module, target.to_owned()));
    let mut directives = vec![filter.to_owned()];
    for (module, target) in moved.chain(renamed) {
        let public_path = format!("sluice_gateway::{module}");
        // A later directive wins, so that for the whole crate goes first.
        for prefix in ["sluice_gateway", &public_path] {
            let rests = filter
                .split(',')
                .filter_map(|it| it.trim().strip_prefix(prefix));
            let rests = rests.filter(|rest| prefix == public_path || !rest.starts_with("::"));
            directives.extend(rests.map(|rest| format!("{target}{rest}")));
        }
    }
    directives.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_name_modules_by_their_public_path() {
        assert_eq!(with_moved_modules("info"), "info");
        assert_eq!(
            with_moved_modules("info,sluice_gateway::upstream::health=debug"),
            "info,sluice_gateway::upstream::health=debug,sluice_proxy::upstream::health=debug"
        );
        let whole = with_moved_modules("sluice_gateway::api=off,sluice_gateway=debug");
        assert!(whole.contains(",sluice_policy::authn=debug"), "{whole}");
        assert!(
            whole.contains(",sluice_apiserver=debug,sluice_apiserver=off"),
            "{whole}"
        );
    }
}
