//! `sluice rules suggest`: rate rules from the peaks in profiles.
//!
//! The rules only observe, and none is exempt, so adding the file changes nothing for any request.
//! None ends the search, so that enforcing them lifts no later ban. Those of one class therefore
//! exclude each other.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::error::Error;
use std::fmt::Write as _;
use std::path::PathBuf;

use serde_json::from_value;
use sluice_core::controllers::{ACCOUNTS, USER_PREFIX};
use sluice_core::identity::UserInfo;
use sluice_core::priority::is_control_plane;
use sluice_core::runtime::clock;
use sluice_observe::profile::{ClientList, ClientSummary, Peaks, TEXT_MAX};

use crate::cli::audit_files::{self, describe, timestamp};
use crate::cli::output::{OutputFormat, structured};
use crate::cli::{ConnectionArgs, clusters, profile};

/// More than the clients that have peaks.
const CLIENTS_MAX: usize = 10_000;

/// Only clients with details have peaks. This makes room for those of a cluster with 5,000 nodes.
const DETAIL_FACTOR: usize = 8;

/// Clients with a rule of their own in one class. The rule for all others covers the rest.
const NAMED_MAX: usize = 30;

const NODES: &str = "system:node:";

/// The users whose reads an audit policy often leaves out, as that of `init` does.
const NODE_AGENTS: [&str; 3] = [
    "system:node:*",
    "system:kube-proxy",
    "system:serviceaccount:kube-system:kube-proxy",
];

/// The control plane, apart from the controllers' own accounts.
const COMPONENTS: [&str; 4] = [
    "system:apiserver",
    "system:cloud-controller-manager",
    "system:kube-controller-manager",
    "system:kube-scheduler",
];

/// A kind of request, as `Peaks` counts them.
struct Class {
    name: &'static str,
    verbs: &'static str,
    resources: &'static str,
    key: &'static str,
    peak: fn(&Peaks) -> u32,
    /// The smallest burst. client-go's defaults and a starting informer stay below it.
    burst_min: u64,
    /// Whether it limits stored bytes instead of requests.
    is_stored: bool,
}

const CLASSES: [Class; 4] = [
    Class {
        name: "lists",
        verbs: "list",
        resources: r#""*""#,
        key: "user, resource",
        peak: |it| it.lists,
        burst_min: 20,
        is_stored: false,
    },
    Class {
        name: "writes",
        verbs: "create, update, patch, delete, deletecollection",
        resources: r#""*", -leases.coordination.k8s.io, -nodes/status"#,
        key: "user, verb, resource",
        peak: |it| it.writes,
        burst_min: 200,
        is_stored: false,
    },
    Class {
        name: "reads",
        verbs: "get, watch",
        resources: r#""*", -leases.coordination.k8s.io, -nodes/status, -nodes"#,
        key: "user, verb, resource",
        peak: |it| it.reads,
        burst_min: 200,
        is_stored: false,
    },
    Class {
        name: "stored bytes",
        verbs: "create, update, patch",
        resources: r#""*", -leases.coordination.k8s.io, -nodes/status"#,
        key: "user",
        peak: |peaks| peaks.stored_bytes,
        // A few objects of the largest size.
        burst_min: 5 << 20,
        is_stored: true,
    },
];

#[derive(Clone, Debug, clap::Args)]
pub(super) struct SuggestArgs {
    /// The cluster that the rules are for, or * for all. Needed only if there are several.
    #[arg(long, value_name = "NAME")]
    cluster: Option<String>,
    /// Read audit logs instead of asking a gateway: files, directories, or - for standard input.
    #[arg(long, value_name = "FILE", num_args = 1..)]
    audit: Vec<PathBuf>,
    /// How many times its observed peak a client may send. At least 2.
    #[arg(long, default_value_t = 3, value_name = "FACTOR", value_parser = clap::value_parser!(u32).range(2..=1000))]
    headroom: u32,
    /// Output format. Only JSON differs: it has no comments.
    #[arg(short, long, value_enum, default_value = "yaml")]
    output: OutputFormat,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// What was seen of the clients.
struct Observed {
    /// Their peaks leave out the periods in which they were flagged.
    clients: Vec<ClientSummary>,
    /// The peaks of all periods, by client.
    all_peaks: HashMap<String, Peaks>,
    clusters: BTreeSet<String>,
    /// The [`NODE_AGENTS`] whose peaks are unknown.
    unlogged: BTreeSet<&'static str>,
    /// In words.
    source: String,
}

fn peaks_by_client(list: ClientList) -> HashMap<String, Peaks> {
    list.items
        .into_iter()
        .map(|it| (it.client, it.peaks))
        .collect()
}

async fn observe_gateway(connection: &ConnectionArgs) -> Result<Observed, Box<dyn Error>> {
    let admin = connection.open_all()?;
    let path = format!("/admin/v1/clients?limit={CLIENTS_MAX}");
    // In this order, a peak that grows between the calls does not look like a flood.
    let all: ClientList = from_value(admin.get(&path).await?)?;
    let unflagged: ClientList =
        from_value(admin.get(&format!("{path}&withoutFloods=true")).await?)?;
    let first = all.items.iter().map(|it| it.first_seen).min();
    let first =
        first.ok_or("the gateway has seen no client yet; try again later, or use --audit")?;
    let week_ago = clock::wall().as_secs().saturating_sub(7 * 86_400);
    Ok(Observed {
        clients: unflagged.items,
        all_peaks: peaks_by_client(all),
        clusters: clusters::of_gateway(&admin).await?,
        unlogged: BTreeSet::new(),
        source: format!(
            "{} since {}",
            match admin.single() {
                Some(_) => "one gateway's profiles",
                None => "each client's highest peaks on any replica",
            },
            timestamp(first.max(week_ago))
        ),
    })
}

fn observe_log(paths: &[PathBuf]) -> Result<Observed, Box<dyn Error>> {
    let profiles = profile::for_log(DETAIL_FACTOR);
    let mut unlogged = BTreeSet::from(NODE_AGENTS);
    let log = audit_files::replay(paths, |request| {
        let info = &request.info;
        let is_routine = matches!(info.verb_name(), "list" | "watch")
            && info.resource() != "secrets"
            && info.subresource().is_empty();
        // A policy goes by the real caller, so it logs a read with `--as` even if it omits the nodes'.
        if is_routine && !request.is_impersonated {
            unlogged.remove(pattern_of(&request.user.name));
        }
        profiles.record(&request.sample());
    })?;
    let end = profile::close(&profiles, log.to);
    Ok(Observed {
        clients: profiles.clients_without_floods(end, CLIENTS_MAX).items,
        all_peaks: peaks_by_client(profiles.clients(end, CLIENTS_MAX)),
        source: describe(&log),
        clusters: log.clusters,
        unlogged,
    })
}

pub(super) async fn run(args: &SuggestArgs) -> Result<String, Box<dyn Error>> {
    let observed = if args.audit.is_empty() {
        observe_gateway(&args.connection).await?
    } else {
        observe_log(&args.audit)?
    };
    let cluster = clusters::choose(args.cluster.as_deref(), &observed.clusters)?;
    let yaml = document(&observed, &cluster, args.headroom.into());
    if args.output != OutputFormat::Json {
        return Ok(yaml);
    }
    let value: serde_json::Value = serde_saphyr::from_str(&yaml)?;
    Ok(structured(args.output, &value).unwrap_or(yaml))
}

fn document(observed: &Observed, cluster: &str, headroom: u64) -> String {
    let Observed {
        clients,
        source,
        unlogged,
        ..
    } = observed;
    let is_limited = |client: &&ClientSummary| {
        let user = UserInfo {
            name: client.client.clone(),
            ..UserInfo::default()
        };
        !is_control_plane(&user) && !unlogged.contains(pattern_of(&client.client))
    };
    let clients = Vec::from_iter(clients.iter().filter(is_limited));
    // A controller that was idle so far must not be limited either.
    let controllers = ACCOUNTS.iter().map(|name| format!("{USER_PREFIX}{name}"));
    let controllers = Vec::from_iter(controllers);
    let mut unlimited = BTreeSet::from(COMPONENTS);
    unlimited.extend(controllers.iter().map(String::as_str));
    unlimited.extend(unlogged);
    let seconds = Peaks::SECONDS;
    let mut out = format!(
        "# Suggested from {source}.\n\
         # A peak is the most requests for one verb and resource, or the most stored bytes, in {seconds} s.\n\
         # Each limit allows {headroom} times the peak.\n\
         # Heartbeats, leader election and the control plane are not matched.\n\
         # The rules only count. Check them with `sluice rules simulate`, or watch\n\
         # sluice_rule_would_refuse_total, and then change `mode` to `enforce`.\n\
         apiVersion: sluice.io/v1alpha1\n\
         kind: RateRules\n\
         metadata:\n  name: {}\n\
         spec:\n  cluster: {}\n  rules:\n",
        slug(&format!("suggested-{cluster}")),
        quote(cluster),
    );
    for user in unlogged {
        let _ = writeln!(
            out,
            "  # {user} is not limited, because the log lacks its routine reads."
        );
    }
    let mut taken = BTreeSet::new();
    // The log of a kube-apiserver has no sizes.
    let has_sizes = observed
        .clients
        .iter()
        .any(|client| client.stored_bytes > 0);
    for class in CLASSES.iter().filter(|class| has_sizes || !class.is_stored) {
        class.write_floods(&mut out, &clients, &observed.all_peaks, headroom);
        class.write(&mut out, (&clients, &unlimited), headroom, &mut taken);
    }
    out
}

impl Class {
    /// Names the clients whose limit would be higher with the periods in which they were flagged.
    fn write_floods(
        &self,
        out: &mut String,
        clients: &[&ClientSummary],
        all_peaks: &HashMap<String, Peaks>,
        headroom: u64,
    ) {
        let floods = clients.iter().filter_map(|it| {
            let peak = (self.peak)(all_peaks.get(&it.client)?);
            let kept = (self.peak)(&it.peaks);
            // An accepted flood is in the limit, even if its highest period is not.
            let is_accepted = it.anomaly_accepted_at.is_some() && kept >= peak / 2;
            let matters =
                peak > kept && !is_accepted && u64::from(peak) * headroom > self.burst_min;
            matters.then_some((peak, &it.client))
        });
        let mut floods: Vec<_> = floods.collect();
        floods.sort_by_key(|(peak, client)| (std::cmp::Reverse(*peak), *client));
        for (peak, client) in floods.iter().take(NAMED_MAX) {
            let _ = write!(
                out,
                "\n  # {} was flagged for a flood, so its peak of {peak} {} is left out.\n  \
                 # If that load is legitimate, raise its limit.\n",
                quote(client),
                self.name
            );
        }
    }

    fn write(
        &self,
        out: &mut String,
        (clients, unlimited): (&[&ClientSummary], &BTreeSet<&str>),
        headroom: u64,
        taken: &mut BTreeSet<String>,
    ) {
        let mut peaks: BTreeMap<String, (u64, &ClientSummary)> = BTreeMap::new();
        let mut notes = Vec::new();
        for client in clients {
            let name = client.client.as_str();
            let peak = u64::from((self.peak)(&client.peaks));
            let pattern = pattern_of(name).to_owned();
            if peak * headroom <= self.burst_min {
                continue;
            }
            if name.starts_with(NODES) || is_literal(name) {
                let highest = peaks.entry(pattern).or_insert((peak, *client));
                if peak > highest.0 {
                    *highest = (peak, *client);
                }
            } else {
                notes.push(format!(
                    "No pattern selects only {}, whose peak was {peak}.",
                    quote(name)
                ));
            }
        }
        let mut peaks: Vec<_> = peaks.into_iter().collect();
        peaks.sort_by_key(|(_, (peak, _))| std::cmp::Reverse(*peak));
        let unnamed = peaks.get(NAMED_MAX).map(|(_, highest)| *highest);
        let rest = unnamed.map_or(0, |(peak, _)| peak);
        notes.extend(
            unnamed
                .iter()
                .flat_map(|(_, client)| accepted_flood(client)),
        );
        peaks.truncate(NAMED_MAX);
        for (pattern, (peak, client)) in &peaks {
            let mut comments = vec![format!(
                "{} had a peak of {peak} {}.",
                quote(&client.client),
                self.name
            )];
            comments.extend(accepted_flood(client));
            let name = self.unique_name(pattern, taken);
            self.rule(out, &comments, &name, &[quote(pattern)], peak * headroom);
        }
        let excluded = unlimited
            .iter()
            .copied()
            .chain(peaks.iter().map(|it| it.0.as_str()));
        let users: Vec<_> = excluded.map(|it| quote(&format!("-{it}"))).collect();
        notes.insert(
            0,
            format!("The {} of every other client, and of new ones.", self.name),
        );
        self.rule(
            out,
            &notes,
            &slug(self.name),
            &users,
            self.burst_min.max(rest * headroom),
        );
    }

    /// A bucket with twice a period's peak as its burst, refilled by one peak in each period, admits
    /// all that was observed, wherever the periods begin.
    fn rule(
        &self,
        out: &mut String,
        comments: &[String],
        name: &str,
        users: &[String],
        burst: u64,
    ) {
        let Class {
            verbs,
            resources,
            key,
            ..
        } = self;
        let (limit, burst, unit) = if self.is_stored {
            ("storedBytes", burst.div_ceil(1024), "KiB")
        } else {
            ("rate", burst.min(1_000_000), "")
        };
        let per_second = burst.div_ceil(Peaks::SECONDS);
        let comments: String = comments.iter().map(|it| format!("  # {it}\n")).collect();
        let users: String = users.iter().map(|it| format!("      - {it}\n")).collect();
        // Writing into a String cannot fail.
        let _ = write!(
            out,
            "\n{comments}  - name: {name}\n    mode: observe\n    continue: true\n    match:\n      users:\n{users}      \
             verbs: [{verbs}]\n      resources: [{resources}]\n    \
             {limit}: {{ perSecond: {per_second}{unit}, burst: {burst}{unit}, key: [{key}] }}\n"
        );
    }

    fn unique_name(&self, pattern: &str, taken: &mut BTreeSet<String>) -> String {
        let short = pattern
            .trim_start_matches("system:")
            .trim_start_matches("serviceaccount:");
        let base = slug(&format!("{}-of-{short}", self.name));
        let mut name = base.clone();
        let mut number = 1;
        while !taken.insert(name.clone()) {
            number += 1;
            name = format!("{base}-{number}");
        }
        name
    }
}

/// The comments for a rule whose limit follows from the peak of `client`, if that may be a flood's.
fn accepted_flood(client: &ClientSummary) -> Vec<String> {
    let Some(second) = client.anomaly_accepted_at else {
        return Vec::new();
    };
    let name = quote(&client.client);
    let time = timestamp(second);
    vec![
        format!("{name} was flagged for a flood, which has counted as normal since {time}."),
        "This limit may allow that load. If it is not legitimate, lower the limit.".to_owned(),
    ]
}

/// All nodes share their rules.
fn pattern_of(user: &str) -> &str {
    if user.starts_with(NODES) {
        "system:node:*"
    } else {
        user
    }
}

/// Whether a name in a rule's `users` means just that user. Patterns have no escapes.
fn is_literal(name: &str) -> bool {
    let may_be_cut = name.len() + 4 > TEXT_MAX;
    !may_be_cut && !name.contains('*') && !name.starts_with(['-', '!'])
}

/// A DNS label, with room for a number.
fn slug(text: &str) -> String {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric());
    let mut slug = words
        .filter(|it| !it.is_empty())
        .collect::<Vec<_>>()
        .join("-");
    slug.truncate(58);
    slug.trim_end_matches('-').to_ascii_lowercase()
}

/// A double-quoted YAML scalar in printable ASCII, which is also safe in a comment and a terminal.
fn quote(text: &str) -> String {
    let escape = |c: char| match c {
        '"' | '\\' => format!("\\{c}"),
        ' '..='~' => c.to_string(),
        '\0'..='\u{ffff}' => format!("\\u{:04x}", u32::from(c)),
        _ => format!("\\U{:08x}", u32::from(c)),
    };
    format!("\"{}\"", text.chars().map(escape).collect::<String>())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The rules for a log of lists, each with its user and second.
    fn suggested<'a>(lists: impl Iterator<Item = (&'a str, u64)>) -> String {
        let events = lists.enumerate().map(|(id, (user, second))| {
            let time = timestamp(1_793_577_600 + second);
            let event = json!({
                "kind": "Event", "apiVersion": "audit.k8s.io/v1", "level": "Metadata",
                "auditID": id.to_string(), "stage": "ResponseComplete", "verb": "list",
                "requestURI": "/api/v1/pods", "user": {"username": user},
                "objectRef": {"resource": "pods", "apiVersion": "v1"},
                "responseStatus": {"code": 200},
                "requestReceivedTimestamp": time, "stageTimestamp": time,
            });
            format!("{event}\n")
        });
        let log = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&log, String::from_iter(events)).unwrap();
        document(&observe_log(&[log.path().into()]).unwrap(), "*", 3)
    }

    /// The rule for the lists of a client that floods for `seconds`, an hour after the log begins.
    fn rule_after_a_flood_of(seconds: u64) -> String {
        let known = (0..3600).step_by(60).map(|second| ("known", second));
        let flood = (3600..3600 + seconds).flat_map(|second| [("agent", second); 21]);
        let flood = flood.chain([("agent", 3700); 5]);
        let yaml = suggested(known.chain(flood));
        let mut paragraphs = yaml.split("\n\n");
        let rule = paragraphs.find(|text| text.contains("\"agent\""));
        rule.unwrap().to_owned()
    }

    #[test]
    fn add_ons_in_kube_system_are_limited_and_controllers_are_not() {
        let add_on = format!("{USER_PREFIX}kustomize-controller");
        let controller = format!("{USER_PREFIX}job-controller");
        let lists = (0..10).flat_map(|second| [(&*add_on, second), (&*controller, second)]);
        let yaml = suggested(lists);
        assert!(yaml.contains(&format!("- \"{add_on}\"")), "{yaml}");
        assert!(!yaml.contains(&format!("- \"{controller}\"")), "{yaml}");
        assert!(!yaml.contains("*-controller"), "{yaml}");
        for account in ACCOUNTS {
            let exclusion = format!("- \"-{USER_PREFIX}{account}\"");
            assert_eq!(yaml.matches(&exclusion).count(), 3, "{account}");
        }
    }

    #[test]
    fn the_example_exempts_exactly_the_controllers() {
        let example = include_str!("../../../../config/examples/front/rules/limits.yaml");
        let entries = example
            .lines()
            .filter_map(|line| line.split_once(USER_PREFIX));
        assert_eq!(Vec::from_iter(entries.map(|(_, name)| name)), ACCOUNTS);
    }

    #[test]
    fn a_new_clients_flood_is_left_out_or_named_beside_its_rule() {
        let short = rule_after_a_flood_of(900);
        assert!(short.contains("peak of 215 lists is left out"), "{short}");
        assert!(!short.contains("name:"), "{short}");
        let long = rule_after_a_flood_of(3660);
        let comment = "# \"agent\" was flagged for a flood, which has counted as normal since \
                       2026-11-02T02:00:04Z.";
        assert!(long.contains(comment), "{long}");
        assert!(long.contains("name: lists-of-agent"), "{long}");
    }
}
