//! Automatic client breakers: trips the clients that a policy reports, and releases them by ramp.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use sluice_core::identity::UserInfo;
use sluice_policy::flow::{Heartbeats, LiveState, Scope, Trip};
use sluice_policy::overload::Overload;
use sluice_ratelimit::{Percent, Ramp};

use crate::admin::{AdminChange, AuditSink};

/// The user that automatic changes are audited as.
const AUTHOR: &str = "system:sluice";

/// Open at once. Operators must still be able to trip breakers of their own.
const OPEN_MAX: usize = 32;

/// A breaker expires this long after its ramp is due, in case this process has gone by then.
const EXPIRY_MARGIN: Duration = Duration::from_secs(10);

struct Tripped {
    client: String,
    release_at: Instant,
    ramp_over: Duration,
}

pub(super) struct AutomaticBreakers {
    live: Arc<LiveState>,
    audit: Arc<dyn AuditSink>,
    tripped: Vec<Tripped>,
}

impl AutomaticBreakers {
    pub(super) fn new(live: Arc<LiveState>, audit: Arc<dyn AuditSink>) -> Self {
        AutomaticBreakers {
            live,
            audit,
            tripped: Vec::new(),
        }
    }

    pub(super) fn trip_excessive(&mut self, overload: &Overload, now: Instant) {
        let settings = overload.settings();
        let Some(terms) = settings.client_breakers else {
            return;
        };
        for (user, multiple) in overload.excessive_clients(now) {
            // A star would match other clients, and an operator's decision stands.
            if user.name.contains('*')
                || self.tripped.len() >= OPEN_MAX
                || self
                    .author_of(&user.name, now)
                    .is_some_and(|it| it != AUTHOR)
            {
                continue;
            }
            let reason = format!(
                "asked for {multiple} times its fair share during overload (OverloadPolicy {})",
                settings.name
            );
            let trip = Trip {
                reason: reason.clone(),
                lasting: Some(terms.open_for + EXPIRY_MARGIN),
                by: AUTHOR.to_owned(),
                heartbeats: Heartbeats::Spare,
            };
            let outcome = self
                .live
                .breakers()
                .trip(Scope::Client, &user.name, trip, now);
            if outcome.is_ok() {
                self.tripped.retain(|it| it.client != user.name);
                self.tripped.push(Tripped {
                    client: user.name.clone(),
                    release_at: now + terms.open_for,
                    ramp_over: terms.ramp_over,
                });
            }
            let how = format!("for {:?}", terms.open_for);
            self.record("breaker.trip", &user.name, how, reason, outcome);
        }
    }

    pub(super) fn release_due(&mut self, now: Instant) {
        let due: Vec<_> = self
            .tripped
            .extract_if(.., |it| it.release_at <= now)
            .collect();
        for Tripped {
            client, ramp_over, ..
        } in due
        {
            if self.author_of(&client, now).as_deref() != Some(AUTHOR) {
                continue;
            }
            let ramp = Ramp {
                from: Percent::new(5).expect("5 is a percentage"),
                over: ramp_over,
            };
            let outcome = self
                .live
                .breakers()
                .ramp(Scope::Client, &client, ramp, AUTHOR, now);
            let how = format!("from 5% over {ramp_over:?}");
            self.record(
                "breaker.ramp",
                &client,
                how,
                "automatic release".to_owned(),
                outcome,
            );
        }
    }

    fn author_of(&self, client: &str, now: Instant) -> Option<String> {
        let mut open = self.live.breakers().list(now).into_iter();
        let found = open.find(|it| it.scope == Scope::Client && it.name == client);
        found.map(|it| it.by)
    }

    fn record(
        &self,
        action: &'static str,
        client: &str,
        how: String,
        reason: String,
        outcome: Result<(), impl ToString>,
    ) {
        let outcome = outcome.map_err(|error| error.to_string());
        tracing::warn!(
            action,
            ?client,
            how,
            reason,
            ?outcome,
            "automatic client breaker"
        );
        self.audit.record(&AdminChange {
            who: Arc::new(UserInfo {
                name: AUTHOR.to_owned(),
                ..UserInfo::default()
            }),
            from: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
            action,
            target: format!("client/{client}"),
            how,
            reason,
            outcome,
        });
    }
}
