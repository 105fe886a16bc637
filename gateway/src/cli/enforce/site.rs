//! The operator's site, and the one cluster of it whose features change.

use std::path::{Path, PathBuf};

use sluice_config::{Loaded, for_host};
use sluice_core::text::printable;
use sluice_ctl::clusters;

use super::SwitchArgs;
use super::error::SwitchError;
use crate::cli::ConnectionArgs;
use crate::cli::output::print;
use crate::control::live::needs_of;
use crate::live::{Needs, Report, Session, Sessions};

pub(super) struct Site {
    pub(super) dir: PathBuf,
    /// The way to its replicas, as a push takes it.
    pub(super) connection: ConnectionArgs,
    /// As it was before any edit.
    pub(super) loaded: Loaded,
    pub(super) cluster: String,
    pub(super) needs: Needs,
}

fn load(dir: &Path) -> Result<Loaded, SwitchError> {
    for_host::site(dir).map_err(|errors| SwitchError::InvalidSite(errors.render()))
}

impl Site {
    /// It reads no key, so it works in a clone.
    pub(super) fn find(args: &SwitchArgs) -> Result<Self, SwitchError> {
        let connection = args.connection.preferring_site()?;
        let mut dir = connection.site()?.ok_or(SwitchError::NoSite)?.dir;
        if dir.as_os_str().is_empty() {
            dir.push(".");
        }
        let loaded = load(&dir)?;
        let cluster = match &args.cluster {
            Some(name) => name.clone(),
            None => clusters::only_in(&loaded.rules)?,
        };
        let needs = needs_of(&loaded.process, &loaded.rules, &cluster)?;
        let title = format!("Cluster {cluster} of {}", dir.display());
        print(&(printable(&title) + "\n"))?;
        Ok(Site {
            dir,
            connection,
            loaded,
            cluster,
            needs,
        })
    }

    /// The site as it is now.
    pub(super) fn reload(&self) -> Result<Loaded, SwitchError> {
        load(&self.dir)
    }

    pub(super) fn has_several_clusters(&self) -> bool {
        self.loaded.rules.clusters.len() > 1
    }

    pub(super) async fn sessions(&self) -> Result<Sessions, SwitchError> {
        Ok(Box::pin(Sessions::open(&self.needs)).await?)
    }
}

pub(super) fn first_of(sessions: &Sessions) -> Result<&Session, SwitchError> {
    let why_not = || SwitchError::NoApiserver(Report::of(sessions.failures()).to_string());
    sessions.first().ok_or_else(why_not)
}
