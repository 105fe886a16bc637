//! Makes sure that a restore goes into the cluster in which the objects were deleted.

use std::io::{self, IsTerminal as _, Write as _};

use sluice_kube::fields::text;
use sluice_kube::{Path, Request};

use super::BinError;
use super::batch::Entry;
use super::session::Session;

/// Objects that are looked up as evidence, if the identity of a cluster is unknown.
const SAMPLES_MAX: usize = 16;

pub(super) enum Verdict {
    Same,
    Other,
    /// With the reason.
    Unknown(&'static str),
}

/// Compares the UIDs of `kube-system`. It sends the server no part of any object.
pub(super) async fn compare(session: &Session<'_>, entries: &[Entry]) -> Verdict {
    let live = uid(session, Path::fixed("/api/v1/namespaces/kube-system")).await;
    let recorded = || entries.iter().map(|it| it.record.cluster_id.as_ref());
    let reason = match &live {
        Some(live) if recorded().flatten().any(|it| it != live) => return Verdict::Other,
        Some(_) if recorded().all(|it| it.is_some()) => return Verdict::Same,
        Some(_) => "the batch does not record its cluster",
        None => "the user of --target cannot read the namespace kube-system",
    };
    // An object that is still terminating has its old UID, which no other cluster has.
    for entry in entries.iter().take(SAMPLES_MAX) {
        if let Some(saved) = entry.object()
            && uid(session, entry.path()).await.as_deref() == Some(text(&saved, "/metadata/uid"))
        {
            return Verdict::Same;
        }
    }
    Verdict::Unknown(reason)
}

async fn uid(session: &Session<'_>, path: Path) -> Option<String> {
    let object = session.send(Request::get(path)).await.ok()?;
    Some(text(&object, "/metadata/uid").to_owned()).filter(|it| !it.is_empty())
}

/// Refuses another cluster, and asks a person about an unknown one.
pub(super) async fn require_same(session: &Session<'_>, entries: &[Entry]) -> Result<(), BinError> {
    let server = session.server();
    match compare(session, entries).await {
        Verdict::Same => Ok(()),
        Verdict::Other => Err(BinError::OtherCluster(server)),
        Verdict::Unknown(reason) => {
            let mut answer = String::new();
            if io::stdin().is_terminal() {
                let _ = write!(
                    io::stderr(),
                    "Is {server} the right cluster? It cannot be checked: {reason}. [y/N] "
                );
                let _ = io::stdin().read_line(&mut answer);
            }
            match answer.trim().to_lowercase().as_str() {
                "y" | "yes" => Ok(()),
                _ => Err(BinError::UnknownCluster { server, reason }),
            }
        }
    }
}
