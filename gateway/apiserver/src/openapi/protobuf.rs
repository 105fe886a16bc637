//! OpenAPI v2 in protobuf, the only encoding in which client-go reads it.
//!
//! kubectl needs it to validate a `List`, or a kind that is missing from the v3 documents. The
//! messages are the subset of gnostic's `OpenAPIv2.proto` that the document uses.

use prost::Message;
use serde_json::json;

use super::{KIND_EXTENSION, TITLE, schemas, v2_kinds};
use crate::resource::{ResourceKind, Table};
use crate::version;

/// The response's content type. Clients may also request it as [`LEGACY_MEDIA_TYPE`].
pub(crate) const MEDIA_TYPE: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";
/// What client-go sends in `Accept`. Go cannot parse it as a `Content-Type`, because of the `@`.
pub(crate) const LEGACY_MEDIA_TYPE: &str =
    "application/com.github.proto-openapi.spec.v2@v1.0+protobuf";

#[derive(Message)]
struct Document {
    #[prost(string, tag = "1")]
    swagger: String,
    #[prost(message, optional, tag = "2")]
    info: Option<Info>,
    #[prost(message, optional, tag = "8")]
    paths: Option<Paths>,
    #[prost(message, optional, tag = "9")]
    definitions: Option<Definitions>,
}

#[derive(Message)]
struct Info {
    #[prost(string, tag = "1")]
    title: String,
    #[prost(string, tag = "2")]
    version: String,
}

/// Empty, as in the JSON document.
#[derive(Message)]
struct Paths {}

#[derive(Message)]
struct Definitions {
    #[prost(message, repeated, tag = "1")]
    additional_properties: Vec<NamedSchema>,
}

#[derive(Message)]
struct NamedSchema {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, optional, tag = "2")]
    value: Option<Schema>,
}

/// Has no `type`: kubectl reads an `object` without properties as a map, and rejects null values in
/// a map, such as `rules: null` in a ClusterRole.
#[derive(Message)]
struct Schema {
    #[prost(message, repeated, tag = "31")]
    vendor_extension: Vec<NamedAny>,
}

#[derive(Message)]
struct NamedAny {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, optional, tag = "2")]
    value: Option<Any>,
}

#[derive(Message)]
struct Any {
    #[prost(string, tag = "2")]
    yaml: String,
}

/// Encodes the v2 document for the kinds in `table`.
pub(crate) fn encode(table: &Table) -> Vec<u8> {
    let document = Document {
        swagger: "2.0".to_owned(),
        info: Some(Info {
            title: TITLE.to_owned(),
            version: version::GIT_VERSION.to_owned(),
        }),
        paths: Some(Paths {}),
        definitions: Some(Definitions {
            additional_properties: v2_kinds(table).map(definition).collect(),
        }),
    };
    document.encode_to_vec()
}

fn definition(kind: &ResourceKind) -> NamedSchema {
    // JSON is valid YAML.
    let yaml = json!([schemas::group_version_kind(kind)]).to_string();
    let extension = NamedAny {
        name: KIND_EXTENSION.to_owned(),
        value: Some(Any { yaml }),
    };
    NamedSchema {
        name: schemas::name_of(kind),
        value: Some(Schema {
            vendor_extension: vec![extension],
        }),
    }
}
