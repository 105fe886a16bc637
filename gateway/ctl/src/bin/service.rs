//! The addresses and ports of a Service, which may not be available any more.

use serde_json::Value;
use sluice_kube::fields::{items, text};

use super::batch::Key;
use super::plan::SERVICE;
use super::prepare::remove;
use super::report::Note;

/// Gives up the address or port in a field that the apiserver has rejected, so that it allocates
/// another. Returns `None` for any other field.
pub(super) fn release_allocation(service: &mut Value, field: &str) -> Option<Note> {
    if field.starts_with("spec.clusterIP") {
        let old = text(service, "/spec/clusterIP").to_owned();
        let is_released = old != "None" && remove(service, "/spec", &["clusterIP", "clusterIPs"]);
        return is_released.then_some(Note::NewIp(old));
    }
    if field == HEALTH_PORT {
        let old = service.pointer("/spec/healthCheckNodePort")?.as_u64()?;
        remove(service, "/spec", &["healthCheckNodePort"]);
        return Some(Note::NewPort(old));
    }
    let index = field
        .strip_prefix("spec.ports[")?
        .strip_suffix("].nodePort")?;
    let ports = service.pointer_mut("/spec/ports")?.as_array_mut()?;
    let old = ports.get(index.parse::<usize>().ok()?)?;
    let old = old.get("nodePort")?.as_u64()?;
    // TCP and UDP can share a port.
    for port in ports {
        if port.get("nodePort").and_then(Value::as_u64) == Some(old) {
            remove(port, "", &["nodePort"]);
        }
    }
    Some(Note::NewPort(old))
}

/// If this port is taken, the apiserver returns a 500 that names no field.
pub(super) const HEALTH_PORT: &str = "spec.healthCheckNodePort";

fn external_addresses(object: &Value) -> impl Iterator<Item = &str> {
    let all = items(object, "/status/loadBalancer/ingress").iter();
    let all = all.flat_map(|it| [text(it, "/ip"), text(it, "/hostname")]);
    all.filter(|it| !it.is_empty())
}

/// Names the external addresses of `saved` that `live` neither has nor asks for.
pub(super) fn lost_addresses(key: &Key, saved: &Value, live: Option<&Value>) -> Option<Note> {
    let wishes = live.unwrap_or(saved);
    let annotations = wishes.pointer("/metadata/annotations");
    let annotations = annotations.and_then(Value::as_object).into_iter().flatten();
    let annotations = annotations.filter_map(|(_, value)| value.as_str());
    let mut kept: Vec<&str> = annotations.flat_map(|it| it.split(',')).collect();
    kept.push(text(wishes, "/spec/loadBalancerIP"));
    kept.extend(live.into_iter().flat_map(external_addresses));
    let lost =
        external_addresses(saved).filter(|address| kept.iter().all(|kept| kept.trim() != *address));
    let lost = Some(Vec::from_iter(lost).join(", ")).filter(|it| !it.is_empty())?;
    match key.group_kind() {
        SERVICE => Some(Note::AddressLost(lost)),
        // Most Ingresses share the address of their controller.
        ("networking.k8s.io", "Ingress") => Some(Note::AddressMayChange(lost)),
        _ => None,
    }
}
