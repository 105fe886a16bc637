//! `GET /admin/v1/status`: what needs attention, for `sluice status` and the dashboard.
//!
//! It is derived from the other routes' responses. The same code therefore runs in a gateway on its
//! own routes, and in a client on the merged routes of all replicas. A route that fails does not
//! hide the other sections.

#![expect(missing_docs, reason = "the names are those of the JSON fields")]

mod coverage;
mod errors;
mod etcd;
mod mass_deletions;
mod memory;
mod overload;
mod section;
mod sections;

use axum::http::StatusCode;
use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::coverage::{Balancer, BalancerKind, Coverage, Responder};
pub use self::section::SectionName;
use crate::replicas;

/// The health of a gateway, or of all its replicas.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Health {
    pub needs_attention: bool,
    readiness: Vec<Readiness>,
    pub sections: Vec<Section>,
}

impl Health {
    /// Adds a line, and its section if that is new.
    pub fn add(&mut self, name: SectionName, line: Line) {
        self.needs_attention |= line.needs_attention;
        if let Some(section) = self.sections.iter_mut().find(|known| known.name == name) {
            section.lines.push(line);
            section.lines.sort_by_key(|line| !line.needs_attention);
        } else {
            let lines = vec![line];
            self.sections.push(Section { name, lines });
        }
    }

    /// Turns the problems that `is_excused` selects into notes.
    pub fn excuse(&mut self, is_excused: impl Fn(&Line) -> bool) {
        for section in &mut self.sections {
            for line in &mut section.lines {
                line.needs_attention &= !is_excused(line);
            }
            section.lines.sort_by_key(|line| !line.needs_attention);
        }
        self.needs_attention = self.sections.iter().any(Section::needs_attention);
    }
}

#[derive(Serialize, JsonSchema)]
pub struct Readiness {
    /// The replica.
    pub name: String,
    /// Null if it is ready.
    pub problem: Option<String>,
    /// Null if it does not respond.
    version: Option<String>,
}

impl Readiness {
    /// `config` is the response of that route, from this replica or merged.
    pub fn new(name: String, problem: Option<String>, config: &Value) -> Self {
        let merged = config.get("versions");
        let version = merged.map_or(config.get("version"), |all| all.get(&name));
        Readiness {
            name,
            problem,
            version: version.and_then(Value::as_str).map(str::to_owned),
        }
    }
}

#[derive(Serialize, JsonSchema)]
pub struct Section {
    #[schemars(with = "String")]
    pub name: SectionName,
    /// The problems come first.
    pub lines: Vec<Line>,
}

impl Section {
    pub fn needs_attention(&self) -> bool {
        self.lines.iter().any(|line| line.needs_attention)
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Line {
    pub text: String,
    pub needs_attention: bool,
    /// What to do about it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fix: Option<String>,
    /// Only the client that derives the status uses it.
    #[serde(default, skip_serializing)]
    #[schemars(skip)]
    pub cause: Option<Cause>,
}

/// The problems that need not hold up a rolling restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Cause {
    Trip,
    /// Errors of the last minutes, which may have passed.
    RecentErrors,
    /// The replicas have different `globalLimits`.
    GlobalLimits,
    /// The cluster's load balancer reaches an apiserver.
    Bypass,
    /// A writer would be held back for an apiserver's memory, but that only observes.
    ObservedWriter,
}

/// How the line about a latched guard begins. A client finds the lines of earlier releases by it.
pub fn latch_prefix(cluster: &str, guard: &str) -> String {
    format!("guard {guard} of {cluster} has reached its limit: ")
}

impl Line {
    pub fn new(needs_attention: bool, text: impl Into<String>) -> Self {
        Line {
            text: text.into(),
            needs_attention,
            fix: None,
            cause: None,
        }
    }

    pub fn problem(text: impl Into<String>, fix: impl Into<String>) -> Self {
        Line::new(true, text).with_fix(fix)
    }

    fn unreadable(error: &serde_json::Error) -> Self {
        Line::new(true, format!("unexpected response: {error}"))
    }

    fn with_fix(self, fix: impl Into<String>) -> Self {
        let fix = Some(fix.into());
        Line { fix, ..self }
    }

    fn with_cause(self, cause: Option<Cause>) -> Self {
        Line { cause, ..self }
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Problem {
    /// The section of `/admin/v1/status`.
    #[schemars(with = "String")]
    pub section: SectionName,
    #[serde(flatten)]
    pub line: Line,
}

/// Why a route gave no response.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct ReadError {
    /// `None` if the gateway was not reached.
    pub code: Option<StatusCode>,
    pub message: String,
}

impl ReadError {
    /// Whether the route is unknown to the gateway, turned off, or closed to the caller's role.
    fn is_unavailable(&self) -> bool {
        matches!(
            self.code,
            Some(StatusCode::NOT_FOUND | StatusCode::FORBIDDEN)
        )
    }
}

/// The routes below `/admin/v1/`.
pub trait Routes {
    fn read(&self, route: &str) -> impl Future<Output = Result<Value, ReadError>> + Send;
}

/// Reads the routes and describes them. `config` is the response of that route.
pub async fn collect(routes: &impl Routes, config: Value, readiness: Vec<Readiness>) -> Health {
    collect_with(routes, config, readiness, &[]).await
}

/// As [`collect`], for a caller that has sent requests through the load balancers.
pub async fn collect_with(
    routes: &impl Routes,
    config: Value,
    readiness: Vec<Readiness>,
    balancers: &[Balancer],
) -> Health {
    let sections = Box::pin(collect_sections(routes, config, readiness));
    let (mut health, response) = tokio::join!(sections, routes.read("coverage"));
    // A bypass is harmless only if the gateways say that they enforce nothing.
    let known = response.as_ref().ok().map(Coverage::deserialize);
    let enforces = known.and_then(Result::ok).is_none_or(|read| read.enforces);
    for balancer in balancers {
        health.add(SectionName::Balancers, balancer.line(enforces));
    }
    if !response.as_ref().is_err_and(ReadError::is_unavailable) {
        for line in describe(&response, |read| coverage::lines(&read, balancers)) {
            health.add(SectionName::ViaSluice, line);
        }
    }
    health
}

async fn collect_sections(
    routes: &impl Routes,
    config: Value,
    readiness: Vec<Readiness>,
) -> Health {
    let (problems, endpoints, overload, breakers, cache, store, errors, traffic) = tokio::join!(
        routes.read("problems"),
        routes.read("endpoints"),
        routes.read("overload"),
        routes.read("breakers"),
        routes.read("cache"),
        routes.read("metastore"),
        routes.read("errors"),
        routes.read("traffic"),
    );
    let mut missing = replicas::missing(&config);
    missing.extend(problems.iter().flat_map(replicas::missing));
    let mut replicas = sections::replicas(&readiness, missing);
    replicas.extend(describe(&problems, |_: Value| Vec::new()));
    let mut apiservers = describe(&endpoints, sections::apiservers);
    apiservers.extend(describe(&overload, sections::overload));
    let mut etcd = etcd::lines(routes, &overload).await;
    etcd.extend(describe(&store, sections::metastore));
    let mut problems = sections::problems(&problems.unwrap_or_default());
    let may_restart = problems
        .iter()
        .all(|(name, _)| *name != SectionName::Reload);
    let reload = describe(&Ok(config), |read| sections::reload(read, may_restart));
    let breakers = describe(&breakers, |list| sections::breakers(&list));
    let cache = describe(&cache, sections::cache);
    let errors = describe(&errors, errors::lines);
    let traffic = describe(&traffic, sections::clients);
    let unmonitored = etcd::why_unmonitored(&overload, &problems);
    let all = [
        (SectionName::Replicas, replicas, "none"),
        (SectionName::Apiservers, apiservers, "none"),
        (SectionName::Reload, reload, "none"),
        (SectionName::Breakers, breakers, "all closed"),
        (SectionName::Cache, cache, "nothing is cached"),
        (SectionName::Etcd, etcd, unmonitored),
        (SectionName::Errors, errors, "none in 5 minutes"),
        (SectionName::Access, Vec::new(), "no problem found"),
        (SectionName::Host, Vec::new(), "no problem found"),
        (SectionName::Deletions, Vec::new(), "no problem found"),
        (SectionName::Clients, traffic, "nothing unusual"),
    ];
    let sections = all.map(|(name, mut lines, if_empty)| {
        let own = problems.extract_if(.., |(section, _)| *section == name);
        lines.extend(own.map(|(_, line)| line));
        lines.sort_by_key(|line| !line.needs_attention);
        if lines.is_empty() {
            lines.push(Line::new(false, if_empty));
        }
        Section { name, lines }
    });
    let mut health = Health {
        needs_attention: sections.iter().any(Section::needs_attention),
        readiness,
        sections: sections.into(),
    };
    // These sections appear only if a gateway reports them.
    for (name, line) in problems {
        health.add(name, line);
    }
    health
}

fn describe<T: DeserializeOwned>(
    response: &Result<Value, ReadError>,
    lines: impl FnOnce(T) -> Vec<Line>,
) -> Vec<Line> {
    match response.as_ref().map(T::deserialize) {
        Ok(Ok(response)) => lines(response),
        Ok(Err(error)) => vec![Line::unreadable(&error)],
        Err(error) => vec![Line::new(
            !error.is_unavailable(),
            format!("unknown: {error}"),
        )],
    }
}
