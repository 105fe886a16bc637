//! Schemas of the types that implement `Deserialize` by hand. None rejects a usual spelling that
//! its parser accepts.

use std::borrow::Cow;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};

use crate::units::PerSecond;
use crate::{
    ByteSize, Count, EndpointUrl, FilePath, GuardedOperation, HostPattern, Label, ListenAddress,
    Located, Moment, Network, Term, TimeOfDay, TimeSpan, Weekday,
};

macro_rules! scalars {
    ($($type:ty => $schema:tt)*) => {$(
        impl JsonSchema for $type {
            fn schema_name() -> Cow<'static, str> {
                stringify!($type).into()
            }

            fn json_schema(_: &mut SchemaGenerator) -> Schema {
                json_schema!($schema)
            }
        }
    )*};
}

scalars! {
    TimeSpan => { "type": "string", "pattern": "^([0-9]+(\\.[0-9]+)?(ms|s|m|h|d|w))+$" }
    ByteSize => {
        "type": ["string", "number"],
        "pattern": "^[0-9.]+([eE]\\+?[0-9]+|(k|[KMGTPE]i?)?B?)$",
        "minimum": 1_048_576
    }
    Count => { "type": ["integer", "string"], "minimum": 1, "pattern": "^[1-9][0-9]*$" }
    PerSecond => { "type": ["number", "string"], "exclusiveMinimum": 0, "pattern": "^[0-9.]+$" }
    FilePath => { "type": "string", "minLength": 1 }
    ListenAddress => { "type": "string", "pattern": "^([0-9.]*|\\[.+\\]):[0-9]+$" }
    Network => { "type": "string", "pattern": "^[0-9A-Fa-f.:]+(/[0-9]+)?$" }
    HostPattern => { "type": "string", "minLength": 1 }
    EndpointUrl => { "type": "string", "pattern": "^https?://[^/?#@]+/?$" }
    Moment => { "type": "string", "pattern": "^[0-9]{4}(-[0-9]{2}){2}T[0-9]{2}(:[0-9]{2}){2}Z$" }
    Label => { "type": "string", "pattern": "^[A-Za-z0-9_./-]+=[A-Za-z0-9_.-]*$" }
    Weekday => {
        "type": "string",
        "pattern": "^[A-Za-z]{3,9}$",
        "examples": ["Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun"]
    }
    TimeOfDay => { "type": "string", "pattern": "^[0-9]{1,2}:[0-5][0-9]$" }
    GuardedOperation => { "enum": ["update", "delete", "UPDATE", "DELETE"] }
}

impl<T> JsonSchema for Term<T> {
    fn schema_name() -> Cow<'static, str> {
        "Term".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "type": "string" })
    }
}

impl<T: JsonSchema> JsonSchema for Located<T> {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        T::schema_name()
    }

    fn schema_id() -> Cow<'static, str> {
        format!("Located<{}>", T::schema_id()).into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        generator.subschema_for::<T>()
    }
}
