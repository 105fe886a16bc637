//! Strict decoding of YAML into typed objects. Unknown fields, duplicate keys, wrong types and
//! booleans other than `true` and `false` are errors with a position.
//!
//! A file can have several documents, and a document can be a `List`. Decoding stops at a
//! document's first error and continues with the next document, so that one mistake does not hide
//! others.

use std::fmt;
use std::marker::PhantomData;

use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_saphyr::{DuplicateKeyPolicy, Error, Location, MergeKeyPolicy, Options};

use crate::cache::CachePolicy;
use crate::cluster::UpstreamCluster;
use crate::diagnostic::Diagnostic;
use crate::guards::Guards;
use crate::ignored;
use crate::kubegateway::{self, KUBEGATEWAY_API_VERSION, KubeGatewayCluster, Translation};
use crate::located::{Located, Position};
use crate::overload::OverloadPolicy;
use crate::process::GatewayConfig;
use crate::rate::RateRules;
use crate::recycle_bin::RecycleBin;
use crate::suggest::nearest;
use crate::value::message_and_help;

/// The only version so far.
pub const API_VERSION: &str = "sluice.io/v1alpha1";

/// The type of a file, which determines the kinds that it may contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileType {
    /// The configuration file.
    Process,
    /// A file in the rules directory.
    Rules,
}

impl FileType {
    pub(crate) fn kinds(self) -> &'static [&'static str] {
        match self {
            FileType::Process => &["GatewayConfig"],
            FileType::Rules => &[
                "UpstreamCluster",
                "RateRules",
                "CachePolicy",
                "Guards",
                "OverloadPolicy",
                "RecycleBin",
            ],
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) enum Object {
    /// A KubeGateway object, translated to native ones.
    Translated(Box<Translation>),
    Process(Box<GatewayConfig>),
    Cluster(Box<UpstreamCluster>),
    Rates(Box<RateRules>),
    Cache(Box<CachePolicy>),
    Guards(Box<Guards>),
    Overload(Box<OverloadPolicy>),
    Bin(Box<RecycleBin>),
}

/// A file's text, for excerpts.
#[derive(Debug)]
pub(crate) struct Source {
    pub(crate) file: std::path::PathBuf,
    pub(crate) text: String,
}

impl Source {
    pub(crate) fn diagnostic(
        &self,
        at: Position,
        message: impl Into<String>,
        help: Option<String>,
    ) -> Diagnostic {
        let index = usize::try_from(at.line).unwrap_or(0);
        let line = match index.checked_sub(1) {
            Some(index) => self.text.lines().nth(index).unwrap_or_default(),
            None => "",
        };
        let error = Diagnostic {
            at,
            help,
            ..Diagnostic::of_file(&self.file, message)
        };
        error.with_line(line)
    }
}

/// A document's type fields. All others are ignored.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Header {
    api_version: Option<Located<String>>,
    kind: Option<Located<String>>,
    items: Option<Vec<Located<Header>>>,
}

/// Decodes every document of a file.
pub(crate) fn objects(
    source: &Source,
    file_type: FileType,
    errors: &mut Vec<Diagnostic>,
) -> Vec<Object> {
    let mut found = Vec::new();
    for document in documents(&source.text) {
        let decoded = decode(source, &document, file_type).unwrap_or_else(|error| {
            errors.push(*error);
            Vec::new()
        });
        for object in decoded {
            match object {
                Decoded::Own(object) => found.push(object),
                Decoded::KubeGateway(cluster) => match kubegateway::translate(source, &cluster) {
                    Ok(translation) => found.push(Object::Translated(translation)),
                    Err(mut of_object) => errors.append(&mut of_object),
                },
            }
        }
    }
    found
}

/// Reads a document twice: first for the kinds of its objects, then as those kinds.
fn decode(
    source: &Source,
    document: &str,
    file_type: FileType,
) -> Result<Vec<Decoded>, Box<Diagnostic>> {
    let header: Header = deserialize_document(source, document, PhantomData)?;
    let is_list = header.kind.as_ref().is_some_and(|it| it.ends_with("List"));
    if let (true, Some(items)) = (is_list, &header.items) {
        let kinds = items
            .iter()
            .map(|item| kind_of(source, item, item.at, file_type));
        let kinds: Vec<Kind> = kinds.collect::<Result<_, _>>()?;
        return deserialize_document(source, document, List(&kinds));
    }
    // Errors about missing fields have no position of their own, so point at the document.
    let start = Position {
        line: first_line(document),
        column: 1,
    };
    let kind = kind_of(source, &header, start, file_type)?;
    Ok(vec![deserialize_document(source, document, kind)?])
}

#[derive(Clone, Copy)]
enum Kind {
    Process,
    Cluster,
    Rates,
    Cache,
    Guards,
    Overload,
    Bin,
    KubeGateway,
}

enum Decoded {
    Own(Object),
    KubeGateway(Box<KubeGatewayCluster>),
}

impl<'de> DeserializeSeed<'de> for Kind {
    type Value = Decoded;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Decoded, D::Error> {
        Ok(match self {
            Kind::Process => Decoded::Own(Object::Process(ignored::object(from)?)),
            Kind::Cluster => Decoded::Own(Object::Cluster(ignored::object(from)?)),
            Kind::Rates => Decoded::Own(Object::Rates(ignored::object(from)?)),
            Kind::Cache => Decoded::Own(Object::Cache(ignored::object(from)?)),
            Kind::Guards => Decoded::Own(Object::Guards(ignored::object(from)?)),
            Kind::Overload => Decoded::Own(Object::Overload(ignored::object(from)?)),
            Kind::Bin => Decoded::Own(Object::Bin(ignored::object(from)?)),
            Kind::KubeGateway => Decoded::KubeGateway(ignored::object(from)?),
        })
    }
}

/// A `List` whose items have these kinds.
struct List<'a>(&'a [Kind]);

/// The `items` of such a list.
struct Items<'a>(&'a [Kind]);

impl<'de> DeserializeSeed<'de> for List<'_> {
    type Value = Vec<Decoded>;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Self::Value, D::Error> {
        from.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for List<'_> {
    type Value = Vec<Decoded>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a List")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        #[derive(Deserialize)]
        #[serde(field_identifier, rename_all = "camelCase")]
        enum Field {
            ApiVersion,
            Kind,
            Metadata,
            Items,
        }
        let mut items = Vec::new();
        while let Some(field) = map.next_key()? {
            if let Field::Items = field {
                items = map.next_value_seed(Items(self.0))?;
            } else {
                map.next_value::<IgnoredAny>()?;
            }
        }
        Ok(items)
    }
}

impl<'de> DeserializeSeed<'de> for Items<'_> {
    type Value = Vec<Decoded>;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Self::Value, D::Error> {
        from.deserialize_seq(self)
    }
}

impl<'de> Visitor<'de> for Items<'_> {
    type Value = Vec<Decoded>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of objects")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Self::Value, A::Error> {
        let mut items = Vec::new();
        for kind in self.0 {
            items.extend(seq.next_element_seed(*kind)?);
        }
        // Reads the end of the sequence.
        seq.next_element::<IgnoredAny>()?;
        Ok(items)
    }
}

fn kind_of(
    source: &Source,
    header: &Header,
    start: Position,
    file_type: FileType,
) -> Result<Kind, Box<Diagnostic>> {
    if let (Some(version), Some(kind), FileType::Rules) =
        (&header.api_version, &header.kind, file_type)
        && version.as_str() == KUBEGATEWAY_API_VERSION
    {
        return kubegateway::check_kind(source, kind).map(|()| Kind::KubeGateway);
    }
    match &header.api_version {
        Some(version) if **version == API_VERSION => {}
        Some(version) => {
            let message = format!("unknown apiVersion `{}`", **version);
            let help = Some(format!("write `apiVersion: {API_VERSION}`"));
            return Err(Box::new(source.diagnostic(version.at, message, help)));
        }
        None => {
            let help = Some(format!("add `apiVersion: {API_VERSION}`"));
            return Err(Box::new(source.diagnostic(
                start,
                "apiVersion is missing",
                help,
            )));
        }
    }
    let Some(kind) = &header.kind else {
        let help = Some(format!(
            "add `kind: {}`",
            file_type.kinds().join("` or `kind: ")
        ));
        return Err(Box::new(source.diagnostic(start, "kind is missing", help)));
    };
    match (kind.as_str(), file_type) {
        ("GatewayConfig", FileType::Process) => Ok(Kind::Process),
        ("UpstreamCluster", FileType::Rules) => Ok(Kind::Cluster),
        ("RateRules", FileType::Rules) => Ok(Kind::Rates),
        ("CachePolicy", FileType::Rules) => Ok(Kind::Cache),
        ("Guards", FileType::Rules) => Ok(Kind::Guards),
        ("OverloadPolicy", FileType::Rules) => Ok(Kind::Overload),
        ("RecycleBin", FileType::Rules) => Ok(Kind::Bin),
        _ => Err(Box::new(misplaced(source, kind, file_type))),
    }
}

fn misplaced(source: &Source, kind: &Located<String>, file_type: FileType) -> Diagnostic {
    let (message, help) = match kind.as_str() {
        "GatewayConfig" => (
            "kind GatewayConfig does not belong in the rules directory".to_owned(),
            "pass the configuration file with --config; move it out of this directory".to_owned(),
        ),
        rules if FileType::Rules.kinds().contains(&rules) => (
            format!("kind {rules} does not belong in the configuration file"),
            "move it to a file in rulesDir".to_owned(),
        ),
        other => {
            let known = file_type.kinds();
            let advice = nearest(other, known.iter().copied()).map_or_else(
                || format!("known kinds here: {}", known.join(", ")),
                |near| format!("did you mean `{near}`?"),
            );
            (format!("unknown kind `{other}`"), advice)
        }
    };
    source.diagnostic(kind.at, message, Some(help))
}

pub(crate) fn deserialize_document<'de, S: DeserializeSeed<'de>>(
    source: &Source,
    document: &'de str,
    seed: S,
) -> Result<S::Value, Box<Diagnostic>> {
    serde_saphyr::with_deserializer_from_str_with_options(document, options(), |from| {
        seed.deserialize(from)
    })
    .map_err(|error| Box::new(diagnose(source, &error)))
}

fn options() -> Options {
    serde_saphyr::options! {
        duplicate_keys: DuplicateKeyPolicy::Error,
        merge_keys: MergeKeyPolicy::Merge,
        // Hundreds of rules may merge one anchor. The absolute limits still stop an alias bomb.
        budget: serde_saphyr::budget! { enforce_alias_anchor_ratio: false },
        strict_booleans: true,
        // Templates often quote numbers and booleans, as in `default: "true"`.
        coerce_quoted_scalars: true,
        no_schema: false,
        with_snippet: false,
    }
}

/// Splits a file at its document markers, and drops documents that have only comments. Each
/// document is padded with empty lines, so that errors have the file's line numbers.
pub(crate) fn documents(text: &str) -> Vec<String> {
    let mut documents = Vec::new();
    let mut current = String::new();
    let mut blank = true;
    let mut finish = |current: &mut String, blank: &mut bool| {
        let document = std::mem::take(current);
        if !std::mem::replace(blank, true) {
            documents.push(document);
        }
    };
    for (index, line) in text.lines().enumerate() {
        let is_start = line == "---" || line.starts_with("--- ") || line.starts_with("---\t");
        let is_end = line == "..." || line.starts_with("... ");
        if is_start || is_end {
            finish(&mut current, &mut blank);
            current = "\n".repeat(index);
        }
        // YAML allows a byte order mark before each document, and a `lastGoodFile` can hold one.
        let content = line.trim_start_matches('\u{feff}');
        let content = content.trim_start_matches("---").trim_start();
        // A version directive precedes the marker at which its document is cut off.
        let is_directive = blank && content.starts_with("%YAML ");
        if !is_end && !is_directive {
            blank &= content.is_empty() || content.starts_with('#');
            current.push_str(line);
        }
        current.push('\n');
    }
    finish(&mut current, &mut blank);
    documents
}

fn first_line(document: &str) -> u64 {
    let index = document.lines().position(|line| {
        let line = line.trim();
        !line.is_empty() && !line.starts_with('#') && line != "---"
    });
    index.map_or(1, |index| index as u64 + 1)
}

/// Converts a decoder error to a diagnostic. Columns count characters, as in the decoder.
fn diagnose(source: &Source, error: &Error) -> Diagnostic {
    let location = error.location().unwrap_or(Location::UNKNOWN);
    let at = Position::from(location);
    let written = || scalar_at(source, at);
    let (message, help) = match error {
        Error::AliasError { error, .. } => return diagnose(source, error),
        // Ignoring it would leave a Service that nobody updates.
        Error::SerdeUnknownField { field, .. } if field == "kubernetesService" => (
            "kubernetesService no longer exists: pods.yaml moves the pods".to_owned(),
            Some("first move the Service back with Sluice 0.2.0: remove --endpoint-reconciler-type=none from the apiservers, then this key; after the upgrade, apply the pods.yaml that `sluice init --renew` writes".to_owned()),
        ),
        Error::SerdeUnknownField {
            field, expected, ..
        } => (
            format!("unknown field `{field}`"),
            Some(advise(field, expected)),
        ),
        Error::SerdeUnknownVariant {
            variant, expected, ..
        } => (
            format!("unknown value `{variant}`"),
            Some(advise(variant, expected)),
        ),
        Error::SerdeMissingField { field, .. } => (
            format!("field `{field}` is missing"),
            Some(format!("add `{field}:` to this mapping")),
        ),
        Error::DuplicateMappingKey { key, .. } => {
            let key = key.clone().unwrap_or_else(written);
            let help = "remove one of them".to_owned();
            (format!("key `{key}` is given twice"), Some(help))
        }
        Error::InvalidBooleanStrict { .. } => (
            format!("`{}` is not a boolean", written()),
            Some("write true or false".to_owned()),
        ),
        Error::InvalidScalar { .. } => (
            format!("`{}` is not a valid number for this field", written()),
            Some("write a whole number without a unit".to_owned()),
        ),
        Error::SerdeInvalidType { expected, .. } | Error::SerdeInvalidValue { expected, .. } => (
            format!("`{}` has the wrong type", written()),
            Some(format!("expected {expected}")),
        ),
        Error::Unexpected { expected, .. } if written() == ":" => (
            "a value is missing".to_owned(),
            Some(format!("expected {}", describe_expected(expected))),
        ),
        Error::Unexpected { expected, .. } => (
            format!("`{}` has the wrong type", written()),
            Some(format!("expected {}", describe_expected(expected))),
        ),
        Error::Message { msg, .. } => message_and_help(msg),
        Error::NullIntoString { .. } => (
            "a value is missing".to_owned(),
            Some("write one, in quotes if it starts with `!`, `#` or `&`".to_owned()),
        ),
        other => (bare_message(other), None),
    };
    let help = syntax_help(source, at).map(str::to_owned).or(help);
    source.diagnostic(at, message, help)
}

/// The likely cause of an error on this line, where the parser's message would not reveal it.
fn syntax_help(source: &Source, at: Position) -> Option<&'static str> {
    let line = source
        .text
        .lines()
        .nth(usize::try_from(at.line).ok()?.checked_sub(1)?)?;
    let line = line.split(" #").next()?;
    let mut from_column = line
        .chars()
        .skip(usize::try_from(at.column).ok()?.checked_sub(1)?);
    if line.contains('\u{a0}') {
        Some("the line contains a no-break space (U+00A0); replace it with a normal space")
    } else if line.trim_end().ends_with(" match:") && from_column.clone().next() == Some(':') {
        Some(
            "add a condition, or remove `match` to select without one; to match nothing, also set `mode: off`",
        )
    } else if line.starts_with("```") {
        Some("remove the Markdown code fence")
    } else if from_column.next() == Some('*')
        && !from_column.next().is_some_and(char::is_alphanumeric)
    {
        Some("put a value that starts with `*` in quotes")
    } else {
        None
    }
}

/// The decoder's message, without the position that it appends.
fn bare_message(error: &Error) -> String {
    let text = error.to_string();
    match text.rfind(" at line ") {
        Some(end) => text.get(..end).unwrap_or(&text).to_owned(),
        None => text,
    }
}

/// Translates the decoder's name for an expected token into YAML users' terms.
fn describe_expected(expected: &str) -> &str {
    match expected {
        "sequence start" => "a list",
        "mapping start" => "a mapping of fields",
        "string scalar" => "text",
        other => other,
    }
}

fn advise(word: &str, known: &[&'static str]) -> String {
    let all = known.join(", ");
    // The nearest key is `groups`, but those are the groups of users.
    if word.to_lowercase().starts_with("apigroup") && known.contains(&"resources") {
        return format!(
            "write the API group in `resources`, as in `deployments.apps`; known: {all}"
        );
    }
    match nearest(word, known.iter().copied()) {
        Some(near) => format!("did you mean `{near}`? known: {all}"),
        None => format!("known: {all}"),
    }
}

/// The value that starts at `at`, limited to that line.
fn scalar_at(source: &Source, at: Position) -> String {
    let index = |number: u64| usize::try_from(number).unwrap_or(0).saturating_sub(1);
    let line = source.text.lines().nth(index(at.line)).unwrap_or_default();
    let rest: String = line.chars().skip(index(at.column)).collect();
    let value = rest.split(" #").next().unwrap_or_default();
    let end = match value.chars().next() {
        Some('[') => value.find(']').map(|end| end + 1),
        Some('{') => value.find('}').map(|end| end + 1),
        Some('"' | '\'') => None,
        _ => value.find([',', ']', '}']),
    };
    value
        .get(..end.unwrap_or(value.len()))
        .unwrap_or_default()
        .trim()
        .to_owned()
}
