//! `GET /admin/v1/openapi.json`: the routes of `openapi.yaml`, with the schemas of the response
//! types that derive one.

use std::sync::LazyLock;

use axum::response::Response;
use schemars::JsonSchema as _;
use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use serde_json::{Value, json};
use sluice_admin_api::{answer, explain, status, tap};
use sluice_observe::{profile, report};
use sluice_policy::overload;

use super::{metastore, problems};

static DOCUMENT: LazyLock<Value> = LazyLock::new(|| {
    let mut document: Value =
        serde_saphyr::from_str(include_str!("openapi.yaml")).expect("a test loads this file");
    let settings = SchemaSettings::draft2020_12().for_serialize();
    let settings = settings.with(|it| it.definitions_path = "/components/schemas".into());
    let settings = settings.with_transform(RecursiveTransform(constants_as_enum));
    let mut generator = settings.into_generator();
    generator.subschema_for::<explain::Explanation>();
    generator.subschema_for::<metastore::Metastore>();
    generator.subschema_for::<problems::Problems>();
    generator.subschema_for::<status::Coverage>();
    generator.subschema_for::<status::Health>();
    generator.subschema_for::<tap::TapLine>();
    generator.subschema_for::<profile::ClientList>();
    generator.subschema_for::<profile::ClientDetail>();
    generator.subschema_for::<profile::Traffic>();
    generator.subschema_for::<report::Report>();
    // Its Rust name is that of the Kubernetes Status.
    let overload = overload::Status::json_schema(&mut generator);
    if let Some(Value::Object(schemas)) = document.pointer_mut("/components/schemas") {
        schemas.insert("Overload".to_owned(), overload.to_value());
        schemas.extend(generator.take_definitions(true));
    }
    if let Some(version) = document.pointer_mut("/info/version") {
        *version = json!(env!("CARGO_PKG_VERSION"));
    }
    document
});

/// schemars describes documented variants as a `oneOf` of constants, on which generated clients fail.
fn constants_as_enum(schema: &mut schemars::Schema) {
    let Some(Value::Array(variants)) = schema.get("oneOf") else {
        return;
    };
    let names = variants.iter().map(|variant| variant.get("const").cloned());
    if let Some(names) = names.collect::<Option<Value>>() {
        schema.remove("oneOf");
        schema.insert("type".to_owned(), json!("string"));
        schema.insert("enum".to_owned(), names);
    }
}

pub(super) async fn document() -> Response {
    answer::json(&*DOCUMENT)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use super::*;

    /// An axum router cannot list its routes, so this reads them from the sources.
    fn routes_in(dir: &Path, routes: &mut BTreeSet<String>) {
        for entry in std::fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                routes_in(&path, routes);
                continue;
            }
            let text = std::fs::read_to_string(&path).unwrap();
            let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
            // The routing snapshot has a method of the same name.
            let code = code.replace("snapshot.route(", "");
            for call in code.split(".route(").skip(1) {
                let literal = call.trim_start().strip_prefix('"');
                let literal = literal.expect("write the path of a route as a literal");
                let (route, rest) = literal.split_once("\",").unwrap();
                let method = rest.trim_start().split('(').next().unwrap();
                routes.insert(format!("{method} {}", route.replace('*', "")));
            }
        }
    }

    #[test]
    fn it_describes_every_route_and_no_other() {
        let mut served = BTreeSet::new();
        let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/admin");
        routes_in(&sources, &mut served);
        let mut described = BTreeSet::new();
        let mut ids = BTreeSet::new();
        for (path, item) in DOCUMENT["paths"].as_object().unwrap() {
            for (method, operation) in item.as_object().unwrap() {
                assert!(operation["summary"].is_string(), "{method} {path}");
                assert!(operation["responses"].is_object(), "{method} {path}");
                let id = operation["operationId"].as_str();
                assert!(
                    id.is_some() && ids.insert(id),
                    "{method} {path} needs its own operationId"
                );
                described.insert(format!("{method} {path}"));
            }
        }
        assert!(served.len() > 20, "{served:?}");
        let different: Vec<_> = served.symmetric_difference(&described).collect();
        assert!(different.is_empty(), "update openapi.yaml: {different:?}");
    }

    #[test]
    fn every_reference_resolves() {
        let text = DOCUMENT.to_string();
        let references: Vec<_> = text.split("\"$ref\":\"#").skip(1).collect();
        assert!(references.len() > 20);
        for rest in references {
            let pointer = rest.split('"').next().unwrap();
            assert!(DOCUMENT.pointer(pointer).is_some(), "{pointer}");
        }
    }
}
