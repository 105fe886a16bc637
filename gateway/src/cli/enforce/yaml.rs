//! Sets `mode` keys in the text of a rule file, and leaves every other character as it is.
//!
//! The parser's positions say where to edit. The result is parsed again and compared with the
//! intended value, so an edit that an alias would carry elsewhere is refused.

use std::ops::Range;

use serde_json::Value;
use serde_saphyr::granit_parser::{Event, Parser, Span, StructureStyle};
use sluice_config::Position;

const KEY: &str = "mode";

/// A new value for the `mode` of one mapping.
pub(super) struct Assignment {
    /// Another key of that mapping, and the position of its value.
    pub(super) neighbor: (&'static str, Position),
    pub(super) value: &'static str,
}

struct Node {
    span: Span,
    shape: Shape,
}

enum Shape {
    Scalar(String),
    Alias,
    Sequence(Vec<Node>),
    /// Keys and values alternate.
    Mapping(StructureStyle, Vec<Node>),
}

impl Node {
    fn scalar(&self) -> Option<&str> {
        match &self.shape {
            Shape::Scalar(value) => Some(value),
            _ => None,
        }
    }

    fn position(&self) -> Position {
        Position {
            line: self.span.start.line() as u64,
            column: self.span.start.col() as u64 + 1,
        }
    }
}

/// The nodes up to the end of the current collection, or else the roots of all documents.
fn nodes(parser: &mut dyn Iterator<Item = (Event<'_>, Span)>) -> Vec<Node> {
    let mut found = Vec::new();
    while let Some((event, span)) = parser.next() {
        let shape = match event {
            Event::Scalar { value, .. } => Shape::Scalar(value.into_owned()),
            Event::Alias { .. } => Shape::Alias,
            Event::SequenceStart { .. } => Shape::Sequence(nodes(parser)),
            Event::MappingStart { style, .. } => Shape::Mapping(style, nodes(parser)),
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => break,
            _ => continue,
        };
        found.push(Node { span, shape });
    }
    found
}

/// The documents that are not empty. As for the loader, `off` is a word.
fn documents(text: &str) -> Option<Vec<Value>> {
    let options = serde_saphyr::options! {
        strict_booleans: true,
        budget: serde_saphyr::budget! { enforce_alias_anchor_ratio: false },
    };
    let mut all: Vec<Value> = serde_saphyr::from_multiple_with_options(text, options).ok()?;
    all.retain(Value::is_object);
    Some(all)
}

/// `None` if the text cannot be edited so that only these values change.
pub(super) fn set_modes(text: &str, assignments: &[Assignment]) -> Option<String> {
    let mut intended = documents(text)?;
    let mut roots = nodes(&mut Parser::new_from_str(text).map_while(Result::ok));
    roots.retain(|root| matches!(root.shape, Shape::Mapping(..)));
    let mut editor = Editor {
        text,
        assignments,
        splices: Vec::new(),
    };
    for (root, document) in roots.iter().zip(&mut intended) {
        editor.visit(root, document)?;
    }
    let mut splices = editor.splices;
    splices.sort_by_key(|(range, _)| range.start);
    let mut edited = text.to_owned();
    for (range, replacement) in splices.iter().rev() {
        edited.replace_range(range.clone(), replacement);
    }
    let is_right = splices.len() == assignments.len() && documents(&edited)? == intended;
    is_right.then_some(edited)
}

/// The bytes to replace, and their replacement.
type Splice = (Range<usize>, String);

struct Editor<'a> {
    text: &'a str,
    assignments: &'a [Assignment],
    splices: Vec<Splice>,
}

impl Editor<'_> {
    /// Collects the splices within `node`, and makes the same changes to its `value`.
    fn visit(&mut self, node: &Node, value: &mut Value) -> Option<()> {
        match &node.shape {
            Shape::Scalar(_) | Shape::Alias => {}
            Shape::Sequence(items) => {
                for (item, value) in items.iter().zip(value.as_array_mut()?) {
                    self.visit(item, value)?;
                }
            }
            Shape::Mapping(style, children) => {
                let (entries, _) = children.as_chunks();
                self.visit_mapping(*style, entries, value)?;
            }
        }
        Some(())
    }

    fn visit_mapping(
        &mut self,
        style: StructureStyle,
        entries: &[[Node; 2]],
        value: &mut Value,
    ) -> Option<()> {
        let fields = value.as_object_mut()?;
        for entry @ [key, child] in entries {
            let name = key.scalar().unwrap_or_default();
            if let Some(field) = fields.get_mut(name) {
                self.visit(child, field)?;
            }
            let mut all = self.assignments.iter();
            let Some(assignment) = all.find(|wanted| wanted.neighbor == (name, child.position()))
            else {
                continue;
            };
            let splice = match entries.iter().find(|[key, _]| key.scalar() == Some(KEY)) {
                Some([_, old]) => self.replace(old, assignment.value)?,
                None => self.insert(style, entry, assignment.value)?,
            };
            self.splices.push(splice);
            fields.insert(KEY.to_owned(), assignment.value.into());
        }
        Some(())
    }

    /// It replaces only the word, so that quotes stay.
    fn replace(&self, old: &Node, value: &str) -> Option<Splice> {
        let written = old.span.slice(self.text)?;
        let replacement = match old.scalar() {
            Some(word) => written.replacen(word, value, 1),
            None => value.to_owned(),
        };
        Some((old.span.byte_range()?, replacement))
    }

    /// The new key follows its neighbor, and in block style also that line's comment.
    fn insert(&self, style: StructureStyle, neighbor: &[Node; 2], value: &str) -> Option<Splice> {
        let [key, child] = neighbor;
        // A file that is JSON stays JSON.
        let is_quoted = key.span.slice(self.text)?.starts_with('"');
        let quote = if is_quoted { "\"" } else { "" };
        let entry = format!("{quote}{KEY}{quote}: {quote}{value}{quote}");
        let end = child.span.byte_range()?.end;
        if style == StructureStyle::Flow {
            return Some((end..end, format!(", {entry}")));
        }
        let rest = self.text.get(end..)?;
        let line_end = end + rest.find(['\r', '\n']).unwrap_or(rest.len());
        let newline = if self.text.contains("\r\n") {
            "\r\n"
        } else {
            "\n"
        };
        let indent = " ".repeat(key.span.start.col());
        Some((line_end..line_end, format!("{newline}{indent}{entry}")))
    }
}
