//! Lists the configured certificates, for the expiry metric.
//!
//! Those that a reload applies are copied, so that a renewed file does not hide the expiry of the
//! certificate in use while reloads fail. The others follow their files, and are read at each scrape.

use sluice_config::{ClusterSpec, FilePath, GatewayConfig, RuleSet};
use sluice_core::net::material::Material;

use super::lower::material;
use crate::snapshot::Certificate;

/// Whether a reload applies a file, or its user follows it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Read {
    AtReload,
    Live,
}

type Named<'a> = (&'static str, Option<&'a FilePath>, Read);

/// Blocking.
pub(super) fn list(process: &GatewayConfig, rules: &RuleSet) -> Vec<Certificate> {
    let mut all = Vec::new();
    let mut add = |cluster: &str, (key, file, read): Named<'_>| {
        let Some(mut pem) = file.map(material) else {
            return;
        };
        if read == Read::AtReload
            && let Ok(bytes) = pem.read()
        {
            pem = Material::inline(pem.place().to_owned(), bytes.into());
        }
        let cluster = cluster.to_owned();
        all.push(Certificate { cluster, key, pem });
    };
    for named in of_process(process) {
        add("", named);
    }
    for cluster in &rules.clusters {
        for named in of_cluster(&cluster.spec) {
            add(&cluster.metadata.name, named);
        }
    }
    all
}

#[rustfmt::skip]
fn of_process(process: &GatewayConfig) -> Vec<Named<'_>> {
    use Read::{AtReload, Live};
    let listen = &process.listen.tls;
    let admin = process.admin.as_ref().map(|it| &it.tls);
    let webhook = process.guard_webhook.as_ref().map(|it| &it.tls);
    let api = process.api.as_ref();
    let limits = process.global_limits.as_ref().and_then(|it| it.tls.as_ref());
    let store = process.metastore.as_ref();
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
fn of_cluster(spec: &ClusterSpec) -> Vec<Named<'_>> {
    use Read::{AtReload, Live};
    let own = spec.credentials.as_ref().and_then(|it| it.client_cert_file.as_ref());
    let token = spec.credentials.as_ref().and_then(|it| it.token_file.as_ref());
    let front_proxy = spec.clients.front_proxy.as_ref();
    vec![
        ("spec.serving.certFile", spec.serving.as_ref().map(|it| &it.cert_file), AtReload),
        ("spec.clients.clientCAFile", spec.clients.client_ca_file.as_ref(), AtReload),
        ("spec.clients.frontProxy.caFile", front_proxy.map(|it| &it.ca_file), AtReload),
        ("spec.credentials.clientCertFile", own, Live),
        (Certificate::TOKEN, token, Live),
        ("spec.clients.servingCAFile", spec.clients.serving_ca_file.as_ref(), Live),
        ("spec.tls.caFile", spec.tls.as_ref().map(|it| &it.ca_file), Live),
    ]
}
