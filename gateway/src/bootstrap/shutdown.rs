//! Graceful shutdown: report not ready, keep serving while load balancers notice, drain the
//! connections, and then close the etcd listener, the audit log and the store.
//!
//! ```text
//! SIGTERM, SIGINT -> /readyz fails -> shutdownDelay -> drain, drainTimeout -> etcd, audit, store
//!                 \------ a second signal closes everything and exits within a second ------/
//! ```
//! After a handover the first two steps are skipped, because the new process already accepts the
//! connections. A forced exit is safe for the store: it can lose responses, but not committed
//! writes.

use std::pin::pin;
use std::time::Duration;

use sluice_core::runtime::{Drain, disk};
use sluice_observe::telemetry::Traces;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::handover::{HandoverRequest, HandoverServer, spawn_successor};
use super::notify::{is_supervised, notify};
use super::process::Process;
use super::sockets::Sockets;
use super::store_service::StoreService;
use super::{BootstrapError, ShutdownSignals};

/// How long shutdown waits for the audit writer. A healthy disk needs milliseconds.
const AUDIT_FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// How long shutdown may take after a second signal. It is enough for a healthy disk, and lets the
/// process exit within a second.
const FORCED_SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);

/// How long the runtime waits for blocking tasks at exit.
const BLOCKING_TASKS_TIMEOUT: Duration = Duration::from_secs(1);

/// How long requests to the embedded API server may take to finish before the data directory is
/// handed over. They take milliseconds, and new connections wait in the kernel's backlog meanwhile.
const STORE_DRAIN_TIMEOUT: Duration = Duration::from_millis(300);

/// How long watches and sessions get when nobody can serve their clients until this process exits.
/// With the exit and the next start, the gap is about a second.
const SHORT_DRAIN: Duration = Duration::from_millis(500);

/// How the process stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ended {
    /// It shut down gracefully.
    Drained,
    /// It shut down gracefully after a new process took over.
    HandedOver,
    /// A forced exit: the signal with this number ended it before the drain finished.
    Cut(u8),
}

/// The result of [`Process::serve`].
pub(super) enum ServeOutcome {
    /// The process has shut down.
    Ended(Ended),
    /// The upgrade failed after the store was closed, so the components must be started again on
    /// these sockets. The task drains the existing connections.
    Restart(Sockets, JoinHandle<()>),
}

/// What started the shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ShutdownCause {
    /// A signal or the admin API.
    Requested,
    HandedOver,
    /// The replica could not be loaded.
    StoreFailed,
}

/// The durations of the shutdown phases.
#[derive(Clone, Copy, Debug)]
pub(super) struct ShutdownTimeouts {
    /// `shutdownDelay`: how long to keep serving after reporting not ready.
    pub(super) delay: Duration,
    /// `drainTimeout`: how long connections get to finish.
    pub(super) drain: Duration,
    /// `singleGateway`: nobody else can take the clients, so the drain is not spread.
    pub(super) is_single: bool,
}

impl Process {
    /// Serves until a shutdown request or a handover, and then shuts down. `spare` holds duplicates
    /// of the listening sockets, for a restart. `announce_start` is called once the store has loaded.
    pub(super) async fn serve(
        mut self,
        signals: &mut ShutdownSignals,
        upgrades: &mut tokio::signal::unix::Signal,
        spare: Sockets,
        mut announce_start: impl FnMut(),
    ) -> Result<ServeOutcome, BootstrapError> {
        let failed_successor = watch::Sender::new(None);
        let mut is_started = !self
            .store
            .as_ref()
            .is_some_and(StoreService::is_load_pending);
        if is_started {
            announce_start();
        }
        let cause = loop {
            tokio::select! {
                biased; // a shutdown takes priority over an upgrade
                _ = signals.next() => break ShutdownCause::Requested,
                () = self.shutdown_requested.cancelled() => break ShutdownCause::Requested,
                loaded = store_loaded(&mut self.store) => {
                    if let Err(error) = loaded {
                        self.shut_down_unless_signalled(ShutdownCause::StoreFailed, spare, signals).await?;
                        return Err(error);
                    }
                    is_started = true;
                    announce_start();
                }
                request = next_request(&mut self.handover) => match request {
                    HandoverRequest::ReleaseStore(released) => {
                        self.release_store().await;
                        // This fails if the new process is gone, and `Aborted` follows.
                        let _ = released.send(());
                    }
                    HandoverRequest::StopAccepting { successor, stopped } => {
                        self.drain.hand_over(self.timeouts.drain);
                        self.stop_admin.cancel();
                        // Otherwise systemd would stop the service when this process exits.
                        if let Some(pid) = successor {
                            notify(&format!("MAINPID={pid}"));
                            let failed = failed_successor.subscribe();
                            let drain = self.drain.clone();
                            tokio::spawn(exit_if_successor_fails(pid, failed, drain));
                        }
                        let _ = stopped.send(());
                        break ShutdownCause::HandedOver;
                    }
                    HandoverRequest::Aborted => {
                        return Ok(ServeOutcome::Restart(spare, self.drain_in_background().await));
                    }
                },
                // A supervisor cannot follow a successor before this process has reported its start.
                Some(()) = upgrades.recv(), if is_started => self.start_upgrade(failed_successor.clone()),
            }
        };
        if cause == ShutdownCause::Requested {
            notify("STOPPING=1");
            self.allow_takeover();
        }
        let ended = self.shut_down_unless_signalled(cause, spare, signals).await;
        ended.map(ServeOutcome::Ended)
    }

    async fn shut_down_unless_signalled(
        self,
        cause: ShutdownCause,
        spare: Sockets,
        signals: &mut ShutdownSignals,
    ) -> Result<Ended, BootstrapError> {
        let drain = self.drain.clone();
        let mut shutting_down = pin!(self.shut_down(cause, spare));
        let signal = tokio::select! {
            biased; // a second signal interrupts the graceful shutdown
            signal = signals.next() => signal,
            done = &mut shutting_down => return done.map(|()| cause.ended()),
        };
        tracing::warn!(
            alive = drain.alive(),
            "second signal received; closing the remaining connections"
        );
        drain.cut_now();
        match tokio::time::timeout(FORCED_SHUTDOWN_TIMEOUT, shutting_down).await {
            Ok(done) => done?,
            Err(_) => {
                tracing::warn!(
                    "exiting without closing the store; it will be recovered at the next start"
                );
            }
        }
        Ok(Ended::Cut(signal))
    }

    /// Drains the connections and closes the components, each after those that use it.
    async fn shut_down(
        mut self,
        cause: ShutdownCause,
        spare: Sockets,
    ) -> Result<(), BootstrapError> {
        let mut budget = self.timeouts.drain;
        if cause == ShutdownCause::Requested {
            let withdrawn = crate::publish::withdraw(self.publisher);
            tokio::join!(
                serve_while_unready(&self.drain, self.timeouts.delay),
                withdrawn
            );
            if self.timeouts.is_single {
                budget = budget.min(SHORT_DRAIN);
                tokio::spawn(close_streams_after(budget, self.drain.clone()));
            }
        }
        if cause == ShutdownCause::StoreFailed {
            // It was never ready, so it has few clients, and its error must not wait for them.
            budget = budget.min(SHORT_DRAIN);
            self.timeouts.drain = budget;
        }
        tracing::info!(?budget, "draining");
        self.drain.start(budget);
        self.gateway.await?;
        // A socket keeps listening while any duplicate is open. Close them all, so that new clients
        // are refused and try another replica instead of waiting in the backlog.
        if let Some(handover) = &self.handover {
            handover.withdraw(spare.gateway_address());
        }
        drop(spare);
        let drained = self.drain.finish(self.timeouts.drain).await;
        if drained.cut > 0 {
            let cut = drained.cut;
            tracing::warn!(cut, "drain timed out; closed the remaining connections");
        }
        self.stop_background.cancel();
        // The apiservers need the etcd listener until their last request has drained.
        if let Some(store) = &mut self.store {
            store.stop_serving().await?;
        }
        self.stop_admin.cancel();
        if let Some(admin) = self.admin {
            admin.await?;
        }
        let recorder = self.recorder;
        tokio::task::spawn_blocking(move || recorder.flush(AUDIT_FLUSH_TIMEOUT)).await?;
        let saving = async { tokio::join!(self.profiles.save(), self.report.save()) };
        if tokio::time::timeout(disk::TIMEOUT, saving).await.is_err() {
            tracing::warn!("stateDir does not respond; the latest profiles and counts may be lost");
        }
        close_traces(self.traces).await;
        self.telemetry.close();
        if let Some(store) = self.store {
            store.close().await;
        }
        tracing::info!("ended");
        Ok(())
    }

    /// Lets a new process take over during the shutdown. If it needs the store, it has to wait
    /// until this process exits.
    fn allow_takeover(&mut self) {
        let drain = self.drain.clone();
        let budget = self.timeouts.drain;
        let admin = self.stop_admin.clone();
        if let Some(handover) = &mut self.handover {
            handover.handle_in_background(move || {
                drain.hand_over(budget);
                admin.cancel();
            });
        }
    }

    /// Handles SIGUSR2: starts a new process, if `upgradeSocket` is configured.
    fn start_upgrade(&self, failed: watch::Sender<Option<i32>>) {
        if self.handover.is_none() {
            tracing::warn!(
                "SIGUSR2 ignored: an upgrade requires `upgradeSocket` in the configuration file"
            );
        } else if let Err(error) = spawn_successor(failed) {
            tracing::error!(%error, "cannot start the new process");
        }
    }

    /// Stops everything that uses the store and closes it, which unlocks the data directory.
    async fn release_store(&mut self) {
        tracing::info!("handing the data directory over to the new process");
        self.stop_background.cancel();
        let drain = self.drain.clone();
        let serves_api = self.serves_api;
        let etcd = async {
            if let Some(store) = &mut self.store {
                // The task logs its own errors.
                let _ = store.stop_serving().await;
            }
        };
        let gateway = async {
            // Without the embedded API server, the gateway keeps serving requests.
            if serves_api {
                drain.hand_over(STORE_DRAIN_TIMEOUT);
                drain.finish(STORE_DRAIN_TIMEOUT).await;
            }
        };
        tokio::join!(etcd, gateway);
        if let Some(store) = self.store.take() {
            store.close().await;
        }
        tracing::info!("released the data directory");
    }

    /// Stops accepting connections before a restart, and drains the existing ones in the
    /// background. The sockets stay open through their duplicates.
    async fn drain_in_background(self) -> JoinHandle<()> {
        self.drain.hand_over(self.timeouts.drain);
        self.stop_background.cancel();
        self.stop_admin.cancel();
        // It matters only that the listeners have stopped, not how.
        let _ = self.gateway.await;
        if let Some(admin) = self.admin {
            let _ = admin.await;
        }
        tokio::spawn(async move {
            self.drain.finish(self.timeouts.drain).await;
            let recorder = self.recorder;
            let _ = tokio::task::spawn_blocking(move || recorder.flush(AUDIT_FLUSH_TIMEOUT)).await;
            let _ = tokio::time::timeout(disk::TIMEOUT, self.report.save()).await;
            close_traces(self.traces).await;
            self.telemetry.close();
        })
    }
}

/// Closes the long-running requests that the drain's schedule has left, such as followed logs.
/// Other requests still get the whole `drainTimeout`.
async fn close_streams_after(budget: Duration, drain: Drain) {
    tokio::time::sleep(budget).await;
    // All connections share this token.
    drain.connection().closing.cancel();
}

/// Cuts the drain short if the process that took over fails. It is a child of this one, so systemd
/// notices the failure, and restarts the service, only when both are gone.
async fn exit_if_successor_fails(pid: i32, mut failed: watch::Receiver<Option<i32>>, drain: Drain) {
    if is_supervised() && failed.wait_for(|it| *it == Some(pid)).await.is_ok() {
        drain.finish(SHORT_DRAIN).await;
    }
}

/// Flushes the remaining spans. This blocks while the runtime sends them, so it needs its own
/// thread.
async fn close_traces(traces: Option<Traces>) {
    if let Some(traces) = traces {
        // The exporter logs its own errors.
        let _ = tokio::task::spawn_blocking(move || traces.close()).await;
    }
}

impl ShutdownCause {
    fn ended(self) -> Ended {
        match self {
            ShutdownCause::Requested | ShutdownCause::StoreFailed => Ended::Drained,
            ShutdownCause::HandedOver => Ended::HandedOver,
        }
    }
}

/// Waits for the new process's next request, or forever without an upgrade socket.
///
/// Cancel safe.
async fn next_request(handover: &mut Option<HandoverServer>) -> HandoverRequest {
    match handover {
        Some(handover) => handover.next().await,
        None => std::future::pending().await,
    }
}

/// Waits for the end of the store's load, or forever if none is running.
///
/// Cancel safe.
async fn store_loaded(store: &mut Option<StoreService>) -> Result<(), BootstrapError> {
    match store {
        Some(store) => store.loaded().await,
        None => std::future::pending().await,
    }
}

/// Fails the readiness check and keeps serving for `delay`, so that load balancers can react.
async fn serve_while_unready(drain: &Drain, delay: Duration) {
    drain.leave();
    tracing::info!(?delay, "reporting not ready; still serving requests");
    tokio::select! {
        biased; // a handover or a second signal ends the delay early
        () = drain.started() => {}
        () = tokio::time::sleep(delay) => {}
    }
}

/// Stops the runtime without letting a stuck blocking task delay the exit.
pub(super) fn shut_down(runtime: tokio::runtime::Runtime, result: &Result<Ended, BootstrapError>) {
    match result {
        Ok(Ended::Cut(_)) => runtime.shutdown_background(),
        Ok(Ended::Drained | Ended::HandedOver) | Err(_) => {
            runtime.shutdown_timeout(BLOCKING_TASKS_TIMEOUT)
        }
    }
}
