//! Prints a cluster's RBAC objects and admission policy, and compares them with the site's copies.
//!
//! None of this needs a key, so it works in a clone. There the gateway's user is the one to which
//! the site's `rbac.yaml` grants its roles.

#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use serde_json::Value;
use sluice_config::{Loaded, for_host};
use sluice_core::shell::shell_word;
use sluice_core::text_file;
use sluice_ctl::clusters;

use super::{CheckError, block_on};
use crate::control;
use crate::direct_api::text;
use crate::live::{Needs, admission, identity, rights};

const RBAC: &str = "rbac.yaml";
pub(in crate::cli) const ADMISSION: &str = "admission.yaml";

/// The label that all printed objects have, as a JSON pointer.
const PART_OF: &str = "/metadata/labels/app.kubernetes.io~1part-of";

pub(super) fn rbac(file: &Path, cluster: Option<&str>) -> Result<String, CheckError> {
    let (loaded, needs) = load(file, cluster)?;
    let Loaded { process, rules } = &loaded;
    let name = &needs.spec.name;
    let token = needs.spec.credentials.token_file.as_ref();
    let has_token = token.is_some_and(|token| token.read().is_ok());
    if has_token || identity::expected_user(&needs.spec).is_some() {
        return Ok(block_on(control::live::rbac(process, rules, name))??);
    }
    // The file does not say which of several clusters it is for.
    if rules.clusters.len() > 1 {
        return Err(CheckError::UnknownUser(name.clone()));
    }
    let copy = file.with_file_name(RBAC);
    let user = read(&copy).and_then(|objects| bound_user(&objects));
    let user = user.ok_or(CheckError::UnrecordedUser(copy))?;
    Ok(rights::manifest(&needs.roles, &user).map_err(control::live::CheckError::from)?)
}

pub(super) fn admission(file: &Path, cluster: Option<&str>) -> Result<String, CheckError> {
    let (_, needs) = load(file, cluster)?;
    let policy = needs.admission;
    let policy = policy.ok_or(CheckError::NoGuard(needs.spec.name))?;
    Ok(admission::manifest(policy.denies))
}

fn load(file: &Path, cluster: Option<&str>) -> Result<(Loaded, Needs), CheckError> {
    let loaded = for_host::load(file)?;
    control::check_guards(&loaded.rules)?;
    let name = match cluster {
        Some(name) => name.to_owned(),
        None => clusters::only_in(&loaded.rules)?,
    };
    let needs = control::live::needs_of(&loaded.process, &loaded.rules, &name)?;
    Ok((loaded, needs))
}

/// A line for each of the site's copies that fits none of its clusters.
pub(in crate::cli) fn outdated(loaded: &Loaded) -> Vec<String> {
    let Loaded { process, rules } = loaded;
    let names = rules.clusters.iter().map(|cluster| &cluster.metadata.name);
    let all = names.filter_map(|name| control::live::needs_of(process, rules, name).ok());
    let all = Vec::from_iter(all);
    let config = process.file();
    let mut lines = Vec::new();
    let mut compare = |name, flag, print: &dyn Fn(&Needs, &[Value]) -> Option<String>| {
        let copy = config.with_file_name(name);
        let Some(objects) = read(&copy) else { return };
        let printed = Vec::from_iter(all.iter().filter_map(|needs| print(needs, &objects)));
        if !printed.iter().any(|text| parse(text) == objects) {
            let cluster = if all.len() > 1 { " CLUSTER" } else { "" };
            let command = format!(
                "sluice check --config {} {flag}{cluster}",
                shell_word(config)
            );
            lines.push(advice(&copy, (!printed.is_empty()).then_some(&command)));
        }
    };
    compare(RBAC, "--print-rbac", &|needs, objects| {
        // Only an apiserver knows the user of a token, so that is taken to be the same.
        let user = identity::expected_user(&needs.spec).or_else(|| bound_user(objects));
        rights::manifest(&needs.roles, &user.unwrap_or_default()).ok()
    });
    compare(ADMISSION, "--print-admission", &|needs, _| {
        Some(admission::manifest(needs.admission.as_ref()?.denies))
    });
    lines
}

/// `command` is `None` if the rules call for no such file.
fn advice(copy: &Path, command: Option<&String>) -> String {
    let shown = copy.display();
    let Some(command) = command else {
        return format!("{shown} is outdated, because the rules no longer call for it; remove it");
    };
    // A redirection to the file itself would empty it before its user is read.
    let new = shell_word(&PathBuf::from(format!("{shown}.new")));
    let copy = shell_word(copy);
    format!(
        "{shown} is outdated; run `{command} >{new} && mv {new} {copy}`, and apply it with kubectl"
    )
}

/// `None` if the file is missing, or is something else by that name, such as an apiserver's
/// admission configuration.
pub(in crate::cli) fn read(file: &Path) -> Option<Vec<Value>> {
    let objects = parse(&text_file::read(file).ok()?);
    let is_printed = |object: &Value| text(object, PART_OF) == "sluice";
    (objects.is_empty() || objects.iter().any(is_printed)).then_some(objects)
}

/// Comments and layout make no difference. Invalid YAML has no objects.
pub(in crate::cli) fn parse(text: &str) -> Vec<Value> {
    serde_saphyr::from_multiple(text).unwrap_or_default()
}

/// The gateway's user, according to the text of a site's `rbac.yaml`.
pub(in crate::cli) fn recorded_user(rbac: &str) -> Option<String> {
    bound_user(&parse(rbac))
}

/// The subject of the binding that every gateway has, whose name can have a suffix.
fn bound_user(objects: &[Value]) -> Option<String> {
    let binding = objects.iter().find(|object| {
        text(object, "/roleRef/name").starts_with("sluice-gateway")
            && text(object, "/subjects/0/kind") == "User"
    })?;
    Some(text(binding, "/subjects/0/name").to_owned())
}
