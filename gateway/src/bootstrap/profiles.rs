//! Connects client profiles to the process: their settings, their timer and their file in
//! `stateDir`.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use parking_lot::Mutex;
use sluice_config::GatewayConfig;
use sluice_core::runtime::clock;
use sluice_observe::profile::{Counters, Profiles, Settings};
use sluice_observe::telemetry::{Reading, Telemetry};
use tokio::time::{MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;

use crate::admin::{self, AdminHandles};

const FILE: &str = "profiles.json";

/// A crash or a live upgrade loses at most this much history.
const SAVE_EVERY: Duration = Duration::from_secs(300);

const TICK_EVERY: Duration = Duration::from_millis(500);

/// Events arrive in batches, so each one-second bucket is closed this much later.
const TICK_LAG: Duration = Duration::from_millis(250);

/// The client profiles, and the file that they are saved in.
#[derive(Clone)]
pub(super) struct SavedProfiles {
    pub(super) profiles: Profiles,
    is_enabled: bool,
    /// The lock prevents concurrent saves.
    file: Option<Arc<Mutex<PathBuf>>>,
}

impl SavedProfiles {
    pub(super) fn open(config: &GatewayConfig, is_dev: bool) -> Self {
        let configured = &config.profiles;
        let settings = Settings {
            factor: configured.anomaly.factor.get().get() as f32,
            min_load: configured.anomaly.min_load.get().get() as f32,
            capacity: configured.capacity.map(|it| f64::from(it.get().get())),
            // The sample flood is there from the start, and must stay flagged while somebody reads on.
            accepts_initial_load_early: !is_dev,
            ..Settings::default()
        };
        let profiles = Profiles::new(settings);
        let directory = config.state_dir.as_ref().filter(|_| configured.enabled);
        let file = directory.map(|it| it.as_path().join(FILE));
        if let Some(file) = &file {
            restore(&profiles, file);
        }
        SavedProfiles {
            profiles,
            is_enabled: configured.enabled,
            file: file.map(|it| Arc::new(Mutex::new(it))),
        }
    }

    /// Starts the timer, registers the metrics, and returns the admin routes.
    pub(super) fn serve(
        &self,
        telemetry: &Telemetry,
        stop: &CancellationToken,
    ) -> Router<AdminHandles> {
        if self.is_enabled {
            self.register_metrics(telemetry);
            tokio::spawn(
                stop.child_token()
                    .run_until_cancelled_owned(self.clone().run()),
            );
        }
        admin::clients::routes(self.if_enabled())
    }

    pub(super) fn if_enabled(&self) -> Option<Profiles> {
        self.is_enabled.then(|| self.profiles.clone())
    }

    fn register_metrics(&self, telemetry: &Telemetry) {
        let observe = |name, value: fn(Counters) -> u64| {
            let profiles = self.profiles.clone();
            telemetry.observe(name, move || {
                Reading::unlabelled(Some(value(profiles.counters())))
            });
        };
        observe("sluice_profile_clients", |it| it.clients);
        observe("sluice_profile_evictions_total", |it| it.evicted);
        observe("sluice_profile_anomalous_clients", |it| it.anomalous);
        observe("sluice_profile_anomalies_total", |it| it.anomalies);
    }

    async fn run(self) {
        let mut ticks = interval(TICK_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        // Apart from the ticks, which must go on while the disk hangs.
        let mut saving = std::pin::pin!(async {
            loop {
                sleep(SAVE_EVERY).await;
                self.save().await;
            }
        });
        loop {
            tokio::select! {
                _ = ticks.tick() => self.profiles.tick(clock::wall().saturating_sub(TICK_LAG)),
                () = &mut saving => {}
            }
        }
    }

    pub(super) async fn save(&self) {
        let Some(file) = self.file.clone() else {
            return;
        };
        let profiles = self.profiles.clone();
        let write = move || {
            let path = file.lock();
            if let Err(error) = sluice_core::atomic_file::write(&path, &profiles.save()) {
                tracing::warn!(path = %path.display(), %error, "cannot save the client profiles");
            }
        };
        // It fails only when the runtime is shutting down.
        let _ = tokio::task::spawn_blocking(write).await;
    }
}

/// Loads the saved history. An unreadable file does not prevent the start, and is renamed so that
/// it is not overwritten.
fn restore(profiles: &Profiles, path: &Path) {
    let restored = match std::fs::read(path) {
        Ok(saved) => profiles.restore(&saved, clock::wall()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error.to_string()),
    };
    if let Err(error) = restored {
        let aside = path.with_extension("json.unreadable");
        let moved_to = std::fs::rename(path, &aside)
            .ok()
            .map(|()| aside.display().to_string());
        tracing::warn!(path = %path.display(), error, moved_to, "cannot read the saved client profiles; starting without history");
    }
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, Method, Uri};
    use sluice_core::context::RequestId;
    use sluice_core::identity::UserInfo;
    use sluice_core::request::RequestInfo;
    use sluice_observe::audit::{Event, Sink as _};

    use super::*;
    use crate::bootstrap::dev::{DevOptions, prepare};

    fn list_by_jane() -> Event {
        let uri = Uri::from_static("/api/v1/pods");
        let user = UserInfo {
            name: "jane".into(),
            ..UserInfo::default()
        };
        Event {
            info: RequestInfo::parse(&Method::GET, &uri, &HeaderMap::new()).ok(),
            user: Some(Arc::new(user)),
            code: 200,
            ..Event::new(RequestId(1), clock::wall(), ([127, 0, 0, 1], 1).into())
        }
    }

    #[test]
    fn only_the_development_server_flags_its_first_flood_beyond_ten_minutes() {
        let dir = tempfile::tempdir().unwrap();
        let options = DevOptions {
            dir: dir.path().into(),
            api_port: 1,
            etcd_port: 2,
            admin_port: 3,
        };
        let files = prepare(&options, &[]);
        let loaded = sluice_config::load(&files.unwrap().config).unwrap();
        for is_dev in [true, false] {
            let profiles = SavedProfiles::open(&loaded.process, is_dev).profiles;
            let mut sink = profiles.sink();
            let mut list = list_by_jane();
            for _ in 0..15 * 60 * 25 {
                list.received += Duration::from_millis(40);
                sink.event(&list);
            }
            assert_eq!(profiles.counters().anomalous, u64::from(is_dev));
        }
    }
}
