//! Lists the configured certificates, for the expiry metric.
//!
//! Certificates that only a reload applies are copied, so that a renewed file does not hide the
//! expiry of the one in use while reloads fail. The others are reloaded by the components that use
//! them, so their files are read at each scrape.

use sluice_config::{ClusterSpec, FilePath, GatewayConfig, RuleSet};
use sluice_core::net::file_or_inline::FileOrInline;

use super::lower::file_or_inline;
use crate::snapshot::Certificate;

/// Whether a file takes effect at a reload, or as soon as it changes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Read {
    AtReload,
    Live,
}

/// A configuration key, its file if it is set, and when that file is read.
type ConfiguredFile<'a> = (&'static str, Option<&'a FilePath>, Read);

/// Lists the certificates of the gateway and of every cluster. Blocking.
pub(super) fn list(config: &GatewayConfig, rules: &RuleSet) -> Vec<Certificate> {
    let mut all = Vec::new();
    let mut add = |cluster: &str, (key, file, read): ConfiguredFile<'_>| {
        let Some(mut pem) = file.map(file_or_inline) else {
            return;
        };
        if read == Read::AtReload
            && let Ok(bytes) = pem.read()
        {
            pem = FileOrInline::inline(pem.location().to_owned(), bytes.into());
        }
        let cluster = cluster.to_owned();
        all.push(Certificate { cluster, key, pem });
    };
    for file in gateway_files(config) {
        add("", file);
    }
    for cluster in &rules.clusters {
        for file in cluster_files(&cluster.spec) {
            add(&cluster.metadata.name, file);
        }
    }
    all
}

#[rustfmt::skip]
fn gateway_files(config: &GatewayConfig) -> Vec<ConfiguredFile<'_>> {
    use Read::{AtReload, Live};
    let listen = &config.listen.tls;
    let admin = config.admin.as_ref().map(|it| &it.tls);
    let webhook = config.guard_webhook.as_ref().map(|it| &it.tls);
    let api = config.api.as_ref();
    let limits = config.global_limits.as_ref().and_then(|it| it.tls.as_ref());
    let store = config.metastore.as_ref();
    let etcd = store.and_then(|it| it.etcd.as_ref()?.tls.as_ref());
    let engine = store.and_then(|it| it.engine.as_ref()?.tls.as_ref());
    let replica = store.and_then(|it| it.replica.as_ref()?.tls.as_ref());
    vec![
        ("listen.tls.certFile", Some(&listen.cert_file), AtReload),
        ("listen.tls.clientCAFile", listen.client_ca_file.as_ref(), AtReload),
        ("admin.tls.certFile", admin.map(|it| &it.cert_file), AtReload),
        ("admin.tls.clientCAFile", admin.map(|it| &it.client_ca_file), AtReload),
        ("guardWebhook.tls.certFile", webhook.map(|it| &it.cert_file), AtReload),
        ("guardWebhook.tls.clientCAFile", webhook.map(|it| &it.client_ca_file), AtReload),
        ("api.clientCAFile", api.and_then(|it| it.client_ca_file.as_ref()), AtReload),
        ("globalLimits.tls.certFile", limits.map(|it| &it.cert_file), Live),
        ("globalLimits.tls.caFile", limits.map(|it| &it.ca_file), Live),
        ("metastore.etcd.tls.certFile", etcd.map(|it| &it.cert_file), Live),
        ("metastore.etcd.tls.clientCAFile", etcd.map(|it| &it.client_ca_file), Live),
        ("metastore.engine.tls.certFile", engine.and_then(|it| it.cert_file.as_ref()), Live),
        ("metastore.engine.tls.caFile", engine.map(|it| &it.ca_file), Live),
        ("metastore.replica.tls.certFile", replica.map(|it| &it.cert_file), Live),
        ("metastore.replica.tls.caFile", replica.map(|it| &it.ca_file), Live),
    ]
}

#[rustfmt::skip]
fn cluster_files(spec: &ClusterSpec) -> Vec<ConfiguredFile<'_>> {
    use Read::{AtReload, Live};
    let client_cert = spec.credentials.as_ref().and_then(|it| it.client_cert_file.as_ref());
    let token = spec.credentials.as_ref().and_then(|it| it.token_file.as_ref());
    let front_proxy = spec.clients.front_proxy.as_ref();
    vec![
        ("spec.serving.certFile", spec.serving.as_ref().map(|it| &it.cert_file), AtReload),
        ("spec.clients.clientCAFile", spec.clients.client_ca_file.as_ref(), AtReload),
        ("spec.clients.frontProxy.caFile", front_proxy.map(|it| &it.ca_file), AtReload),
        ("spec.credentials.clientCertFile", client_cert, Live),
        (Certificate::TOKEN, token, Live),
        ("spec.clients.servingCAFile", spec.clients.serving_ca_file.as_ref(), Live),
        ("spec.tls.caFile", spec.tls.as_ref().map(|it| &it.ca_file), Live),
    ]
}
