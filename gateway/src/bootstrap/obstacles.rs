//! Notices that the apiservers reject the gateway or that its serving certificate has expired, and
//! sends its clients away.
//!
//! ```text
//!   rejected --5 s--+
//!                   +--> checks fail --7 s--> clients move --10 s, 30 s, ...--> those that came back move
//!   expired --------+
//! ```
//! The gateway keeps serving whoever connects, as far as it can.

use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use sluice_core::runtime::clock;
use sluice_proxy::listener::TlsSource;
use sluice_proxy::upstream::Access;
use tokio::time::sleep_until;

use super::gauges;
use super::process::Process;
use super::reachability::REPEAT_MAX;
use crate::admin::Probe;
use crate::serving::{Obstacle, Serving};
use crate::snapshot::RoutingSnapshot;

/// A starting apiserver can reject a valid credential for a moment. A rejection is checked again
/// every two seconds, so this takes three in a row.
const REJECTED_AFTER: Duration = Duration::from_secs(5);

/// By default, HAProxy takes a backend out within six seconds.
const FIRST_MOVE_AFTER: Duration = Duration::from_secs(7);

/// A slower load balancer sends clients back. Nodes get a second chance before they turn `NotReady`.
const REPEAT_MIN: Duration = Duration::from_secs(10);

impl Process {
    /// Starts the monitor. The single gateway sends its clients away too, since its load balancer
    /// may have the apiservers as backups. Those of the embedded API server have nowhere to go.
    pub(super) fn monitor_obstacles(
        &self,
        snapshot: &Arc<ArcSwap<RoutingSnapshot>>,
        tls: Arc<TlsSource>,
    ) {
        if self.serves_api {
            return;
        }
        let reported = self.serving.clone();
        self.health.register("certificate", Probe::Ready, move || {
            if reported.is_expired() {
                Err(Obstacle::CertificateExpired.to_string())
            } else {
                Ok(())
            }
        });
        let snapshot = Arc::clone(snapshot);
        let drain = self.drain.clone();
        let mut monitor = Monitor::new(self.serving.clone());
        let stop = self.stop_background.child_token();
        tokio::spawn(stop.run_until_cancelled_owned(async move {
            loop {
                let clusters = gauges::clusters(&snapshot.load());
                let verdict = Verdict::of(clusters.into_iter().map(|cluster| cluster.access()));
                let is_expired = tls.has_expired(clock::wall());
                if let Some(obstacle) = monitor.observe(verdict, is_expired, clock::now()) {
                    tracing::warn!("{obstacle}; asking clients to reconnect elsewhere");
                    drain.move_clients();
                }
                sleep_until(clock::next_second().into()).await;
            }
        }));
    }
}

/// How the apiservers treat the gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Verdict {
    Accepted,
    /// They are down, or have not been asked yet.
    Unknown,
    Rejected,
}

impl Verdict {
    /// The best of all clusters, because a load balancer takes a replica out for all or for none.
    fn of(clusters: impl Iterator<Item = Option<Access>>) -> Self {
        let verdicts = clusters.map(|access| match access {
            Some(Access::Accepted) => Verdict::Accepted,
            Some(Access::Unchecked) | None => Verdict::Unknown,
            Some(Access::Rejected(_)) => Verdict::Rejected,
        });
        verdicts.min().unwrap_or(Verdict::Accepted)
    }
}

struct Monitor {
    serving: Serving,
    rejected_since: Option<Instant>,
    /// Set while there is an obstacle.
    next_move: Option<Move>,
}

struct Move {
    due: Instant,
    /// From this move to the one after it.
    pause: Duration,
}

impl Monitor {
    fn new(serving: Serving) -> Self {
        Monitor {
            serving,
            rejected_since: None,
            next_move: None,
        }
    }

    /// Updates [`Serving`]. Returns the obstacle if the clients should move now.
    fn observe(&mut self, verdict: Verdict, is_expired: bool, now: Instant) -> Option<Obstacle> {
        self.serving.set_expired(is_expired);
        self.observe_verdict(verdict, now);
        let obstacle = match self.serving.obstacle() {
            // A shutdown moves the clients on its own schedule.
            Some(Obstacle::Stopping) => return None,
            Some(obstacle) => obstacle,
            None => {
                if self.next_move.take().is_some() {
                    tracing::info!("this gateway can serve again");
                }
                return None;
            }
        };
        let next = self.next_move.get_or_insert_with(|| {
            tracing::error!("{obstacle}; /healthz and /readyz fail on the client port");
            Move {
                due: now + FIRST_MOVE_AFTER,
                pause: REPEAT_MIN,
            }
        });
        if now < next.due {
            return None;
        }
        next.due = now + next.pause;
        next.pause = REPEAT_MAX.min(next.pause * 3);
        Some(obstacle)
    }

    fn observe_verdict(&mut self, verdict: Verdict, now: Instant) {
        match verdict {
            Verdict::Accepted => {
                self.rejected_since = None;
                self.serving.set_rejected(false);
            }
            // A confirmed rejection stays, or each restart of the apiservers would bring clients back.
            Verdict::Unknown => self.rejected_since = None,
            Verdict::Rejected => {
                let since = *self.rejected_since.get_or_insert(now);
                if now >= since + REJECTED_AFTER {
                    self.serving.set_rejected(true);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Accepted, Rejected, Unknown};
    use super::*;

    /// The seconds in which the checks fail, and those at which clients move. Each phase has its
    /// seconds, its verdict, and whether the certificate has expired.
    fn simulate(phases: &[(usize, Verdict, bool)]) -> (Vec<u64>, Vec<u64>) {
        let serving = Serving::default();
        let mut monitor = Monitor::new(serving.clone());
        let start = clock::now();
        let mut failing = Vec::new();
        let mut moves = Vec::new();
        let each_second = phases
            .iter()
            .flat_map(|phase| std::iter::repeat_n(phase, phase.0));
        for (second, (_, verdict, is_expired)) in (0..).zip(each_second) {
            let now = start + Duration::from_secs(second);
            moves.extend(monitor.observe(*verdict, *is_expired, now).map(|_| second));
            failing.extend(serving.obstacle().map(|_| second));
        }
        (failing, moves)
    }

    #[test]
    fn an_outage_and_the_rejections_of_starting_apiservers_are_no_obstacle() {
        let restart = [(600, Unknown, false), (5, Rejected, false)];
        let phases = [&restart[..], &restart, &[(60, Accepted, false)]].concat();
        assert_eq!(simulate(&phases), (vec![], vec![]));
    }

    #[test]
    fn a_lasting_rejection_fails_the_checks_and_then_moves_clients_less_and_less_often() {
        let (failing, moves) = simulate(&[(800, Rejected, false), (600, Accepted, false)]);
        assert_eq!(failing, Vec::from_iter(5..800));
        assert_eq!(moves, [12, 22, 52, 142, 412, 712]);
    }

    #[test]
    fn a_rejection_outlasts_a_restart_of_the_apiservers() {
        let phases = [
            (6, Rejected, false),
            (3, Unknown, false),
            (2, Rejected, false),
            (9, Accepted, false),
        ];
        assert_eq!(simulate(&phases), (Vec::from_iter(5..11), vec![]));
    }

    #[test]
    fn an_expired_certificate_fails_the_checks_until_it_is_renewed() {
        let phases = [(10, Accepted, true), (60, Accepted, false)];
        assert_eq!(simulate(&phases), (Vec::from_iter(0..10), vec![7]));
    }

    #[test]
    fn one_cluster_does_not_take_the_gateway_from_the_others() {
        let rejected = Some(Access::Rejected(String::new()));
        let verdict = |other| Verdict::of([rejected.clone(), other].into_iter());
        assert_eq!(verdict(Some(Access::Accepted)), Accepted);
        assert_eq!(verdict(None), Unknown);
        assert_eq!(verdict(rejected.clone()), Rejected);
    }
}
