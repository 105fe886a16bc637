//! Breakers: list, trip, reset, ramp. Changes go through [`AdminHandles::manual`], which saves and
//! shares them; those of endpoints get there through a handle.

use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::extract::rejection::ExtensionRejection;
use axum::extract::{FromRequestParts, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use serde::{Deserialize, Deserializer};
use sluice_admin_api::breakers::{BreakerItem, HeartbeatsWord};
use sluice_admin_api::syntax::{PatternKind, unmatchable_pattern};
use sluice_core::runtime::clock;
use sluice_core::status::Refusal;
use sluice_policy::breakers::{
    Action, BreakerError, BreakerFilter, BreakerRow, BreakerTerms, Breakers, Heartbeats, Scope,
    Target,
};
use sluice_ratelimit::{Percent, Ramp};

use super::access::Caller;
use super::answer::{bad_request, duration, items, json, read, refusal, refuse};
use super::handles::AdminChange;
use super::hints::Hint;
use super::{AdminHandles, hints};

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct TripBody {
    scope: Target,
    name: String,
    reason: String,
    duration: Option<String>,
    #[serde(default)]
    heartbeats: HeartbeatsWord,
    #[serde(default, deserialize_with = "filter_list")]
    verbs: Vec<String>,
    #[serde(default, deserialize_with = "filter_list")]
    resources: Vec<String>,
    #[serde(default, deserialize_with = "filter_list")]
    namespaces: Vec<String>,
    #[serde(default, deserialize_with = "filter_list")]
    user_agents: Vec<String>,
    #[serde(default)]
    allow_users: Vec<String>,
    #[serde(default)]
    allow_groups: Vec<String>,
    #[serde(default)]
    stop_admins: bool,
    #[serde(default, deserialize_with = "filter_list")]
    clusters: Vec<String>,
    #[serde(default, deserialize_with = "filter_list")]
    sources: Vec<String>,
    #[serde(default)]
    close_watches: bool,
}

fn filter_list<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    let message = "a filter is null (list what to reject, or leave it out to reject everything)";
    Option::deserialize(from)?.ok_or_else(|| serde::de::Error::custom(message))
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct ResetBody {
    scope: Target,
    name: String,
    #[serde(default)]
    reason: String,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct RampBody {
    scope: Target,
    name: String,
    /// In per cent.
    from: u8,
    over: String,
    #[serde(default)]
    reason: String,
}

/// What a handler acts on.
pub(super) struct Context {
    handles: AdminHandles,
    caller: Caller,
}

impl FromRequestParts<AdminHandles> for Context {
    type Rejection = ExtensionRejection;

    async fn from_request_parts(
        parts: &mut Parts,
        handles: &AdminHandles,
    ) -> Result<Self, Self::Rejection> {
        let Extension(caller) = Extension::<Caller>::from_request_parts(parts, handles).await?;
        Ok(Context {
            handles: handles.clone(),
            caller,
        })
    }
}

pub(super) async fn list(State(handles): State<AdminHandles>) -> Response {
    let endpoints = handles.endpoint_breakers.list();
    let breakers = handles.live.breakers();
    let now = clock::now();
    let others = breakers.list(now).into_iter().map(|breaker| {
        let terms = breakers.terms(breaker.scope, &breaker.name, now);
        (BreakerRow::from(breaker), terms)
    });
    let all = others.chain(endpoints.into_iter().map(|row| (row, None)));
    let item = |(row, terms): (BreakerRow, Option<BreakerTerms>)| BreakerItem {
        row,
        heartbeats: terms
            .as_ref()
            .and_then(|it| (it.heartbeats == Heartbeats::Stop).then_some(HeartbeatsWord::Stop)),
        filter: terms.map(|it| it.filter).unwrap_or_default(),
    };
    items(&all.map(item).collect::<Vec<_>>())
}

pub(super) async fn trip(context: Context, headers: HeaderMap, body: Body) -> Response {
    let answered = async { context.trip(read(body).await?).await }.await;
    answered.unwrap_or_else(|it| refusal(it, &headers))
}

pub(super) async fn reset(context: Context, headers: HeaderMap, body: Body) -> Response {
    let answered = async { context.reset(read(body).await?).await }.await;
    answered.unwrap_or_else(|it| refusal(it, &headers))
}

pub(super) async fn ramp(context: Context, headers: HeaderMap, body: Body) -> Response {
    let answered = async { context.ramp(read(body).await?).await }.await;
    answered.unwrap_or_else(|it| refusal(it, &headers))
}

impl TripBody {
    fn terms(&self, by: &str) -> Result<BreakerTerms, Refusal> {
        if self.reason.trim().is_empty() {
            return Err(bad_request(
                "reason: must not be empty; it is returned to clients",
            ));
        }
        let filter = BreakerFilter {
            verbs: self.verbs.clone(),
            resources: self.resources.clone(),
            namespaces: self.namespaces.clone(),
            user_agents: self.user_agents.clone(),
            allow_users: self.allow_users.clone(),
            allow_groups: self.allow_groups.clone(),
            stop_admins: self.stop_admins,
            clusters: self.clusters.clone(),
            sources: self.sources.clone(),
            close_watches: self.close_watches,
        };
        filter.check().map_err(bad_request)?;
        // Not part of that check, which stored trips must pass too.
        if let Some(problem) = unmatchable(PatternKind::Namespace, &self.namespaces).next() {
            return Err(bad_request(format!("namespaces: {problem}")));
        }
        if self.scope == Target::Cluster && !self.clusters.is_empty() {
            return Err(bad_request(
                "clusters: this breaker is for one cluster already; remove the filter",
            ));
        }
        if self.scope == Target::Endpoint && filter != BreakerFilter::default() {
            return Err(bad_request(
                "an endpoint is drained of all requests; remove the filters",
            ));
        }
        let heartbeats = match self.heartbeats {
            HeartbeatsWord::Spare => Heartbeats::Spare,
            HeartbeatsWord::Stop => Heartbeats::Stop,
        };
        Ok(BreakerTerms::new(&self.reason, by, heartbeats, filter))
    }

    fn lasting(&self) -> Result<Option<Duration>, Refusal> {
        let text = self.duration.as_deref();
        let lasting = text.map(|it| duration("duration", it)).transpose()?;
        if lasting.is_some_and(|it| it.is_zero()) {
            return Err(bad_request(
                "duration: must not be zero; leave it out to trip until reset",
            ));
        }
        Ok(lasting)
    }
}

fn unmatchable(kind: PatternKind, terms: &[String]) -> impl Iterator<Item = String> {
    terms.iter().filter_map(move |term| {
        let (message, help) = unmatchable_pattern(kind, term)?;
        Some(format!("{message}; {help}"))
    })
}

impl Context {
    async fn trip(&self, body: TripBody) -> Result<Response, Refusal> {
        let by = &self.caller.user.name;
        let terms = body.terms(by)?;
        let lasting = body.lasting()?;
        // An error, because this trip would replace one that works.
        let control = &self.handles.control;
        if let Some(problem) = control.unmatchable_term(&body.verbs, &body.resources) {
            return Err(bad_request(problem));
        }
        let scope = body.scope;
        let name = &body.name;
        let clusters = control.clusters();
        let mut warnings = Vec::new();
        let changed = if scope == Target::Endpoint {
            let endpoints = &self.handles.endpoint_breakers;
            let tripped = endpoints.trip(name, &body.reason, lasting, by);
            tripped.map(|of_drain| warnings.extend(of_drain))
        } else if let Some(unknown) = body.clusters.iter().find(|name| !clusters.contains(name)) {
            Err(BreakerError::unknown("cluster", unknown, clusters))
        } else {
            let manual = &self.handles.manual;
            self.ensure_exists(scope, name)
                .and_then(|()| Ok(manual.trip(scope, name, lasting, &terms)?))
                .map(|replaced| warnings.extend(replaced))
        };
        let hint = self.hint(scope, name, &terms.filter);
        // Only warnings, because a user can have any name.
        let name_term = std::slice::from_ref(name);
        for list in [
            name_term,
            &body.user_agents,
            &body.allow_users,
            &body.allow_groups,
        ] {
            warnings.extend(unmatchable(PatternKind::Text, list));
        }
        let stops_heartbeats = terms.heartbeats == Heartbeats::Stop;
        if !stops_heartbeats && self.is_aimed_at_leases(scope, name, &terms.filter) {
            let text = "lease renewals still pass; --stop-heartbeats rejects them too, which ends leader election and node heartbeats";
            warnings.push(text.to_owned());
        }
        let until = body.duration.as_ref();
        let until = until.map_or("until reset".to_owned(), |text| format!("for {text}"));
        let mut change = self.change("breaker.trip", scope, name, &body.reason);
        change.how = match terms.filter.describe(stops_heartbeats).as_str() {
            "" => until,
            filter => format!("{until} ({filter})"),
        };
        self.finish("tripped", change, changed, hint, warnings)
            .await
    }

    async fn reset(&self, body: ResetBody) -> Result<Response, Refusal> {
        let scope = body.scope;
        let name = &body.name;
        let changed = if scope == Target::Endpoint {
            self.handles.endpoint_breakers.reset(name)
        } else {
            let by = &self.caller.user.name;
            let filter = BreakerFilter::default();
            let terms = BreakerTerms::new("", by, Heartbeats::Spare, filter);
            let reset = self
                .handles
                .manual
                .change(scope, name, Action::Reset, &terms);
            reset.map_err(BreakerError::from)
        };
        let patterns = self.covering_patterns(scope, name);
        let changed = changed.map_err(|error| with_patterns(error, &patterns));
        let change = self.change("breaker.reset", scope, name, &body.reason);
        self.finish("reset", change, changed, None, patterns).await
    }

    /// Names the other breakers that apply to a client, which a change of its own leaves open.
    fn covering_patterns(&self, scope: Target, name: &str) -> Vec<String> {
        let open = self.handles.live.breakers().list(clock::now()).into_iter();
        open.filter(|breaker| (scope, breaker.scope) == (Target::Client, Scope::Client))
            .map(|breaker| breaker.name)
            .filter(|pattern| pattern != name && Breakers::names_client(pattern, name))
            .map(|pattern| {
                format!(
                    "the breaker {pattern:?} applies to {name} until you ramp or reset that name"
                )
            })
            .collect()
    }

    async fn ramp(&self, body: RampBody) -> Result<Response, Refusal> {
        let from = Percent::new(body.from)
            .ok_or_else(|| bad_request("from: must be a percentage from 0 to 100"))?;
        let over = duration("over", &body.over)?;
        let scope = body.scope;
        let name = &body.name;
        let by = &self.caller.user.name;
        let ramp = Ramp { from, over };
        let changed = if scope == Target::Endpoint {
            self.handles.endpoint_breakers.ramp(name, ramp, by)
        } else {
            self.ensure_exists(scope, name)
                .and_then(|()| self.handles.manual.ramp(scope, name, ramp, by))
        };
        let mut change = self.change("breaker.ramp", scope, name, &body.reason);
        change.how = format!("from {}% over {}", body.from, body.over);
        let patterns = self.covering_patterns(scope, name);
        let changed = changed.map_err(|error| with_patterns(error, &patterns));
        self.finish("ramping", change, changed, None, patterns)
            .await
    }

    /// A typing error in the name of a cluster or rule must not look like a tripped breaker.
    fn ensure_exists(&self, scope: Target, name: &str) -> Result<(), BreakerError> {
        let known: Vec<String> = match scope {
            Target::Cluster => self.handles.control.clusters(),
            Target::Rule => {
                let flows = (self.handles.flows)();
                flows.iter().map(|it| it.counts.rule.to_string()).collect()
            }
            _ => return Ok(()),
        };
        if known.iter().any(|it| it == name) {
            return Ok(());
        }
        Err(BreakerError::unknown(scope.as_str(), name, known))
    }

    fn hint(&self, scope: Target, name: &str, filter: &BreakerFilter) -> Option<Hint> {
        let profiles = (scope == Target::Client).then(|| (self.handles.profiles)());
        profiles.and_then(|it| hints::of_client(&it, name, filter))
    }

    fn is_aimed_at_leases(&self, scope: Target, name: &str, filter: &BreakerFilter) -> bool {
        if filter.resources.is_empty() && scope == Target::Client {
            return hints::floods_leases(&(self.handles.profiles)(), name);
        }
        let mut resources = filter.resources.iter();
        resources.any(|resource| hints::plural(resource) == "leases")
    }

    /// One change of one breaker, as it is audited.
    fn change(&self, action: &'static str, scope: Target, name: &str, reason: &str) -> AdminChange {
        let target = format!("{}/{name}", scope.as_str());
        self.caller.change(action, &target, reason)
    }

    /// Audits the change, waits until it is saved and shared, and responds.
    async fn finish(
        &self,
        verb: &str,
        mut change: AdminChange,
        changed: Result<(), BreakerError>,
        hint: Option<Hint>,
        mut warnings: Vec<String>,
    ) -> Result<Response, Refusal> {
        let message = format!("{verb} {} {}", change.target, change.how);
        change.outcome = changed.as_ref().copied().map_err(ToString::to_string);
        let changed = changed.map_err(|error| answer_fault(&error));
        if let Err(error) = &changed {
            change.code = error.code;
        }
        self.handles.audit.record(&change);
        changed?;
        let by = &*change.who.name;
        let reason = &*change.reason;
        tracing::info!(change = message.trim_end(), by, reason, "breaker updated");
        let kept = self.handles.manual.keep().await;
        warnings.extend(kept.warnings.iter().map(ToString::to_string));
        warnings.splice(..0, hint.iter().map(|it| it.text().to_owned()));
        let mut status = serde_json::json!({
            "kind": "Status",
            "apiVersion": "v1",
            "metadata": {},
            "status": "Success",
            "message": message.trim_end(),
            "code": StatusCode::OK.as_u16(),
            "saved": kept.saved,
            "shared": kept.shared,
            "warnings": warnings,
        });
        if let (Some(Hint::UnknownClient(text)), Some(fields)) = (hint, status.as_object_mut()) {
            fields.insert("unknownClient".to_owned(), text.into());
        }
        Ok(json(&status))
    }
}

/// An operator who finds no breaker of a client's own has probably met one of these `patterns`.
fn with_patterns(error: BreakerError, patterns: &[String]) -> BreakerError {
    match error {
        BreakerError::NotFound(text) if !patterns.is_empty() => {
            BreakerError::NotFound(format!("{text}; {}", patterns.join("; ")))
        }
        other => other,
    }
}

fn answer_fault(fault: &BreakerError) -> Refusal {
    let (code, reason) = match fault {
        BreakerError::NotFound(_) => (StatusCode::NOT_FOUND, "NotFound"),
        BreakerError::Conflict(_) => (StatusCode::CONFLICT, "Conflict"),
    };
    refuse(code, reason, fault.to_string())
}
