//! Sends requests through the site's load balancers, to see who responds.

use futures_util::future::join_all;
use http::HeaderValue;
use sluice_admin_api::status::{Balancer, BalancerKind, Responder};
use sluice_core::status::ORIGIN_HEADER;
use sluice_proxy::upstream::APISERVERS_ONLY;

use crate::kubeconfig::{Balancers, RecordedApiservers};
use crate::{AdminClientError, ConnectionArgs};

/// Each has its own connection, so a balancer that takes three backends in turn shows them all.
const ATTEMPTS: usize = 3;

pub(super) async fn ask_all(
    connection: &ConnectionArgs,
) -> Result<Vec<Balancer>, AdminClientError> {
    let own = connection.balancers()?;
    let of_site = own.addresses.iter();
    let of_site = of_site.map(|address| ask(&own, address.to_string(), BalancerKind::Site));
    let has_own = !own.addresses.is_empty();
    let of_cluster = Box::pin(ask_control_plane_endpoint(connection, has_own));
    let (mut all, of_cluster) = tokio::join!(join_all(of_site), of_cluster);
    all.extend(of_cluster);
    Ok(all)
}

async fn ask_control_plane_endpoint(
    connection: &ConnectionArgs,
    has_own_balancers: bool,
) -> Option<Balancer> {
    let site = connection.site().ok()??;
    let url = RecordedApiservers::read(&site.dir).control_plane_url();
    let url = url.filter(|_| !connection.names_replicas())?;
    let trust = Balancers {
        certificate_authority: site.dir.join("tls/cluster-ca.crt"),
        tls_server_name: url.host().to_owned(),
        ..Balancers::default()
    };
    let kind = if site.lists_replicas && !has_own_balancers {
        BalancerKind::Cluster
    } else {
        BalancerKind::Unrelated
    };
    let address = url.to_string().replace("https://", "");
    Some(ask(&trust, address, kind).await)
}

async fn ask(trust: &Balancers, address: String, kind: BalancerKind) -> Balancer {
    let attempts = join_all((0..ATTEMPTS).map(|_| responder(trust, &address))).await;
    let mut responder = attempts.into_iter().max().unwrap_or(Responder::Gateway);
    // The gateway has responded to those by itself.
    if responder == Responder::Gateway {
        match trust.request(&address, None).await {
            Ok(response) if response.status().is_server_error() => {
                responder = Responder::Nobody(response.status().to_string());
            }
            // A cluster may reject anonymous requests.
            Ok(_) => {}
            Err(error) => responder = Responder::Nobody(error.to_string()),
        }
    }
    let file = trust.certificate_authority.display();
    Balancer {
        address,
        kind,
        responder,
        missing_authority: trust.lacks_authority().then(|| file.to_string()),
    }
}

async fn responder(trust: &Balancers, address: &str) -> Responder {
    let header = (APISERVERS_ONLY, HeaderValue::from_static("true"));
    match trust.request(address, Some(header)).await {
        Ok(response) if response.headers().contains_key(ORIGIN_HEADER) => Responder::Gateway,
        Ok(response) if response.headers().contains_key("audit-id") => Responder::Apiserver,
        Ok(response) => Responder::Nobody(format!(
            "{} came from neither a gateway nor an apiserver",
            response.status()
        )),
        Err(error) => Responder::Nobody(error.to_string()),
    }
}
