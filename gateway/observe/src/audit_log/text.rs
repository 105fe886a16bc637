//! Splits one file into documents.
//!
//! A line that has whole values is parsed in place, which is the fast path. A value that goes on
//! beyond its line, because it is indented or large, is streamed: only one element of a wrapper is
//! in memory at a time. After a syntax error, reading goes on by lines.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::io::{self, Read};

use encoding_rs_io::DecodeReaderBytesBuilder;
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};

use super::document::{self, Logged, WRAPPER_KEYS};
use super::skip::Skip;
use super::table;
use super::window::Window;

/// A truncated line can take the next one for a value. After an error within this many lines, which
/// allows for blank ones, they are read again.
const REREAD_LINES_MAX: usize = 6;

/// Takes each event, or why something is not one, with the number of its line.
pub(super) type FoundAt<'f> = dyn FnMut(u64, Result<&Logged<'_>, Skip>) + 'f;

/// Fails with the line at which the file broke off.
pub(super) fn read(reader: &mut dyn Read, found: &mut FoundAt<'_>) -> Result<(), (u64, io::Error)> {
    // PowerShell redirects into UTF-16. Invalid bytes become replacement characters.
    let mut decoder = DecodeReaderBytesBuilder::new()
        .encoding(Some(encoding_rs::UTF_8))
        .bom_override(true)
        .build(reader);
    let shared = RefCell::new(Window::new(&mut decoder));
    let has_events = Cell::new(false);
    let found: &mut FoundAt<'_> = &mut |line, event| {
        has_events.set(has_events.get() || event.is_ok());
        found(line, event);
    };
    loop {
        let mut window = shared.borrow_mut();
        let number = window.line;
        let line = window.peek_line();
        if line.is_empty() {
            break;
        }
        if !has_events.get()
            && let Some(delimiter) = table::csv_delimiter(line)
        {
            table::read_csv(&mut window, delimiter, found);
            break;
        }
        let unfinished = document::scan_line(line, &mut |event| found(number, event));
        let length = unfinished.unwrap_or(line.len());
        window.advance(length);
        drop(window);
        if unfinished.is_some() {
            stream(&shared, found);
        }
    }
    let window = shared.into_inner();
    window.error.map_or(Ok(()), |it| Err((window.line, it)))
}

/// Reads the value that starts at the mark.
fn stream(window: &RefCell<Window<'_>>, found: &mut FoundAt<'_>) {
    let mut json = serde_json::Deserializer::from_reader(Shared(window));
    let result = Value { window, found }.deserialize(&mut json);
    let mut window = window.borrow_mut();
    let Err(error) = result else {
        return window.commit(0);
    };
    let newlines = window.pending().matches('\n').count();
    let is_near = newlines <= REREAD_LINES_MAX;
    if !is_near {
        // The last byte read may be the newline of the bad line.
        window.commit(1);
    }
    let why = if error.is_io() {
        Skip::TooLarge
    } else if is_near && newlines > 0 && error.column() <= 1 {
        Skip::CutOff
    } else {
        Skip::json(&error)
    };
    found(window.line, Err(why));
    window.skip_line();
}

/// Lets the parser read while its visitor looks at what was read.
struct Shared<'s, 'w>(&'s RefCell<Window<'w>>);

impl Read for Shared<'_, '_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.borrow_mut().read(buffer)
    }
}

/// Scans one value while it is read. The result is false for a scalar that cannot contain an event.
struct Value<'s, 'w, 'f> {
    window: &'s RefCell<Window<'w>>,
    found: &'s mut FoundAt<'f>,
}

impl<'w, 'f> Value<'_, 'w, 'f> {
    fn child(&mut self) -> Value<'_, 'w, 'f> {
        Value {
            window: self.window,
            found: self.found,
        }
    }
}

impl<'de> DeserializeSeed<'de> for Value<'_, '_, '_> {
    type Value = bool;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<bool, D::Error> {
        json.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Value<'_, '_, '_> {
    type Value = bool;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an audit event")
    }

    fn visit_unit<E>(self) -> Result<bool, E> {
        Ok(false)
    }

    fn visit_u64<E>(self, _: u64) -> Result<bool, E> {
        Ok(false)
    }

    fn visit_str<E>(self, text: &str) -> Result<bool, E> {
        let mut window = self.window.borrow_mut();
        window.commit(0);
        document::scan_text(text, 1, &mut |event| (self.found)(window.line, event));
        Ok(true)
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<bool, A::Error> {
        while let Some(was_scanned) = items.next_element_seed(self.child())? {
            if !was_scanned {
                let mut window = self.window.borrow_mut();
                window.commit(0);
                (self.found)(window.line, Err(Skip::NoEvent));
            }
        }
        Ok(true)
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut fields: A) -> Result<bool, A::Error> {
        // The parser has just read the opening brace.
        self.window.borrow_mut().commit(1);
        let mut is_wrapper = false;
        while let Some(key) = fields.next_key::<String>()? {
            if WRAPPER_KEYS.contains(&key.as_str()) {
                is_wrapper |= fields.next_value_seed(self.child())?;
            } else {
                fields.next_value::<IgnoredAny>()?;
            }
        }
        // It has peeked at the closing brace, so the whole object is pending.
        let mut window = self.window.borrow_mut();
        if !is_wrapper {
            let line = window.line;
            document::scan_text(window.pending(), 0, &mut |event| (self.found)(line, event));
        }
        window.commit(0);
        Ok(true)
    }
}
