//! Builds the admin API's responses from the engine.

use std::cmp::Reverse;
use std::time::Duration;

use sluice_core::client_names::{NODES, is_node};

use super::anomaly::Flag;
use super::client::Client;
use super::counts::{Meter, Step, rounded};
use super::engine::{Counters, Engine, PAST_MAX};
use super::history::Periods;
use super::nodes;
use super::report::{
    AgentCount, Baseline, ClientAnomaly, ClientDetail, ClientList, ClientSummary, ClusterCount,
    RowDetail, Series, Traffic,
};
use super::row::{Row, cut};
use super::table::RowsByClient;
use super::timeline::STEP_SECONDS;

/// The engine at one moment.
pub(super) struct Query<'a> {
    pub(super) engine: &'a Engine,
    pub(super) now: Duration,
}

impl<'a> Query<'a> {
    fn rates(&self, meter: &Meter) -> Step {
        let engine = self.engine;
        if engine.settings.is_log {
            let seconds = engine.second.saturating_sub(engine.first_second).max(1);
            Step::from(meter.totals).per(seconds as f32)
        } else {
            meter.rates(self.now)
        }
    }

    /// Sorts heaviest first: by current load, then by all load. Loads are not negative, so their
    /// bits sort as they do.
    fn order(&self, meter: &Meter) -> Reverse<(u32, u64)> {
        Reverse((self.rates(meter).load.to_bits(), meter.totals.load))
    }

    /// Without the group of nodes, whose requests would count twice.
    fn users(&self) -> impl Iterator<Item = &'a Client> + use<'a> {
        let all = self.engine.clients.iter();
        all.filter(|client| !nodes::is_group(client))
    }

    fn user_count(&self) -> u64 {
        let groups = usize::from(self.engine.index.contains_key(NODES));
        self.engine.clients.len().saturating_sub(groups) as u64
    }

    fn rows(&self, client: &'a Client) -> Vec<&'a Row> {
        let rows = client.detail.iter().flat_map(|it| it.rows.values());
        let mut rows: Vec<&'a Row> = rows.map(|row| &**row).collect();
        rows.sort_by_cached_key(|&row| (self.order(&row.meter), row.name()));
        rows
    }

    fn row_details(&self, client: &'a Client) -> Vec<RowDetail> {
        let rows = self.rows(client).into_iter();
        rows.map(|row| row.detail(self.rates(&row.meter))).collect()
    }

    fn clusters(&self, client: &Client) -> Vec<ClusterCount> {
        let mut meters = Vec::from_iter(client.detail.iter().flat_map(|detail| &detail.clusters));
        meters.sort_by_cached_key(|&(name, meter)| (self.order(meter), name));
        let counts = meters.into_iter().map(|(name, meter)| ClusterCount {
            cluster: name.to_string(),
            rate_per_second: rounded(self.rates(meter).requests),
            requests: meter.totals.requests,
            open_watches: meter.open_watches,
        });
        counts.collect()
    }

    fn heaviest(&self, clients: impl Iterator<Item = &'a Client>, limit: usize) -> Vec<&'a Client> {
        let mut ranked: Vec<_> = clients
            .map(|it| ((self.order(&it.meter), &*it.name), it))
            .collect();
        if limit < ranked.len() {
            ranked.select_nth_unstable_by_key(limit, |(rank, _)| *rank);
            ranked.truncate(limit);
        }
        ranked.sort_unstable_by_key(|(rank, _)| *rank);
        ranked.into_iter().map(|(_, client)| client).collect()
    }

    /// Current flags, and for a log the past ones.
    fn flags(&self) -> impl Iterator<Item = (&'a str, &'a Flag)> + use<'a> {
        let engine = self.engine;
        let active = engine
            .active
            .iter()
            .filter_map(move |it| engine.clients.get(*it));
        let current = active.filter_map(|it| Some((&*it.name, it.flag.as_deref()?)));
        current.chain(engine.past.iter().map(|past| (&*past.client, &past.flag)))
    }

    pub(super) fn recent_nodes(&self, within: Duration) -> Vec<String> {
        let since = self.now.saturating_sub(within).as_secs();
        let recent = self.users().filter(|client| client.last_seen >= since);
        let nodes = recent.filter(|client| is_node(&client.name));
        nodes.map(|node| node.name.to_string()).collect()
    }

    pub(super) fn counters(&self) -> Counters {
        Counters {
            clients: self.user_count(),
            anomalous: self.flags().count() as u64,
            ..self.engine.counters
        }
    }

    pub(super) fn clients(&self, limit: usize, periods: Periods) -> ClientList {
        let heaviest = self.heaviest(self.users(), limit);
        ClientList {
            time: self.now.as_secs(),
            total: self.user_count(),
            evicted: self.engine.counters.evicted,
            objects: self.engine.objects.heaviest(None),
            items: heaviest
                .into_iter()
                .map(|it| self.summary(it, periods))
                .collect(),
        }
    }

    fn summary(&self, client: &'a Client, periods: Periods) -> ClientSummary {
        let rates = self.rates(&client.meter);
        let totals = &client.meter.totals;
        let detail = client.detail.as_deref();
        let top = self
            .rows(client)
            .first()
            .map(|row| format!("{} {}", row.verb, row.resource));
        let past = self
            .engine
            .past
            .iter()
            .filter(|it| it.client == client.name);
        let flags = past.map(|it| &it.flag).chain(client.flag.as_deref());
        let worst = flags.max_by(|a, b| a.peak.total_cmp(&b.peak));
        ClientSummary {
            client: client.name.to_string(),
            user_agent: latest_agent(client),
            top_request: top.unwrap_or_default(),
            load: rounded(rates.load),
            rate_per_second: rounded(rates.requests),
            cost_per_second: rounded(rates.cost),
            bytes_per_second: rounded(rates.bytes),
            stored_bytes_per_second: rounded(rates.stored),
            rejected_per_second: rounded(rates.rejected),
            errors_per_second: rounded(rates.errors),
            requests: totals.requests,
            cost: totals.cost,
            bytes: totals.bytes,
            stored_bytes: totals.stored,
            errors: totals.errors,
            rejected: totals.rejected,
            would_reject: totals.would_reject,
            delay_seconds: totals.delay_seconds,
            would_delay_seconds: totals.would_delay_seconds,
            open_watches: client.meter.open_watches,
            sources: detail.map_or(0, |it| it.sources.count()),
            first_seen: client.first_seen,
            last_seen: client.last_seen,
            peaks: detail
                .map(|it| it.timeline.history.peaks(periods))
                .unwrap_or_default(),
            baseline: client
                .baseline(self.engine.second)
                .map(|(basis, level)| Baseline {
                    basis,
                    rate_per_second: rounded(level.rate),
                    load: rounded(level.load),
                }),
            anomaly: worst.map(|it| it.anomaly.clone()),
            anomaly_accepted_at: detail.and_then(|detail| detail.timeline.history.accepted_at()),
        }
    }

    pub(super) fn client(&self, name: &str) -> Option<ClientDetail> {
        let engine = self.engine;
        let client = engine.clients.get(*engine.index.get(cut(name))?)?;
        let timeline = client.detail.as_ref().map(|it| &it.timeline);
        let agents = client.detail.iter().flat_map(|it| &it.agents);
        let mut user_agents: Vec<_> = agents
            .map(|agent| AgentCount {
                user_agent: agent.name.to_string(),
                requests: agent.requests,
            })
            .collect();
        user_agents.sort_by_key(|it| Reverse(it.requests));
        let no_series = || Series {
            step_seconds: STEP_SECONDS,
            points: Vec::new(),
        };
        Some(ClientDetail {
            summary: self.summary(client, Periods::All),
            rows: self.row_details(client),
            clusters: self.clusters(client),
            user_agents,
            pods: client
                .detail
                .iter()
                .flat_map(|detail| detail.pods.heaviest())
                .collect(),
            objects: engine.objects.heaviest(Some(&client.name)),
            recent: timeline.map_or_else(no_series, |it| it.series(engine.second)),
            history: timeline
                .map(|it| it.history.points(engine.second))
                .unwrap_or_default(),
        })
    }

    pub(super) fn traffic(&self) -> Traffic {
        let engine = self.engine;
        let total = &self.engine.total;
        let rates = self.rates(&total.meter);
        let mut recent = total.timeline.series(engine.second);
        for point in &mut recent.points {
            point.latency_seconds = total.latencies.get(point.time);
        }
        let mut flags: Vec<_> = self.flags().collect();
        flags.sort_by(|(_, a), (_, b)| b.peak.total_cmp(&a.peak));
        let anomalies = flags
            .into_iter()
            .take(PAST_MAX)
            .map(|(client, flag)| ClientAnomaly {
                client: client.to_owned(),
                anomaly: flag.anomaly.clone(),
            });
        Traffic {
            time: self.now.as_secs(),
            clients: self.user_count(),
            open_watches: total.meter.open_watches,
            rate_per_second: rounded(rates.requests),
            cost_per_second: rounded(rates.cost),
            rejected_per_second: rounded(rates.rejected),
            errors_per_second: rounded(rates.errors),
            recent,
            history: total.timeline.history.points(engine.second),
            anomalies: anomalies.collect(),
            forecast: total.days.forecast(engine.second, engine.settings.capacity),
        }
    }

    pub(super) fn rows_by_client(&self) -> RowsByClient {
        let detailed = self.users().filter(|it| it.detail.is_some());
        let entries = detailed.map(|client| (client.name.to_string(), self.row_details(client)));
        entries.collect()
    }
}

fn latest_agent(client: &Client) -> String {
    let latest = client.detail.as_ref().and_then(|it| it.agents.first());
    latest
        .map(|agent| agent.name.to_string())
        .unwrap_or_default()
}
