//! The clients of `sluice traffic`: what each sends, and the responses that it has counted.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::select_all;
use http::{Method, StatusCode};
use parking_lot::Mutex;
use serde_json::json;
use sluice_core::runtime::clock;
use sluice_kube::{Collection, Encoding, Error, Event, Request};
use tokio::time::{MissedTickBehavior, interval};

use super::SECOND;
use super::gateway::{CONFIGMAPS, DevGateway, GROUP, GatewayError, NAMESPACE};
use crate::direct_api::Api;

/// Together 50 lists a second, which profiles flag as a flood. A single loop would be too slow for
/// that on a busy machine.
const FLOOD_LOOPS: usize = 5;
const FLOOD_PERIOD: Duration = Duration::from_millis(100);

const WATCH_SECONDS: u64 = 300;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Response(StatusCode),
    WatchEvent,
    /// A timeout, or a response that cannot be read.
    Failure,
}

struct Client {
    name: &'static str,
    api: Api,
    counts: Mutex<BTreeMap<Outcome, u32>>,
}

pub(super) struct Clients([Client; 4]);

impl Clients {
    pub(super) fn new(gateway: &DevGateway) -> Result<Self, GatewayError> {
        let [jane, reader, writer, watcher] = ["jane", "reader", "writer", "watcher"].map(|name| {
            let counts = Mutex::default();
            let api = gateway.client(name, GROUP);
            api.map(|api| Client { name, api, counts })
        });
        Ok(Clients([jane?, reader?, writer?, watcher?]))
    }

    pub(super) async fn send_until_disconnected(&self) {
        let [jane, reader, writer, watcher] = &self.0;
        let mut loops = vec![
            reader.repeat(SECOND, Client::list_cached).boxed_local(),
            writer.repeat(SECOND / 2, Client::write).boxed_local(),
            watcher.repeat(SECOND, Client::watch).boxed_local(),
        ];
        loops.extend(
            (0..FLOOD_LOOPS).map(|_| jane.repeat(FLOOD_PERIOD, Client::list).boxed_local()),
        );
        select_all(loops).await;
    }

    /// One line with the counts since the last call.
    pub(super) fn take_summary(&self) -> String {
        self.0.each_ref().map(Client::take_summary).join("   ")
    }
}

impl Client {
    /// Calls `step` once in each period, until the connection fails. It ignores `Retry-After`, as
    /// the clients that cause floods do.
    async fn repeat(&self, period: Duration, step: impl AsyncFn(&Self) -> Result<(), Error>) {
        let mut ticks = interval(period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            match step(self).await {
                Ok(()) => {}
                Err(Error::Unreachable(_)) => return,
                Err(error) => {
                    self.count(error.status().map_or(Outcome::Failure, Outcome::Response))
                }
            }
        }
    }

    async fn list(&self) -> Result<(), Error> {
        self.send(Request::get(CONFIGMAPS.collection(NAMESPACE)))
            .await
    }

    /// Accepts any version, as an informer's first list does.
    async fn list_cached(&self) -> Result<(), Error> {
        let request = Request::get(CONFIGMAPS.collection(NAMESPACE));
        self.send(request.param("resourceVersion", 0)).await
    }

    async fn write(&self) -> Result<(), Error> {
        let patch = json!({"data": {"time": clock::wall().as_millis().to_string()}});
        let request = Request::new(Method::PATCH, CONFIGMAPS.object(NAMESPACE, "settings-0"));
        self.send(request.body("application/merge-patch+json", patch.to_string().into()))
            .await
    }

    /// Lists and then watches, as an informer does.
    async fn watch(&self) -> Result<(), Error> {
        let collection = Collection::new(CONFIGMAPS.collection(NAMESPACE), Encoding::Json);
        let client = self.api.client();
        let version = client.list(&collection).await?.list.resource_version;
        self.count(Outcome::Response(StatusCode::OK));
        let mut watch = client.watch(&collection, &version, WATCH_SECONDS).await?;
        self.count(Outcome::Response(StatusCode::OK));
        while let Some(event) = watch.next().await? {
            if !matches!(event, Event::Bookmark(_)) {
                self.count(Outcome::WatchEvent);
            }
        }
        Ok(())
    }

    async fn send(&self, request: Request) -> Result<(), Error> {
        let response = self.api.client().send(request).await?;
        self.count(Outcome::Response(response.status));
        Ok(())
    }

    fn count(&self, outcome: Outcome) {
        *self.counts.lock().entry(outcome).or_default() += 1;
    }

    fn take_summary(&self) -> String {
        let counts = std::mem::take(&mut *self.counts.lock());
        if counts.is_empty() {
            return format!("{}: -", self.name);
        }
        let counts = counts.into_iter().map(|(outcome, count)| match outcome {
            Outcome::Response(status) => format!("{} x{count}", status.as_u16()),
            Outcome::WatchEvent => format!("event x{count}"),
            Outcome::Failure => format!("failed x{count}"),
        });
        format!("{}: {}", self.name, Vec::from_iter(counts).join(", "))
    }
}
