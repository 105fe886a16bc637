//! The conditions of moving the pods that no program can check from here, so a person confirms them.

use std::io::{self, IsTerminal as _, Write as _};

use http::StatusCode;
use sluice_core::shell::quote;
use sluice_core::text::printable;
use sluice_kube::{METADATA_LIST, Request, Resource};

use super::error::SwitchError;
use crate::cli::output::print;
use crate::direct_api::{Api, items, text};
use crate::publish::manifest::Registration;

/// The groups, versions and plurals of the network plugins' own policies.
const PLUGIN_POLICIES: [(&str, &str, &str); 6] = [
    ("cilium.io", "v2", "ciliumnetworkpolicies"),
    ("cilium.io", "v2", "ciliumclusterwidenetworkpolicies"),
    ("crd.projectcalico.org", "v1", "networkpolicies"),
    ("crd.projectcalico.org", "v1", "globalnetworkpolicies"),
    ("projectcalico.org", "v3", "networkpolicies"),
    ("projectcalico.org", "v3", "globalnetworkpolicies"),
];

/// Of each kind. A cluster can have thousands.
const NAMES_SHOWN: usize = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Confirmation {
    /// A worker reaches the client port of every replica
    Firewall,
    /// The load balancer has the apiservers as backups
    Backups,
    /// The policies of Cilium or Calico let pods reach the replicas
    Policies,
    /// All of these
    All,
}

pub(super) struct Question {
    kind: Confirmation,
    /// Its name as a value of `--confirm`.
    word: &'static str,
    text: String,
}

pub(super) async fn for_move(operator: &Api, registration: &Registration) -> Vec<Question> {
    let urls = registration.urls.iter();
    let replicas =
        urls.filter_map(|url| Some(url.parse::<http::Uri>().ok()?.authority()?.to_string()));
    let replicas = Vec::from_iter(replicas.map(|replica| quote(&replica))).join(" ");
    let mut questions = vec![
        Question {
            kind: Confirmation::Firewall,
            word: "firewall",
            text: format!(
                "A firewall can cut every pod off, and no fallback notices it. Run this on a worker:\n  \
                 for replica in {replicas}; do curl -gsk -m 3 -o /dev/null -w '%{{http_code}} %{{url}}\\n' \"https://$replica/livez\"; done\n\
                 Did it print a status other than 000 for each replica?"
            ),
        },
        Question {
            kind: Confirmation::Backups,
            word: "backups",
            text: "Pods fall back to the apiservers only if kube-proxy can reach those while no replica serves.\n\
                   Does the load balancer that it uses have the apiservers as backups?".to_owned(),
        },
    ];
    let policies = Box::pin(plugin_policies(operator)).await;
    if !policies.is_empty() {
        questions.push(Question {
            kind: Confirmation::Policies,
            word: "policies",
            text: format!(
                "Sluice does not evaluate these policies of Cilium or Calico:\n  {}\n\
                 Do they let pods reach {replicas} wherever they let them reach the apiservers?",
                policies.join("\n  ")
            ),
        });
    }
    questions
}

/// A line for each kind that has objects, or may have.
async fn plugin_policies(operator: &Api) -> Vec<String> {
    let mut lines = Vec::new();
    for (group, version, plural) in PLUGIN_POLICIES {
        let request = Request::get(Resource::new(group, version, plural).collection(""));
        let request = request.param("limit", NAMES_SHOWN).accept(METADATA_LIST);
        let response = operator.client().send(request).await;
        let mut names = Vec::new();
        match response.and_then(sluice_kube::Response::json) {
            Ok(list) => {
                for object in items(&list, "/items") {
                    let name = text(object, "/metadata/name");
                    names.push(match text(object, "/metadata/namespace") {
                        "" => name.to_owned(),
                        namespace => format!("{namespace}/{name}"),
                    });
                }
                let has_more = !text(&list, "/metadata/continue").is_empty();
                names.extend(has_more.then(|| "and more".to_owned()));
            }
            Err(error) if error.status() == Some(StatusCode::NOT_FOUND) => {}
            Err(error) => names.push(format!("unknown, because the list failed: {error}")),
        }
        if !names.is_empty() {
            lines.push(printable(&format!(
                "{plural}.{group}: {}",
                names.join(", ")
            )));
        }
    }
    lines
}

/// Prints every question, also those that `confirmed` has answered. A dry run asks none.
pub(super) fn ask(
    questions: &[Question],
    confirmed: &[Confirmation],
    is_dry_run: bool,
) -> Result<(), SwitchError> {
    let mut open = Vec::new();
    for question in questions {
        print(&format!("{}\n", question.text))?;
        if confirmed.contains(&question.kind) || confirmed.contains(&Confirmation::All) {
            print("Confirmed by --confirm.\n")?;
        } else if !is_dry_run && !(open.is_empty() && answers_yes()?) {
            open.push(question.word);
        }
        print("\n")?;
    }
    if open.is_empty() {
        Ok(())
    } else {
        Err(SwitchError::Unconfirmed(open.join(",")))
    }
}

/// Only a terminal counts, so that a script's input confirms nothing by accident.
fn answers_yes() -> io::Result<bool> {
    let mut answer = String::new();
    if io::stdin().is_terminal() {
        write!(io::stderr(), "[y/N] ")?;
        io::stdin().read_line(&mut answer)?;
    }
    Ok(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
}
