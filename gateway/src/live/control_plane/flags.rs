//! Reads flags from the apiservers' mirror pods, for clusters that serve no `/flagz`.

use sluice_kube::{Client, Collection, Encoding, Error, Path};
use sluice_objects::raw;

use super::objects::Pod;

const PODS: &str = "/api/v1/namespaces/kube-system/pods";

/// The name of each pod, with the values of these flags. A flag that is not set is empty.
pub(in crate::live) async fn apiserver_flags<const N: usize>(
    client: Client<'_>,
    flags: [&str; N],
) -> Result<Vec<(String, [String; N])>, Error> {
    let pods = Collection::new(Path::fixed(PODS), Encoding::Json);
    let pods = pods.labels("component=kube-apiserver");
    let mut found = Vec::new();
    for item in &client.list(&pods).await?.list.items {
        let pod: Pod = raw::typed(item)?;
        let mut containers = pod.spec.containers.iter();
        if let Some(container) = containers.find(|container| container.name == "kube-apiserver") {
            let values = flags.map(|flag| container.flag(flag).unwrap_or_default().to_owned());
            found.push((pod.metadata.name, values));
        }
    }
    Ok(found)
}
