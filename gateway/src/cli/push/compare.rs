//! Compares the replicas' active rules with those of the operator's site, for `reload` and `status`.

use std::error::Error;

use futures_util::future::join_all;
use serde_json::Value;
use sluice_config::Diagnostics;
use sluice_ctl::connection::Site;

use crate::admin::status::Line;
use crate::cli::{ConnectionArgs, audit_files::warn, fleet::Fleet, reload};
use crate::control::active_rules;

pub(super) const CONFIG_ROUTE: &str = "/admin/v1/config";

fn digest(site: &Site) -> Result<String, Diagnostics> {
    let rules = sluice_config::for_host::rules(&site.dir.join("rules"))?;
    Ok(active_rules::of(&rules).digest.clone())
}

pub(super) fn active_digest(config: &Value) -> Option<&str> {
    config.get("rulesDigest")?.as_str()
}

/// Leaves out the replicas that do not respond, which both commands report already.
/// It is only a note unless the site lists the replicas: others may get their rules elsewhere.
pub(in crate::cli) async fn unpushed(connection: &ConnectionArgs, fleet: &Fleet) -> Option<Line> {
    let site = connection.site().ok()??;
    let rules = site.dir.join("rules").display().to_string();
    let Ok(local) = digest(&site) else {
        let text = format!("the rules in {rules} are invalid; `sluice push` shows the errors");
        return Some(Line::new(site.lists_replicas, text));
    };
    let replicas = fleet.replicas().await;
    let names = join_all(replicas.iter().map(|replica| async {
        let config = replica.get(CONFIG_ROUTE).await.ok()?;
        (active_digest(&config)? != local).then(|| replica.name.clone())
    }));
    let names = Vec::from_iter(names.await.into_iter().flatten()).join(", ");
    let text = format!(
        "the rules on {names} differ from {rules}; `sluice push --dry-run` lists the files, which may hold a colleague's changes"
    );
    (!names.is_empty()).then(|| Line::new(site.lists_replicas, text))
}

/// `sluice reload`, and then the comparison.
pub(in crate::cli) async fn reload(args: reload::ReloadArgs) -> Result<(), Box<dyn Error>> {
    let connection = args.connection.clone();
    let reloaded = reload::run(args).await;
    match unpushed(&connection, &connection.open_all()?).await {
        Some(line) if line.needs_attention && reloaded.is_ok() => return Err(line.text.into()),
        Some(line) => warn(&line.text),
        None => {}
    }
    reloaded
}
