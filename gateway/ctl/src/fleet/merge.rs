//! Combines the JSON responses of several replicas, by a rule for each field.
//!
//! It works on JSON and not on the response types, so that replicas of other releases keep their
//! fields. A field without a rule gets the first value that is not null.

use std::collections::{BTreeSet, HashMap};

use serde_json::{Map, Value};

/// A value, with the name of the replica that reported it.
#[derive(Clone, Copy)]
pub(super) struct Part<'a> {
    pub(super) replica: &'a str,
    pub(super) value: &'a Value,
}

impl<'a> Part<'a> {
    pub(super) fn new(replica: &'a str, value: &'a Value) -> Self {
        Part { replica, value }
    }
}

/// Field names, separated by spaces, with their rule.
pub(super) type Fields = &'static [(&'static str, Rule)];

#[derive(Clone, Copy)]
pub(super) enum Rule {
    Sum,
    /// Of arrays, element by element.
    Max,
    Min,
    /// True if it is true on any replica.
    Any,
    /// The first value that differs from this word, else the word.
    Unless(&'static str),
    /// From the replica where the sibling field of this name is highest.
    OfHighest(&'static str),
    Object(Fields),
    Rows(&'static Rows),
    Custom(fn(&[Part<'_>]) -> Value),
}

/// An array of objects.
pub(super) struct Rows {
    /// The fields, separated by spaces, that identify a row across replicas.
    pub(super) key: &'static str,
    pub(super) fields: Fields,
    pub(super) order: Order,
    /// Whether each row lists the replicas that have it.
    pub(super) names_replicas: bool,
}

pub(super) const fn rows(key: &'static str, fields: Fields, order: Order) -> Rows {
    Rows {
        key,
        fields,
        order,
        names_replicas: false,
    }
}

/// Rows that name the replicas that have them. Their state is in the key, so a difference shows.
pub(super) const fn states(key: &'static str, fields: Fields) -> Rows {
    Rows {
        names_replicas: true,
        ..rows(key, fields, Order::AsReported)
    }
}

/// By numeric fields, separated by spaces.
pub(super) enum Order {
    AsReported,
    Ascending(&'static str),
    Descending(&'static str),
}

impl Rule {
    pub(super) fn apply(self, parts: &[Part<'_>]) -> Value {
        let values = || parts.iter().map(|it| it.value);
        let by_size = |a: &&Value, b: &&Value| number(a).total_cmp(&number(b));
        let chosen = match self {
            Rule::Sum => return sum(parts),
            Rule::Max if values().all(Value::is_array) => return highest_elements(parts),
            Rule::Object(fields) => return object(fields, parts),
            Rule::Rows(rows) => return rows.merge(parts),
            Rule::Custom(merge) => return merge(parts),
            Rule::Max => values().max_by(by_size),
            Rule::Min => values().min_by(by_size),
            Rule::Any => values().find(|it| **it == true),
            Rule::Unless(word) => values().find(|it| **it != word),
            // `object` has put that replica first.
            Rule::OfHighest(_) => None,
        };
        chosen.or(values().next()).cloned().unwrap_or_default()
    }
}

fn sum(parts: &[Part<'_>]) -> Value {
    let integers = parts.iter().map(|it| it.value.as_u64());
    match integers.collect::<Option<Vec<_>>>() {
        Some(all) => all.into_iter().fold(0, u64::saturating_add).into(),
        // Rates have three decimals, and their sum should show no rounding noise.
        None => {
            let sum: f64 = parts.iter().map(|it| number(it.value)).sum();
            ((sum * 1000.0).round() / 1000.0).into()
        }
    }
}

fn highest_elements(parts: &[Part<'_>]) -> Value {
    let length = parts.iter().map(|it| elements(it.value).len()).max();
    let highest = |index: usize| {
        let column = parts
            .iter()
            .filter_map(|part| Some(Part::new(part.replica, part.value.get(index)?)));
        Rule::Max.apply(&column.collect::<Vec<_>>())
    };
    (0..length.unwrap_or(0)).map(highest).collect()
}

pub(super) fn object(fields: Fields, parts: &[Part<'_>]) -> Value {
    let objects = parts.iter().filter_map(|it| it.value.as_object());
    let names: BTreeSet<&String> = objects.flat_map(Map::keys).collect();
    let merge = |name: &String| {
        let mut rules = fields.iter();
        let rule = rules.find(|(names, _)| names.split(' ').any(|listed| listed == name));
        let mut parts = parts.to_vec();
        if let Some((_, Rule::OfHighest(weight))) = rule {
            parts.sort_by(|a, b| field(b.value, weight).total_cmp(&field(a.value, weight)));
        }
        let column = column(&parts, name);
        let value = match (rule, column.first()) {
            (_, None) => Value::Null,
            (None, Some(first)) => first.value.clone(),
            (Some((_, rule)), _) => rule.apply(&column),
        };
        (name.clone(), value)
    };
    Value::Object(names.into_iter().map(merge).collect())
}

impl Rows {
    pub(super) fn merge(&self, parts: &[Part<'_>]) -> Value {
        let mut groups: Vec<Vec<Part<'_>>> = Vec::new();
        let mut positions = HashMap::new();
        for part in parts {
            // Equal rows of one replica, such as two grants of one override, stay separate.
            let mut repeats = HashMap::new();
            for row in elements(part.value) {
                let key: Vec<_> = self.key.split(' ').map(|it| row.get(it)).collect();
                let repeat = repeats.entry(key.clone()).or_insert(0_usize);
                *repeat += 1;
                let position = *positions.entry((key, *repeat)).or_insert(groups.len());
                match groups.get_mut(position) {
                    Some(group) => group.push(Part::new(part.replica, row)),
                    None => groups.push(vec![Part::new(part.replica, row)]),
                }
            }
        }
        let merge = |group: &Vec<Part<'_>>| {
            let mut row = object(self.fields, group);
            if self.names_replicas {
                put(&mut row, "replicas", names(group));
            }
            row
        };
        let mut rows: Vec<Value> = groups.iter().map(merge).collect();
        // The figures are not negative, so their bits sort as they do.
        let rank = |row: &Value, by: &str| {
            Vec::from_iter(by.split(' ').map(|it| field(row, it).to_bits()))
        };
        match self.order {
            Order::AsReported => {}
            Order::Ascending(by) => rows.sort_by_cached_key(|it| rank(it, by)),
            Order::Descending(by) => rows.sort_by_cached_key(|it| std::cmp::Reverse(rank(it, by))),
        }
        rows.into()
    }
}

/// One field of each part that has it.
pub(super) fn column<'a>(parts: &[Part<'a>], name: &str) -> Vec<Part<'a>> {
    let values = parts
        .iter()
        .filter_map(|part| Some(Part::new(part.replica, part.value.get(name)?)));
    values.filter(|it| !it.value.is_null()).collect()
}

pub(super) fn names(parts: &[Part<'_>]) -> Value {
    parts.iter().map(|it| it.replica).collect()
}

pub(super) fn elements(array: &Value) -> &[Value] {
    array.as_array().map_or(&[], Vec::as_slice)
}

pub(super) fn list<'a>(object: &'a Value, name: &str) -> &'a [Value] {
    object.get(name).map_or(&[], elements)
}

pub(super) fn text<'a>(object: &'a Value, name: &str) -> &'a str {
    object.get(name).and_then(Value::as_str).unwrap_or_default()
}

pub(super) fn field(object: &Value, name: &str) -> f64 {
    object.get(name).map_or(0.0, number)
}

fn number(value: &Value) -> f64 {
    value.as_f64().unwrap_or(0.0)
}

pub(super) fn put(object: &mut Value, name: &str, value: impl Into<Value>) {
    if let Some(fields) = object.as_object_mut() {
        fields.insert(name.to_owned(), value.into());
    }
}
